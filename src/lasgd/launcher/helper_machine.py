"""Runs the helpers of a machine that has joined, for as long as there is a main program.

If the first machine is lost, this one waits for it. A main program that has been started again gets
new helpers, because the old ones have run past its checkpoint. A helper that ends is not replaced.
"""

from __future__ import annotations

import signal
import time
from dataclasses import replace

from lasgd.launcher.instrumentation.gain import format_time
from lasgd.launcher.instrumentation.settings import DIFFERS, HAS_HELPED, ProgramSettings
from lasgd.launcher.machine_link import MachineLink
from lasgd.launcher.processes.command_process import SHELL_SIGNAL_OFFSET
from lasgd.launcher.processes.notices import print_notice, record
from lasgd.launcher.processes.supervisor import RankExit
from lasgd.launcher.program_processes import ProgramProcesses, shell_code
from lasgd.library.core.run_state.timeouts import POLL_INTERVAL_S
from lasgd.library.system.signals import SIGKILL

DEFAULT_WAIT_S = 120.0
"""How long a machine waits for the return of the first one, unless --wait is given."""
END_TIMEOUT_S = 10.0

_KILLED = SHELL_SIGNAL_OFFSET + SIGKILL, SHELL_SIGNAL_OFFSET + signal.SIGTERM
"""The exit codes of a main program that was preempted, and will probably be resumed."""


class HelperMachine:
    """The launcher of a machine that joins an unchanged program."""

    def __init__(self, link: MachineLink, wait_s: float):
        """`wait_s` is the time for a lost first machine."""
        self._link = link
        self._wait_s = wait_s
        self._lost_s: float | None = None  # since when the first machine has been missing
        self._shown_headline = link.status.headline
        self._shown_state = ""

    def run(self, processes: ProgramProcesses, settings: ProgramSettings) -> int:
        """Returns the exit code of `lasgd run`. It is 0 unless something has gone wrong."""
        while True:
            news = self._link.status
            print_notice(f"joined {news.main} as {news.name}. It helps once its program has loaded")
            settings = replace(settings, seed=news.seed or 0, machine=news.name, name=news.name)
            status = processes.run(settings, lambda seed=news.seed: self._is_over(seed))
            if status.code == 0 and processes.state == HAS_HELPED and not processes.was_stopped:
                self._wait_over(news.seed)
            if processes.was_stopped or not self._is_over(news.seed):
                return self._leave(status, processes.was_stopped)
            if self._link.status.seed == news.seed:
                return self._finish(processes.state or "")
            print_notice(f"{news.main} has started the main program again")
            self._lost_s = None
            has_helped = settings.has_helped or processes.state == HAS_HELPED
            settings = replace(settings, has_helped=has_helped)

    def _is_over(self, seed: int | None) -> bool:
        """Reports the news, and returns whether the main program with this `seed` is gone."""
        news = self._link.status
        if news.seed != seed or news.exit_code not in (None, *_KILLED):
            return True
        if news.headline and news.headline != self._shown_headline:
            print_notice(news.headline)
        if news.state != self._shown_state:
            record("state", news.state)
        self._shown_headline = news.headline
        self._shown_state = news.state

        is_lost = not self._link.is_reachable or news.exit_code is not None
        if is_lost and self._lost_s is None:
            self._lost_s = time.perf_counter()
            print_notice(
                f"the main program on {news.main} is lost. Waiting up to "
                f"{format_time(self._wait_s)} for it to return, or to be started again in the "
                "same folder"
            )
        elif not is_lost and self._lost_s is not None:
            self._lost_s = None
            print_notice(f"{news.main} is back")
        return self._lost_s is not None and time.perf_counter() - self._lost_s >= self._wait_s

    def _wait_over(self, seed: int | None) -> None:
        """Waits briefly for the main program, which usually ends together with its helpers."""
        deadline_s = time.perf_counter() + END_TIMEOUT_S
        while not self._is_over(seed) and time.perf_counter() < deadline_s:
            time.sleep(POLL_INTERVAL_S)

    def _finish(self, state: str) -> int:
        """Says how the main program has ended, and returns the exit code."""
        news = self._link.status
        self._say_farewell("the run has ended")
        if news.exit_code in (None, *_KILLED):
            print_notice(f"{news.main} has not returned, so this machine stops. It has no result")
            return 1
        if news.exit_code:
            print_notice(f"the main program on {news.main} has failed with code {news.exit_code}")
            return 1
        print_notice(
            f"the main program has finished, and its result is on {news.main}. This machine's "
            "program stops wherever it is, and its files are not needed"
        )
        if state.startswith(DIFFERS):
            print_notice(f"this machine could not help, because {state.removeprefix(DIFFERS)}")
            return 1
        if news.summary:
            print_notice(f"on {news.main}, {news.summary}")
        return 0

    def _leave(self, status: RankExit, was_stopped: bool) -> int:
        """Says on both machines why this one no longer helps, and returns the exit code."""
        reason = f"its program {status.description}"
        if was_stopped:
            reason = "its command was stopped"
        elif status.is_lasgd_error:
            reason = "it cannot help. Its output says why"
        elif status.code == 0:
            reason = "its program has ended before the main program"
        if status.code == 0 and self._lost_s is not None and not was_stopped:
            return self._finish("")
        self._say_farewell(reason)
        code = shell_code(status)
        if not status.is_lasgd_error:
            print_notice(
                f"this machine has left, because {reason}. {self._link.status.main} continues "
                "without it. To rejoin, repeat the command"
            )
        return code

    def _say_farewell(self, reason: str) -> None:
        if self._link.is_reachable:
            self._link.wait_reported(reason, state="left")
