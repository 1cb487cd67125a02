"""Decides whether this process is the rank of its command, and connects it to the other ranks.

Every Python process of the command is instrumented, and is in one of these states:

    observing   It has created models, optimizers or loaders. A helper process never does more.
    connected   It has used its training loader, whose length depends on the other ranks, or an
                optimizer has stepped. From the first step on, it also has a `ProgramRun`.
    passive     It uses lasgd itself, is a worker, or another process of the command is the rank.
"""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING

import torch

from lasgd.launcher.instrumentation import messages
from lasgd.launcher.instrumentation.discovery import uses_lasgd
from lasgd.launcher.instrumentation.loaders import LoaderInfo
from lasgd.launcher.instrumentation.plan import DataDescription, Plan, Proposal, wait_plan
from lasgd.launcher.instrumentation.process_exit import ExitMonitor, claim_rank, exit_with_error
from lasgd.launcher.instrumentation.settings import ProgramSettings
from lasgd.launcher.instrumentation.speed import SpeedMemory
from lasgd.library.api import connect
from lasgd.library.common.errors import ConfigurationError, LasgdError
from lasgd.library.config.averaging_config import AveragingConfig

if TYPE_CHECKING:
    from lasgd.library.communication.rendezvous.group import RankGroup

START_TIMEOUT_S = 1800.0
"""How long ranks wait for each other's first step, which may follow compilation or the caching of a
dataset."""


class ProcessRole:
    """Tells which calls of PyTorch concern lasgd, and holds the connection to the other ranks."""

    # These exist once `wait_connected` has returned True.
    plan: Plan
    speed_memory: SpeedMemory
    exit_monitor: ExitMonitor

    def __init__(self, settings: ProgramSettings, on_exit: Callable[[], None]):
        """`on_exit` is called when the process exits, if it has connected."""
        self.group: RankGroup | None = None
        """The connection to the other ranks, or None if this process is not the rank yet."""
        self.is_passive = False
        self._settings = settings
        self._on_exit = on_exit
        self._pid = os.getpid()
        # By thread, because the program's other threads may call PyTorch in the meantime.
        self._internal_calls = threading.local()

    @property
    def is_forked(self) -> bool:
        """Whether this is a child process, which has inherited the patches and their state."""
        return os.getpid() != self._pid

    @property
    def is_active(self) -> bool:
        """Whether the current call comes from the program, in a process that may be the rank."""
        is_internal = getattr(self._internal_calls, "depth", 0) > 0
        return not (self.is_passive or is_internal or self.is_forked)

    @contextlib.contextmanager
    def internal(self) -> Iterator[None]:
        """Hides the calls in the block from the patches, and ends the process on an error of lasgd.

        The program would print a traceback, or catch the error and continue alone.
        """
        self._internal_calls.depth = getattr(self._internal_calls, "depth", 0) + 1
        try:
            yield
        except LasgdError as error:
            if self.group is not None:
                self.group.leave(f"{type(error).__name__}: {error}")
            exit_with_error(error)
        finally:
            self._internal_calls.depth -= 1

    def reject(self, problem: str) -> None:
        """Ends the process with an error, unless its program uses lasgd itself."""
        if self.is_active and not uses_lasgd():
            with self.internal():
                raise ConfigurationError(problem)

    def wait_connected(self, loader: LoaderInfo | None, must_train: bool = False) -> bool:
        """Makes this process the rank, and agrees with the other ranks on the plan.

        Returns False if it cannot be the rank. With `must_train`, it then trains alone.
        """
        if self.group is not None:
            return True
        with self.internal():
            if uses_lasgd():
                self.is_passive = True
                return False
            if not claim_rank():
                if must_train:
                    self.train_alone()
                return False
            description = DataDescription() if loader is None else loader.describe()
            self.speed_memory = SpeedMemory(self._settings.speeds_folder, description.samples)
            speed = self.speed_memory.speed._replace(given=self._settings.speed)
            config = AveragingConfig(start_timeout_s=START_TIMEOUT_S)
            self.exit_monitor = ExitMonitor()
            # The group is stored first, so that `internal` leaves it if the ranks disagree.
            self.group = connect(config)
            proposal = Proposal(torch.initial_seed() % 2**63, speed, description)
            self.plan = wait_plan(self.group, proposal, START_TIMEOUT_S)
            self.exit_monitor.call_at_exit(self._on_exit)
        return True

    def train_alone(self) -> None:
        """Makes this process passive, and warns that what it trains is not averaged."""
        self.is_passive = True
        messages.say(
            f"warning: process {os.getpid()} of the command trains a model alone, because it is a "
            "worker, or another process is or was this machine's rank"
        )
