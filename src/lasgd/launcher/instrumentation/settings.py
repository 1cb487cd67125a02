"""The options that `lasgd run` passes to an instrumented program, in one environment variable."""

from __future__ import annotations

import json
import os
from dataclasses import asdict, dataclass
from pathlib import Path

SETTINGS_VARIABLE = "LASGD_INSTRUMENTATION"


@dataclass(frozen=True)
class ProgramSettings:
    """The options of one rank."""

    seed: int
    """The seed of a program that sets none. It is equal on all ranks."""
    run_folder: str = ""
    """Where the run is recorded for `lasgd watch`, or "" if it is not."""
    speeds_folder: str = ""
    """Where this machine remembers its speed for the command's working directory, or "" if it does
    not."""
    speed: float | None = None
    """The value of --speed."""
    needs_exact_length: bool = False
    """The value of --exact-length."""
    is_check: bool = False
    """Whether the program is ended after a few steps, for --check."""
    private_directory: str = ""
    """The working directory, if it is a mirror that belongs to this rank alone."""

    def environment(self) -> dict[str, str]:
        """Returns the variables that make a command's Python processes load the instrumentation."""
        path = [str(Path(__file__).with_name("bootstrap")), os.environ.get("PYTHONPATH", "")]
        return {
            SETTINGS_VARIABLE: json.dumps(asdict(self)),
            "PYTHONPATH": os.pathsep.join(filter(None, path)),
            # Programs often number their classes or tokens in the order of a set of strings.
            "PYTHONHASHSEED": os.environ.get("PYTHONHASHSEED") or str(self.seed),
        }

    @staticmethod
    def from_environment() -> ProgramSettings | None:
        """Returns the settings of this process, or None if it is not to be instrumented."""
        text = os.environ.get(SETTINGS_VARIABLE)
        if not text:
            return None
        return ProgramSettings(**json.loads(text))
