"""Runs the helpers of a machine that has joined, for as long as there is a main program.

If the first machine is lost, this one waits for it. A main program that has been started again gets
new helpers, because the old ones have run past its checkpoint. A helper that ends is not replaced.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import signal
import threading
import time
from dataclasses import replace

import msgspec

from lasgd.launcher.helper_registry import SILENT_TIMEOUT_S, HelperReport, RunNews
from lasgd.launcher.instrumentation.gain import MAX_TEXT_LENGTH, format_time
from lasgd.launcher.instrumentation.settings import DIFFERS, HAS_HELPED, ProgramSettings
from lasgd.launcher.invitation import Invitation
from lasgd.launcher.processes.child import POLL_INTERVAL_S
from lasgd.launcher.processes.command_process import SHELL_SIGNAL_OFFSET
from lasgd.launcher.processes.notices import print_notice, record
from lasgd.launcher.processes.supervisor import RankExit
from lasgd.launcher.program_processes import ProgramProcesses, shell_code
from lasgd.library.common.errors import ConfigurationError, PeerError
from lasgd.library.common.protocol import check_protocol
from lasgd.library.communication.network.store_client import StoreClient, StoreRequestError
from lasgd.library.system.host import host_name
from lasgd.library.system.signals import SIGKILL

DEFAULT_WAIT_S = 120.0
"""How long a machine waits for the return of the first one, unless --wait is given."""
RETRY_INTERVAL_S = 0.5
FAREWELL_TIMEOUT_S = 2.0
END_TIMEOUT_S = 10.0

_KILLED = SHELL_SIGNAL_OFFSET + SIGKILL, SHELL_SIGNAL_OFFSET + signal.SIGTERM
"""The exit codes of a main program that was preempted, and will probably be resumed."""


class HelperMachine:
    """The launcher of a machine that joins an unchanged program."""

    def __init__(self, invitation: Invitation, wait_s: float):
        """Joins the run. `wait_s` is the time for a lost first machine. Raises LasgdError."""
        self._wait_s = wait_s
        place = hashlib.sha256(os.fsencode(f"{host_name()} {os.getcwd()}")).hexdigest()
        self._report = HelperReport(os.urandom(8).hex(), host_name(), place)
        self._client = StoreClient(
            invitation.address, invitation.secret, False, name=self._report.connection
        )
        self._closed = threading.Event()
        self._lost_s: float | None = None  # since when the first machine has been missing
        try:
            # The background thread replaces both attributes, and the launcher's thread reads them.
            self._news = self._request(SILENT_TIMEOUT_S, is_first=True)
            self._is_reachable = True
            self._shown = msgspec.structs.replace(self._news, state="")
        except StoreRequestError:
            raise ConfigurationError(
                "the first machine's program calls lasgd.attach, and this one does not, or it has "
                "another version of lasgd. Use the same command and version on every machine"
            ) from None

    def run(self, processes: ProgramProcesses, settings: ProgramSettings) -> int:
        """Returns the exit code of `lasgd run`. It is 0 unless something has gone wrong."""
        threading.Thread(target=self._follow_run, name="lasgd-news", daemon=True).start()
        while True:
            news = self._news
            print_notice(f"joined {news.main} as {news.name}. It helps once its program has loaded")
            settings = replace(settings, seed=news.seed, machine=news.name, name=news.name)
            status = processes.run(settings, lambda seed=news.seed: self._is_over(seed))
            if status.code == 0 and processes.state == HAS_HELPED and not processes.was_stopped:
                self._wait_over(news.seed)
            if processes.was_stopped or not self._is_over(news.seed):
                return self._leave(status, processes.was_stopped)
            if self._news.seed == news.seed:
                return self._finish(processes.state or "")
            print_notice(f"{news.main} has started the main program again")
            self._lost_s = None
            has_helped = settings.has_helped or processes.state == HAS_HELPED
            settings = replace(settings, has_helped=has_helped)

    def close(self) -> None:
        """Closes the connection, which tells the first machine that this one is gone."""
        self._closed.set()
        self._client.close()

    def _is_over(self, seed: int) -> bool:
        """Reports the news, and returns whether the main program with this `seed` is gone."""
        news = self._news
        if news.seed != seed or news.exit_code not in (None, *_KILLED):
            return True
        if news.headline and news.headline != self._shown.headline:
            print_notice(news.headline)
        if news.state != self._shown.state:
            record("state", news.state)
        self._shown = news

        is_lost = not self._is_reachable or news.exit_code is not None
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

    def _wait_over(self, seed: int) -> None:
        """Waits briefly for the main program, which usually ends together with its helpers."""
        deadline_s = time.perf_counter() + END_TIMEOUT_S
        while not self._is_over(seed) and time.perf_counter() < deadline_s:
            time.sleep(POLL_INTERVAL_S)

    def _finish(self, state: str) -> int:
        """Says how the main program has ended, and returns the exit code."""
        news = self._news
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
                f"this machine has left, because {reason}. {self._news.main} continues without it. "
                "To rejoin, repeat the command"
            )
        return code

    def _say_farewell(self, reason: str) -> None:
        self._closed.set()
        if self._is_reachable:
            with contextlib.suppress(OSError, PeerError, ConfigurationError):
                self._request(FAREWELL_TIMEOUT_S, farewell=reason[:MAX_TEXT_LENGTH])

    def _follow_run(self) -> None:
        """Keeps a request open. It runs on its own thread."""
        while not self._closed.is_set():
            try:
                self._news = self._request(SILENT_TIMEOUT_S, is_first=not self._is_reachable)
                self._is_reachable = True
            except (OSError, PeerError, ConfigurationError):
                self._is_reachable = False
            is_answered_at_once = not self._is_reachable or self._news.exit_code is not None
            self._closed.wait(RETRY_INTERVAL_S if is_answered_at_once else POLL_INTERVAL_S)

    def _request(self, timeout_s: float, **fields: str | bool) -> RunNews:
        payload = msgspec.json.encode(msgspec.structs.replace(self._report, **fields))
        news = self._client.request_json("helper", payload, timeout_s=timeout_s, schema=RunNews)
        check_protocol(news.protocol, "the first machine")
        return news
