"""Starts an unchanged program on each GPU of one machine."""

from __future__ import annotations

import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from lasgd.launcher.instrumentation.settings import ProgramSettings
from lasgd.launcher.local_ranks import default_environment
from lasgd.launcher.processes.command_process import SHELL_SIGNAL_OFFSET
from lasgd.launcher.processes.notices import print_notice
from lasgd.launcher.processes.supervisor import ProcessSupervisor, RankCommand, RankExit
from lasgd.launcher.program_command import ProgramCommand
from lasgd.library.common.rank_state_file import STATE_FILE
from lasgd.library.communication.network.secret import Secret
from lasgd.library.system.signals import SIGKILL

SILENCE_WARNING_S = 55.0
"""The launcher says so if it has seen no optimizer step after this long."""
LOG_LINES = 5
"""This much of a failed helper's hidden output is shown."""

NO_STEP = (
    "If the program trains, it does so alone: it must call step() of a torch.optim.Optimizer, and "
    "must not replace PYTHONPATH or start a container"
)


class ProgramProcesses:
    """The processes of one machine. Only the output of the first one is shown."""

    def __init__(
        self,
        command: ProgramCommand,
        devices: Sequence[Mapping[str, str]],
        secret: Secret,
        folder: Path,
    ):
        """Each of `devices` is given by the environment variables that select it."""
        self.was_stopped = False
        """Whether Ctrl-C or SIGTERM has ended the latest `run`."""
        self._command = command
        self._devices = devices
        self._secret = secret
        self._root = self._folder = folder
        self._reported: set[int] = set()
        self._warning_s = 0.0

    def run(self, settings: ProgramSettings, should_kill: Callable[[], bool]) -> RankExit:
        """Runs the program until it ends or `should_kill()`. Returns how its first process ended.

        The main program's end also ends the helpers beside it.
        """
        self._folder = Path(tempfile.mkdtemp(dir=self._root))
        self._reported = set()
        self._warning_s = time.perf_counter() + SILENCE_WARNING_S
        commands = {index: self._describe(settings, index) for index in range(len(self._devices))}
        supervisor = ProcessSupervisor(
            commands, tolerate_failure=lambda _: True, forwards_sigterm=True
        )

        def poll() -> None:
            has_main_ended = not settings.name and supervisor.exit_codes[0] is not None
            if should_kill() or has_main_ended:
                for index in commands:
                    supervisor.signal_rank(index, SIGKILL)
            else:
                self._report_problems(supervisor)

        with supervisor:
            result = supervisor.wait_ended(callbacks=[poll])
        self.was_stopped = supervisor.is_ending
        return result.ended[0]

    @property
    def state(self) -> str | None:
        """The text in the first process's state file, or None before its first step."""
        path = self._folder / "0"
        return path.read_text(encoding="utf-8", errors="replace") if path.exists() else None

    def _describe(self, settings: ProgramSettings, index: int) -> RankCommand:
        environment = self._secret.environment() | dict(self._devices[index])
        environment[STATE_FILE] = str(self._folder / str(index))
        # A single process gets the threads that it has without lasgd, on which rounding depends.
        if len(self._devices) > 1:
            environment |= default_environment(len(self._devices))
        log = None
        if index > 0:
            private_folder = self._folder / f"{index}.files"
            private_folder.mkdir()
            name = f"{settings.machine}/{index}"
            settings = replace(settings, name=name, private_folder=str(private_folder))
            log = self._folder / f"{index}.log"
        environment |= settings.environment()
        argv = self._command.argv(index, is_unchanged=True)
        return RankCommand(argv, environment, self._folder / f"{index}.error", log)

    def _report_problems(self, supervisor: ProcessSupervisor) -> None:
        for index, code in supervisor.exit_codes.items():
            if not index or not code or index in self._reported or supervisor.is_ending:
                continue
            # An error at the start usually ends the first program too, which then shows it.
            if self.state is not None:
                self._reported.add(index)
                log = (self._folder / f"{index}.log").read_text(encoding="utf-8", errors="replace")
                lines = "".join(f"\n    {line}" for line in log.splitlines()[-LOG_LINES:])
                print_notice(f"the helper on device {index} has failed{lines}")
        if time.perf_counter() > self._warning_s:
            self._warning_s = float("inf")
            if self.state is None:
                print_notice(f"no optimizer step has been seen yet. {NO_STEP}")


def shell_code(status: RankExit) -> int:
    """Returns the exit code that a shell would report, and prints the error of lasgd, if any."""
    if status.error is not None and status.is_lasgd_error:
        print_notice(status.error.text)
    return status.code if status.code >= 0 else SHELL_SIGNAL_OFFSET - status.code
