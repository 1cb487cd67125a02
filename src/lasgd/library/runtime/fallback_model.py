"""Saves a trained model that would otherwise be lost with its process."""

from __future__ import annotations

import atexit
import logging
import os
import signal
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import torch
from torch import nn

from lasgd.library.common.errors import PeerError
from lasgd.library.common.signals import InterruptCounter
from lasgd.library.communication.network.secret import Secret
from lasgd.library.communication.network.store_client import StoreClient
from lasgd.library.runtime.engine.rank_context import RankContext
from lasgd.library.runtime.leadership import LEADER_TIMEOUT_S, Leadership
from lasgd.library.runtime.lifecycle.component import RuntimeComponent

POLL_INTERVAL_S = 0.25
REQUEST_TIMEOUT_S = 30.0


def save_fallback_model(model: nn.Module, rank: int) -> Path | None:
    """Saves the state dict to a new file in the working directory.

    Returns its path, or None if that fails.
    """
    path = Path(f"lasgd-model-{time.strftime('%Y%m%d-%H%M%S')}-rank-{rank}.pt").absolute()
    try:
        torch.save(model.state_dict(), path)
    except (OSError, RuntimeError):
        return None
    return path


class FallbackSaver(RuntimeComponent):
    """Saves the final model when a script under `lasgd run` exits, if no rank's script can be expected to have done so.

    The leader does if it is not rank 0 and its script has not asked for the leader. The highest
    member, which is the most likely one to be on another machine, waits for the leader's script and
    does if that has not completed.
    """

    def __init__(
        self,
        context: RankContext,
        leadership: Leadership,
        model: nn.Module,
        close_run: Callable[[], None],
    ):
        self._context = context
        self._leadership = leadership
        self._model = model
        self._close_run = close_run
        self._rank = context.group.rank
        self._pid = os.getpid()

    def wait_finalized(self) -> None:
        """Registers the exit handler on the two ranks that may need it, or saves the model at once."""
        if not self._context.is_member or self._leadership.has_other_saver:
            return
        members = self._context.run_state.members
        # whose script this rank cannot wait for
        if self._context.group.rendezvous.has_other_leader:
            self._save(
                "this rank was cut off at the end of the run, and another one has become the leader"
            )
        elif self._rank == members[0] != 0:
            atexit.register(self._save_if_leader_is_unused)
        elif self._rank == members[-1] != members[0]:
            atexit.register(self._save_if_leader_fails, members[0])

    def save_if_last_to_leave(self) -> None:
        """Saves the model of a rank that has been preempted, if no other rank is left to continue the run."""
        if self._leadership.is_leader() and not self._leadership.has_other_saver:
            progress = self._context.run_state.progress
            self._save(
                f"all ranks have left at {progress:.0%} of the budget, and attach was given no run "
                "folder"
            )

    def _save_if_leader_is_unused(self) -> None:
        # a forked worker inherits the handler
        if os.getpid() != self._pid or self._leadership.was_asked_at_end:
            return
        problem = (
            "the run has finished without rank 0, so code under `if averaging.rank == 0:` has not "
            "run"
        )
        self._save(f"{problem}. Test `averaging.is_leader` after the training loop instead")

    def _save_if_leader_fails(self, leader: int) -> None:
        if os.getpid() != self._pid:
            return
        self._close_run()  # the leader must not wait for this rank in turn
        if not self._wait_succeeded(leader):
            self._save(
                f"the leader, rank {leader}, is not known to have reached the end of its script"
            )

    def _wait_succeeded(self, leader: int) -> bool:
        """Asks the lighthouse until the leader has exited.

        Returns False after a signal or a timeout.
        """
        address = self._context.config.lighthouse
        secret = Secret.from_environment()
        assert address and secret
        deadline_s = time.monotonic() + LEADER_TIMEOUT_S
        interrupts = InterruptCounter()
        client = StoreClient(address, secret, waits_for_restart=False)
        with closing(client), interrupts.install([signal.SIGINT, signal.SIGTERM]):
            while time.monotonic() < deadline_s and not interrupts.count:
                try:
                    reply = client.request(
                        "script_state", b"%d" % leader, timeout_s=REQUEST_TIMEOUT_S
                    )
                except (OSError, PeerError):
                    return False
                if reply != [b"running"]:
                    return reply == [b"succeeded"]
                time.sleep(POLL_INTERVAL_S)
        return False

    def _save(self, reason: str) -> None:
        path = save_fallback_model(self._model, self._rank)
        result = (
            f"The model is in {path}" if path else f"The model cannot be saved in {os.getcwd()}"
        )
        logging.getLogger("lasgd").warning(f"rank {self._rank}: {reason}. {result}")
        if path is None:
            os._exit(1)  # an exit handler has no other way to change the exit code
