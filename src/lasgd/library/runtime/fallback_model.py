"""Saves a trained model under `lasgd run` if no script can be expected to save it."""

from __future__ import annotations

import atexit
import logging
import os
import time
from pathlib import Path

from lasgd.library.common.errors import LasgdError
from lasgd.library.common.rank_state_file import withdraw_process
from lasgd.library.run_folder.model_file import save_model
from lasgd.library.runtime.rank_runtime import RankRuntime


class FallbackSaver:
    """Saves the leader's model in the two cases in which a run would succeed without any model.

    It does nothing if the run has a folder, which gets the model anyway.
    """

    def __init__(self, runtime: RankRuntime):
        self._leadership = runtime.leadership
        self._run_state = runtime.run_state
        self._rendezvous = runtime.group.rendezvous
        self._is_member = runtime.role.is_member
        self._model = runtime.role.whole
        self._rank = runtime.rank
        self._pid = os.getpid()

    def save_at_exit_if_needed(self) -> None:
        """Registers an exit handler if this rank leads a run that has lost rank 0."""
        if self._rank == self._run_state.members[0] != 0:
            atexit.register(self._save_if_leader_is_unused)

    def save_if_last_to_leave(self) -> None:
        """Saves the model of a preempted rank, if no other rank may be left to continue."""
        if self._leadership.is_leader() or (self._is_member and self._rendezvous.is_cut_off):
            self._save(
                f"no rank is known to continue at {self._run_state.progress:.0%} of the budget, "
                "and attach was given no run folder"
            )

    def _save_if_leader_is_unused(self) -> None:
        # A forked worker inherits the exit handlers.
        if os.getpid() == self._pid and not self._leadership.was_asked_at_end:
            self._save(
                "the run has finished without rank 0, so code under `if averaging.rank == 0:` has "
                "not run. Test `averaging.is_leader` after the training loop instead"
            )

    def _save(self, reason: str) -> None:
        if self._leadership.has_other_saver:
            return
        logger = logging.getLogger("lasgd")
        name = f"lasgd-model-{time.strftime('%Y%m%d-%H%M%S')}-rank-{self._rank}.safetensors"
        try:
            save_model(Path.cwd(), self._model.state_dict(), name)
        except LasgdError as error:
            logger.warning(f"rank {self._rank}: {reason}. {error}")
            withdraw_process()
            os._exit(1)  # an exit handler has no other way to change the exit code
        logger.warning(f"rank {self._rank}: {reason}. The model is in {Path.cwd() / name}")
