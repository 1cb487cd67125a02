"""Turns the words after `lasgd run` into the command line of a rank."""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from lasgd.launcher.import_search import imports_package
from lasgd.library.common.errors import ConfigurationError
from lasgd.library.system.files import is_executable

RANK_PLACEHOLDER = "{rank}"
"""In an argument, it stands for the number of the rank among those of its machine."""

_RANK_PROCESS = "lasgd.launcher.processes.rank_process"
_COMMAND_PROCESS = "lasgd.launcher.processes.command_process"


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
                f"there is no file {name} in {os.getcwd()}, and no such command. Expected: lasgd "
                "run [OPTIONS] -- COMMAND [ARGUMENTS]"
            )

    @property
    def imports_lasgd(self) -> bool:
        """Whether the program's own Python files import lasgd.

        Such a program needs no instrumentation.
        """
        if self.is_module:
            module = Path(*self.words[0].split("."))
            files = [module.with_suffix(".py"), module / "__main__.py"]
            return any(imports_package(file, "lasgd", root=Path()) for file in files)
        scripts = [Path(word) for word in self.words if word.endswith(".py")]
        return any(imports_package(script, "lasgd", root=script.parent) for script in scripts)

    def argv(self, local_rank: int, is_unchanged: bool = False) -> tuple[str, ...]:
        """Returns the command line of the process that the supervisor starts.

        An unchanged script gets a plain Python, whose signals, tracebacks and exit are the usual.
        """
        name, *arguments = (word.replace(RANK_PLACEHOLDER, str(local_rank)) for word in self.words)
        # -P keeps files in the working directory from shadowing the imports of the entry point.
        python = (sys.executable, "-P", "-m")
        is_file = os.path.isfile(name)
        interpreter = (_COMMAND_PROCESS, sys.executable) if is_unchanged else (_RANK_PROCESS,)
        if self.is_module:
            return (*python, *interpreter, "-m", name, *arguments)
        if is_file and name.endswith(".sh") and not is_executable(name):
            return (*python, _COMMAND_PROCESS, "bash", name, *arguments)
        if is_file and (name.endswith(".py") or not is_executable(name)):
            return (*python, *interpreter, "--", name, *arguments)
        executable = shutil.which(name) or os.path.abspath(name)
        return (*python, _COMMAND_PROCESS, executable, *arguments)
