"""Runs an unchanged program on each GPU of one machine, as the main program or as a helper.

The main program's exit ends the run. Its launcher then stores the exit code in the lighthouse,
where the launchers of the other machines wait for it. A helper that ends is not replaced.
"""

from __future__ import annotations

import contextlib
import random
import socket
import threading
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from datetime import timedelta
from pathlib import Path

from lasgd.launcher.instrumentation.settings import (
    EXIT_CODE_KEY,
    JOINED_KEY,
    LEFT_KEY,
    SEED_KEY,
    VERSION_KEY,
    ProgramSettings,
)
from lasgd.launcher.invitation import Invitation
from lasgd.launcher.local_ranks import default_environment
from lasgd.launcher.processes.child import POLL_INTERVAL_S
from lasgd.launcher.processes.command_process import SHELL_SIGNAL_OFFSET
from lasgd.launcher.processes.safe_output import print_notice
from lasgd.launcher.processes.supervisor import ProcessSupervisor, RankCommand, RankExit
from lasgd.launcher.program_command import ProgramCommand
from lasgd.library.common.errors import ConfigurationError, PeerError
from lasgd.library.common.protocol import PROTOCOL_VERSION, Count, check_protocol, decode
from lasgd.library.common.rank_state_file import STATE_FILE
from lasgd.library.communication.network.shared_store import SharedStore
from lasgd.library.communication.network.store_client import StoreClient
from lasgd.library.system.signals import SIGKILL

REQUEST_TIMEOUT_S = 120.0
"""A helper's machine gives up if the first machine does not answer for this long."""
WAIT_S = 5.0
"""How long one request waits in the store for a key."""
LINGER_S = 1.0
"""How long the first machine stays for the others to learn the exit code."""
SILENCE_WARNING_S = 55.0
"""The launcher says so if it has seen no optimizer step after this long."""
MAX_NAME_LENGTH = 48
LOG_LINES = 5
"""This much of a failed helper's hidden output is shown."""

_NO_STEP = (
    "If the program trains, it does so alone: it must call step() of a torch.optim.Optimizer, and "
    "must not replace PYTHONPATH or start a container"
)


class ProgramLauncher:
    """Starts and ends the processes of one machine."""

    def __init__(self, invitation: Invitation, folder: Path, is_first: bool):
        """Agrees with the other machines on a seed. Raises LasgdError."""
        self._invitation = invitation
        self._folder = folder
        self._is_first = is_first
        client = StoreClient(invitation.address, invitation.secret, waits_for_restart=False)
        self._store = SharedStore(client, REQUEST_TIMEOUT_S)
        self._outcome: tuple[int, str] | None = None  # set when the run has ended elsewhere
        self._warning_s = time.perf_counter() + SILENCE_WARNING_S
        if is_first:
            self.seed = random.SystemRandom().getrandbits(31)
            self._store.multi_set([VERSION_KEY, SEED_KEY], [str(PROTOCOL_VERSION), str(self.seed)])
            return
        try:
            self._store.wait([SEED_KEY], timedelta(seconds=4 * WAIT_S))
        except TimeoutError:
            raise ConfigurationError(
                "the first machine's program calls lasgd.attach, and this one does not. Use the "
                "same command on every machine"
            ) from None
        check_protocol(self._read_number(VERSION_KEY), "the first machine")
        self.seed = self._read_number(SEED_KEY)

    def run(
        self,
        command: ProgramCommand,
        settings: ProgramSettings,
        devices: Sequence[Mapping[str, str]],
    ) -> int:
        """Runs one process for each of `devices`, and returns the exit code of `lasgd run`.

        Each device is given by the environment variables that select it.
        """
        commands = {
            index: self._rank_command(command, settings, index, devices)
            for index in range(len(devices))
        }
        supervisor = ProcessSupervisor(
            commands, tolerate_failure=lambda _: True, forwards_sigterm=True
        )
        if not self._is_first:
            self._store.add(JOINED_KEY, 1)
            threading.Thread(target=self._wait_outcome, name="lasgd-outcome", daemon=True).start()
        with contextlib.closing(self._store.client), supervisor:
            reported = set[int]()
            result = supervisor.wait_ended(callbacks=[lambda: self._poll(supervisor, reported)])
            if self._is_first:
                return self._end_run(result.ended[0])
            return self._leave_run(result.ended[0])

    def _rank_command(
        self,
        command: ProgramCommand,
        settings: ProgramSettings,
        index: int,
        devices: Sequence[Mapping[str, str]],
    ) -> RankCommand:
        environment = self._invitation.secret.environment() | dict(devices[index])
        environment[STATE_FILE] = str(self._folder / str(index))
        # A single process gets the threads that it has without lasgd, on which rounding depends.
        if len(devices) > 1:
            environment |= default_environment(len(devices))
        name = socket.gethostname()[:MAX_NAME_LENGTH]
        log = None
        if index > 0:
            private_folder = self._folder / f"{index}.files"
            private_folder.mkdir()
            settings = replace(settings, name=f"{name}/{index}", private_folder=str(private_folder))
            log = self._folder / f"{index}.log"
        elif not self._is_first:
            settings = replace(settings, name=name)
        environment |= settings.environment()
        argv = command.argv(index, is_unchanged=True)
        return RankCommand(argv, environment, self._folder / f"{index}.error", log)

    def _poll(self, supervisor: ProcessSupervisor, reported: set[int]) -> None:
        """Stops the helpers when the run is over, and reports those that have failed before."""
        codes = supervisor.exit_codes
        if self._outcome is not None or (self._is_first and codes[0] is not None):
            for index in codes:
                supervisor.signal_rank(index, SIGKILL)
            return
        for index, code in codes.items():
            # An error at the start usually ends the first program too, which then shows it.
            is_news = index not in reported and self._has_stepped and not supervisor.is_ending
            if index and code and is_news:
                reported.add(index)
                log = (self._folder / f"{index}.log").read_text(encoding="utf-8", errors="replace")
                lines = "".join(f"\n    {line}" for line in log.splitlines()[-LOG_LINES:])
                print_notice(f"the helper on device {index} has failed{lines}")
        if time.perf_counter() > self._warning_s:
            self._warning_s = float("inf")
            if not self._has_stepped:
                print_notice(f"no optimizer step has been seen yet. {_NO_STEP}")

    @property
    def _has_stepped(self) -> bool:
        return (self._folder / "0").exists()

    def _end_run(self, main: RankExit) -> int:
        """Tells the other machines how the main program has ended, and returns its exit code."""
        code = _shell_code(main)
        if code == 0 and not self._has_stepped:
            print_notice(f"no optimizer step was seen. {_NO_STEP}")
        self._store.set(EXIT_CODE_KEY, str(code))
        deadline_s = time.perf_counter() + LINGER_S
        while self._store.add(LEFT_KEY, 0) < self._store.add(JOINED_KEY, 0):
            if time.perf_counter() > deadline_s:
                break
            time.sleep(POLL_INTERVAL_S)
        return code

    def _leave_run(self, helper: RankExit) -> int:
        """Says why this machine no longer helps, and returns its exit code."""
        if self._outcome is not None:
            code, message = self._outcome
        else:
            code = _shell_code(helper)
            message = "this machine's program has ended. The result is on the first machine"
        print_notice(message)
        with contextlib.suppress(OSError, PeerError):
            SharedStore(self._store.client, LINGER_S).add(LEFT_KEY, 1)
        return code

    def _wait_outcome(self) -> None:
        """Sets `_outcome` when the main program has ended or is lost. It runs on its own thread."""
        try:
            while not self._store.check([EXIT_CODE_KEY]):
                with contextlib.suppress(TimeoutError):
                    self._store.wait([EXIT_CODE_KEY], timedelta(seconds=WAIT_S))
            code = self._read_number(EXIT_CODE_KEY)
        except (OSError, PeerError):
            self._outcome = 1, "the first machine is lost, so this one stops. It has no result"
            return
        if code:
            self._outcome = 1, f"the main program has failed with exit code {code}"
        else:
            self._outcome = 0, "the main program has finished. The result is on the first machine"

    def _read_number(self, key: str) -> int:
        return decode(self._store.get(key), "the first machine", key, schema=Count)


def _shell_code(status: RankExit) -> int:
    """Returns the exit code that a shell would report, and prints the error of lasgd, if any."""
    if status.error is not None and status.is_lasgd_error:
        print_notice(status.error.text)
    return status.code if status.code >= 0 else SHELL_SIGNAL_OFFSET - status.code
