"""Turns the words after `lasgd run` into the command line of a rank."""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Sequence
from dataclasses import dataclass

from lasgd.errors import ConfigurationError
from lasgd.system.files import is_executable

_RANK_MAIN = "lasgd.launcher.processes.rank_main"
_COMMAND_MAIN = "lasgd.launcher.processes.command_main"


@dataclass(frozen=True)
class ProgramCommand:
    """A Python script, a Python module, or any other command, with its arguments."""

    words: Sequence[str]
    is_module: bool = False

    def __post_init__(self) -> None:
        if not self.words:
            raise ConfigurationError(
                "the command is missing. Expected: lasgd run [OPTIONS] -- COMMAND [ARGUMENTS]"
            )
        name = self.words[0]
        if not (self.is_module or os.path.isfile(name) or shutil.which(name)):
            raise ConfigurationError(
                f"there is no file {name} in {os.getcwd()}, and no such command. Copy or install "
                "it, or correct its name"
            )

    def argv(self, is_elastic: bool) -> tuple[str, ...]:
        """Returns the command line of the process that the launcher starts.

        A DDP script runs in a plain Python process, so signals, tracebacks and exit work as usual.
        """
        name, *arguments = self.words
        # -P keeps files in the working directory from shadowing the imports of the entry point.
        python = (sys.executable, "-P", "-m")
        is_file = os.path.isfile(name)
        interpreter = (_RANK_MAIN,) if is_elastic else (_COMMAND_MAIN, sys.executable)
        if self.is_module:
            return (*python, *interpreter, "-m", name, *arguments)
        if is_file and name.endswith(".sh") and not is_executable(name):
            return (*python, _COMMAND_MAIN, "bash", name, *arguments)
        if is_file and (name.endswith(".py") or not is_executable(name)):
            return (*python, *interpreter, "--", name, *arguments)
        executable = shutil.which(name) or os.path.abspath(name)
        return (*python, _COMMAND_MAIN, executable, *arguments)
