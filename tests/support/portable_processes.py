"""Starts new interpreters on any system, for the tests of what differs between systems."""

import contextlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import psutil

from lasgd.system.process_trees import ProcessGroup

TIMEOUT_S = 240.0
LIKE_MACOS = {"PYTHONPATH": str(Path(__file__).parents[1] / "like_macos")}
"""The variables that give a process on Linux the restrictions of macOS."""
KILLED = "exited with code 1" if sys.platform == "win32" else "was killed by SIGKILL"
"""What is said of a process after `kill_as_the_task_manager_does`, unless it is an elastic rank."""


class Program(ProcessGroup):
    """A command whose output goes to the file `log`."""

    def __init__(self, argv: list[str], log: Path, environment: dict[str, str]):
        self._log = log
        with open(log, "wb") as output:
            streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
            super().__init__(argv, cwd=log.parent, env=os.environ | environment, **streams)

    @property
    def output(self) -> str:
        return self._log.read_text(encoding="utf-8", errors="replace")

    def wait_until(self, is_true: Callable[[], object]) -> None:
        """Waits for a condition, and fails if the command ends first."""
        deadline_s = time.perf_counter() + TIMEOUT_S
        while True:
            has_ended = self.poll() is not None
            if is_true():
                return
            assert not has_ended and time.perf_counter() < deadline_s, self.output
            time.sleep(0.05)

    def wait_printed(self, text: str) -> None:
        self.wait_until(lambda: text in self.output)

    def wait_exit(self, code: int) -> None:
        assert self.wait(TIMEOUT_S) == code, self.output


@contextlib.contextmanager
def started(*argv: str, log: Path, **environment: str) -> Iterator[Program]:
    """Runs a command in the folder of `log`, and kills what is left of it after the block."""
    program = Program(list(argv), log, environment)
    try:
        yield program
    finally:
        with contextlib.suppress(psutil.NoSuchProcess):
            for descendant in psutil.Process(program.pid).children(recursive=True):
                descendant.kill()
        program.kill()
        program.wait(TIMEOUT_S)


def python(code: str, folder: Path, **environment: str) -> contextlib.AbstractContextManager:
    return started(sys.executable, "-u", "-c", code, log=folder / "log", **environment)


def kill_as_the_task_manager_does(pid: int) -> None:
    if sys.platform == "win32":
        from lasgd.system.win32 import terminate_process

        terminate_process(pid, exit_code=1)
    else:
        os.kill(pid, signal.SIGKILL)


def wait_gone(pids: list[int]) -> None:
    deadline_s = time.perf_counter() + 30
    while running := list(filter(_is_running, pids)):
        assert time.perf_counter() < deadline_s, f"processes {running} are still running"
        time.sleep(0.05)


def _is_running(pid: int) -> bool:
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False
