"""The `lasgd selftest` command, which checks DDP training and forecasts its speed."""

from __future__ import annotations

import os
import re
from pathlib import Path

from lasgd.errors import ConfigurationError

HELP = (
    "Check that DDP training works on your machines, and forecast the speed-up.\n\nStart it like a "
    "DDP program: `lasgd run --machines 2 -- lasgd selftest`, `torchrun ... -m lasgd selftest` or "
    "`srun lasgd selftest`. It needs no data, and takes up to five minutes. It writes one report, "
    "also after a crash or a hang. The exit code is 0 if all checks pass."
)

MAX_STEP_S = 5.0
UNITS = {"": 1, "k": 1e3, "m": 1e6, "b": 1e9}


def selftest(
    *,
    parameters: str | None = None,
    step_time: float = 0.2,
    out: Path = Path("lasgd-selftest.txt"),
    timeout: float = 90.0,
) -> int:
    """Runs `lasgd selftest` and returns its exit code.

    Args:
        parameters: The number of trained float32 parameters, such as 350M or 1.5B. Give half the
            number if they have 16 bits. Default: 100M on a GPU, and 1M on a CPU.
        step_time: The seconds that a step of your program takes on one machine.
        out: The file of the report, which the first rank of each machine writes.
        timeout: The seconds without progress after which a rank counts as hung.
    """
    size = re.fullmatch(r"(\d+(?:\.\d+)?(?:e\d)?)([kmb]?)", (parameters or "0").lower())
    if size is None:
        raise ConfigurationError(f"--parameters should be such as 350M or 1.5B, got {parameters!r}")
    if not 0 < step_time <= MAX_STEP_S:
        raise ConfigurationError(
            f"--step-time should be above 0 and at most {MAX_STEP_S:g} s, got {step_time:g}. "
            "Divide it and --parameters by the same factor, which keeps the speed-up"
        )
    if not 0 < timeout <= 86_400:
        raise ConfigurationError(f"--timeout should be above 0 and at most a day, got {timeout:g}")
    if out.is_dir() or not os.access(out.parent, os.W_OK):
        raise ConfigurationError(f"the report cannot be written to {out}. Choose a file with --out")

    from lasgd.selftest.supervision import Supervisor  # imports torch

    count = round(float(size[1]) * UNITS[size[2]])
    return Supervisor(count, step_time, timeout).run(out)
