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
from lasgd.library.common.rank_state_file import withdraw_process
from lasgd.library.common.signals import InterruptCounter
from lasgd.library.communication.network.secret import Secret
from lasgd.library.communication.network.store_client import StoreClient
from lasgd.library.core.timeouts import LEADER_TIMEOUT_S
from lasgd.library.runtime.engine.rank_context import RankContext
from lasgd.library.runtime.leadership import Leadership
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
    """Saves the final model under `lasgd run` if no rank's script can be expected to do so.

    Two ranks may save it when their scripts exit:

    - The leader, if it is not rank 0 and its script has not asked for the leader.
    - The highest member, which is the most likely one to be on another machine. It waits for the
      leader's script, and saves the model if that does not complete.

    A rank that ends before the run does saves its own model, unless it knows that another rank
    continues.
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
        # A script that fails runs no exit handlers, so the model is saved before the exception.
        context.lifecycle.call_before_raising(self._save_if_cut_off)

    def wait_finalized(self) -> None:
        """Registers an exit handler on the two ranks that may need it, or saves the model now."""
        if not self._context.is_member or self._leadership.has_other_saver:
            return
        members = self._context.run_state.members
        leader = members[0]
        if self._context.group.rendezvous.has_other_leader:
            # This rank cannot wait for the script of that leader.
            self._save(
                "this rank was cut off at the end of the run, and another one has become the leader"
            )
        elif self._rank == leader:
            if leader != 0:
                atexit.register(self._save_if_leader_is_unused)
        elif self._rank == members[-1]:
            atexit.register(self._save_if_leader_fails, leader)

    def save_if_last_to_leave(self) -> None:
        """Saves the model of a preempted rank, if no other rank may be left to continue."""
        if self._leadership.is_leader() and not self._leadership.has_other_saver:
            progress = self._context.run_state.progress
            self._save(
                f"all ranks have left at {progress:.0%} of the budget, and attach was given no run "
                "folder"
            )
        else:
            self._save_if_cut_off()

    def _save_if_cut_off(self) -> None:
        context = self._context
        if not context.is_member or self._leadership.has_other_saver:
            return
        if context.group.rendezvous.is_cut_off and context.replica.counters.local_steps:
            self._save(
                "the lighthouse cannot be reached, so this rank may be the last one with the "
                "model, and attach was given no run folder"
            )

    def _save_if_leader_is_unused(self) -> None:
        if os.getpid() != self._pid:  # a forked worker inherits the exit handlers
            return
        problem = (
            "the run has finished without rank 0, so code under `if averaging.rank == 0:` has not "
            "run"
        )
        if not self._leadership.was_asked_at_end:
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
        """Polls the lighthouse until the leader's script has exited. Returns whether it succeeded.

        In doubt, as after a signal or a timeout, it returns False so that the model is saved.
        """
        address = self._context.config.lighthouse
        secret = Secret.from_environment()
        assert address and secret
        deadline_s = time.perf_counter() + LEADER_TIMEOUT_S
        interrupts = InterruptCounter()
        client = StoreClient(address, secret, waits_for_restart=False)
        with closing(client), interrupts.install([signal.SIGINT, signal.SIGTERM]):
            while time.perf_counter() < deadline_s and not interrupts.count:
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
        logger = logging.getLogger("lasgd")
        if path is None:
            logger.warning(
                f"rank {self._rank}: {reason}. The model cannot be saved in {os.getcwd()}"
            )
            withdraw_process()
            os._exit(1)  # an exit handler has no other way to change the exit code
        else:
            logger.warning(f"rank {self._rank}: {reason}. The model is in {path}")
