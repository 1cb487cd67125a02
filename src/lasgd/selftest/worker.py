"""Runs the checks and the forecast of one rank, and leaves its results in a folder.

    python -m lasgd.selftest.worker FOLDER BACKEND PARAMETERS STEP_S

The stacks of all threads go to the standard error stream after a crash, an exception or SIGTERM.
"""

from __future__ import annotations

import faulthandler
import os
import sys
import traceback
from pathlib import Path

import msgspec
import torch
import torch.distributed as dist

from lasgd.errors import ConfigurationError, LasgdError, PeerError
from lasgd.selftest.checks import Checks
from lasgd.selftest.forecast import check_size, wait_forecast
from lasgd.selftest.reporting import (
    EXIT_CHECK,
    FORECAST_CHECK,
    HEARTBEAT_FILE,
    RESULTS_FILE,
    Blame,
    RankResults,
)
from lasgd.system import devices, signals
from lasgd.system.files import atomic_write
from lasgd.system.process_trees import die_with_parent


class Worker:
    """Saves its results before each check, so that they say where a crash or a hang has been."""

    def __init__(self, folder: Path):
        self.results = RankResults()
        self._folder = folder
        self._on_progress = (folder / HEARTBEAT_FILE).touch

    def run(self, backend: str, parameters: int, step_s: float) -> None:
        """Returns while a round is computing, so that the exit is the last check."""
        variables = os.environ.copy()
        device = devices.select_device()
        if not devices.has_streams(device):  # DDP does not support MPS
            device = devices.CPU
        self.results.device = devices.describe(device)
        self.begin("the model's size")
        check_size(device, parameters)

        self.begin("the process group")
        dist.init_process_group(backend)
        checks = Checks(device, backend == "gloo", self._on_progress)
        self.results.checks = len(checks.by_name) + 1  # and the exit
        for name, check in checks.by_name.items():
            self.begin(name)
            self.results.finished[name] = check() or ""

        self.begin(FORECAST_CHECK)
        for name in ("LASGD_WIRE", "LASGD_AVERAGES_ON"):  # which the checks have set
            os.environ[name] = variables.get(name, "")
        self.results.forecast = wait_forecast(
            device, parameters, step_s, self._on_progress, self._begin_stage
        )

        self.begin(EXIT_CHECK)
        self._training = checks.begin_long_round()
        torch.save(self._training.network.state_dict(), self._folder / "model.pt")

    def _begin_stage(self, stage: str) -> None:
        self.results.stages.append(stage)
        self.begin(FORECAST_CHECK)

    def begin(self, name: str) -> None:
        """Saves the results so far, and the name of the check that begins."""
        self.results.current = name
        with atomic_write(self._folder / RESULTS_FILE) as temporary:
            temporary.write_bytes(msgspec.json.encode(self.results))
        self._on_progress()


def main(folder: str, backend: str, parameters: str, step_s: str) -> None:
    """Runs one rank. After a failure it exits at once, because other ranks may never answer."""
    die_with_parent(os.getppid())
    faulthandler.enable()
    signals.dump_stacks_on_sigterm()
    worker = Worker(Path(folder))
    try:
        worker.run(backend, int(parameters), float(step_s))
    except Exception as error:
        worker.results.problem, _, _ = str(error).partition("\n")
        if not isinstance(error, LasgdError):
            worker.results.problem = f"{type(error).__name__}: {worker.results.problem}"
        worker.results.is_bad_input = isinstance(error, ConfigurationError)
        if isinstance(error, PeerError | dist.DistError):
            worker.results.blame = Blame.CONSEQUENCE
        elif not isinstance(error, LasgdError):  # Gloo reports a lost rank with a RuntimeError
            worker.results.blame = Blame.UNCLEAR
        if devices.is_out_of_memory(error):
            worker.results.problem = "the GPU has run out of memory. Free it, or lower --parameters"
        worker.begin(worker.results.current)
        traceback.print_exc()
        faulthandler.dump_traceback()
        os._exit(1)


if __name__ == "__main__":
    main(*sys.argv[1:])
