"""One of the two processes that run the trials of `lasgd doctor`.

    python -m lasgd.commands.diagnostics.device_rank DEVICE FOLDER TIMEOUT_S CHECK...

It saves the outcome of each check in FOLDER, and exits after the first exception.
"""

from __future__ import annotations

import faulthandler
import json
import os
import sys
import traceback
from pathlib import Path

import torch

from lasgd.commands.diagnostics.device_checks import CHECKS
from lasgd.commands.diagnostics.device_trials import Rank
from lasgd.library.common import devices


def outcome_path(folder: Path, check: str, rank: int) -> Path:
    """Returns the JSON file with the "measurements" or the "error" of one rank."""
    return folder / f"{check}-{rank}.json"


def main(device_name: str, folder: str, timeout_s: str, *checks: str) -> int:
    """Runs the trials of `checks`, and returns the exit code."""
    rank = Rank(int(os.environ["RANK"]), torch.device(device_name), Path(folder))
    torch.set_num_threads(1)  # the two ranks and their background threads share the cores
    for check in checks:
        # This ends a process that hangs even if `lasgd doctor` has been killed.
        faulthandler.dump_traceback_later(3 * float(timeout_s), exit=True)
        try:
            if devices.has_streams(rank.tested_device):
                torch.accelerator.set_device_index(rank.tested_device)
            outcome = {"measurements": CHECKS[check].trial(rank)}
        except Exception as error:
            outcome = {"error": _describe(error)}
        path = outcome_path(rank.folder, check, rank.number)
        incomplete = path.with_suffix(".incomplete")
        incomplete.write_text(json.dumps(outcome), encoding="utf-8")
        incomplete.rename(path)
        if "error" in outcome:
            return 1
    return 0


def _describe(error: BaseException) -> str:
    """Returns the first line of the original exception, and the line of lasgd that raised it."""
    while error.__cause__ is not None:
        error = error.__cause__
    message = str(error).strip().partition("\n")[0]
    description = f"{type(error).__name__}: {message}"
    package = Path(__file__).parents[2]
    for frame in reversed(traceback.extract_tb(error.__traceback__)):
        path = Path(frame.filename)
        if path.is_relative_to(package):
            return f"{description} ({path.name}:{frame.lineno})"
    return description


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
