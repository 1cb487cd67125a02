"""The options that `lasgd run` passes to an instrumented program, in one environment variable."""

from __future__ import annotations

import json
import os
from dataclasses import asdict, dataclass
from pathlib import Path

SETTINGS_VARIABLE = "LASGD_INSTRUMENTATION"

# The keys that an unchanged program's run has in the store of the lighthouse.
VERSION_KEY = "program/protocol version"
SEED_KEY = "program/seed"
CONTACT_KEY = "program/contact"  # of the main program, from its first step on
EXIT_CODE_KEY = "program/exit code"
JOINED_KEY = "program/joined"  # the number of other machines that have come
LEFT_KEY = "program/left"  # and that have gone


@dataclass(frozen=True)
class ProgramSettings:
    """The options of one process that the launcher starts."""

    lighthouse: str
    seed: int
    """The seed of a program that sets none. It is equal on all machines."""
    machine: str
    """A random name of the launcher."""
    name: str = ""
    """What messages call this helper, or "" for the main program."""
    machines: int = 1
    keeps_batches_whole: bool = False
    is_shortened: bool = False
    """The values of --machines, --whole-batches and --shortened."""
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
