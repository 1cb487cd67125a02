"""The options that `lasgd run` passes to an instrumented program, in one environment variable."""

from __future__ import annotations

import json
import os
from dataclasses import asdict, dataclass
from pathlib import Path

SETTINGS_VARIABLE = "LASGD_INSTRUMENTATION"

CONTACT_KEY = "program/contact"
"""The key in the lighthouse's store that holds the main program's contact from its first step."""

MAX_WAIT_S = 1800.0
"""How long --machines waits for the other machines."""
STARTUP_S = 120.0
"""How long it waits for the first step of a machine that has joined."""

# What a helper tells its launcher in its state file.
HAS_HELPED = "has helped"
DIFFERS = "differs: "  # followed by the difference


@dataclass(frozen=True, kw_only=True)
class ProgramSettings:
    """The options of one process that the launcher starts."""

    command: list[str]
    lighthouse: str = ""
    seed: int = 0
    """The seed of a program that sets none. It is equal on all machines."""
    machine: str = ""
    """What messages call this machine. It is unique in the run."""
    name: str = ""
    """What messages call this helper, or "" for the main program."""
    machines: int = 1
    keeps_batches_whole: bool = False
    is_shortened: bool = False
    allows_differences: bool = False
    """The values of --machines, --whole-batches, --shortened and --allow-differences."""
    has_helped: bool = False
    """Whether this command has helped the main program before that was started again."""
    private_folder: str = ""
    """Where the program's writes are redirected to, or "" if they are not."""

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
