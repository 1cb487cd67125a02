"""Warns if the link is too slow for the run, or if only some ranks write to their weights."""

from __future__ import annotations

import logging

from lasgd.library.common.errors import format_count
from lasgd.library.core.run_state import SharedRunState
from lasgd.library.runtime.lifecycle.phase import RunLifecycle

_ADVICE = "Train for longer, train fewer parameters (as with LoRA), or use one machine"


class RoundWarnings:
    """Logs each problem that the run state shows once. Runs on the communicator thread."""

    def __init__(self, rank: int, run_state: SharedRunState, lifecycle: RunLifecycle):
        self._rank = rank
        self._run_state = run_state
        self._lifecycle = lifecycle
        self._has_reported_link = False
        self._has_reported_stop = False
        self._reported_writes: set[str] = set()

    def check(self) -> None:
        """Checks the run state after a round."""
        if self._run_state.benefit.has_stopped:
            self._report_stop()
        else:
            self._warn_if_link_too_slow()
        self._warn_of_partial_writes()

    def _warn_of_partial_writes(self) -> None:
        partial_writes = self._run_state.surveys.partial_writes
        names = [name for name in partial_writes if name not in self._reported_writes]
        if not names:
            return
        self._reported_writes.update(names)
        tensors = repr(names[0])
        if len(names) > 1:
            tensors += f" and {format_count(len(names) - 1, 'other tensor')}"
        self._warn_on_lowest_rank(
            f"{self._lifecycle.where}: only some ranks have written to {tensors} outside "
            "of optimizer.step(). Parameters continue from the mean of all ranks. If the write is "
            "meant for the whole run, make it on every rank at the same point of training, such as "
            "the end of an epoch"
        )

    def _report_stop(self) -> None:
        if self._has_reported_stop:
            return
        self._has_reported_stop = True
        # Every rank logs this, because it concerns the model on every machine.
        logging.getLogger("lasgd").warning(
            f"{self._lifecycle.where}: the ranks have stopped averaging, because the link is so "
            "slow that the fastest one learns more alone. Each rank now trains its own model with "
            f"the script's hyperparameters, also after resuming. {_ADVICE}. To keep averaging, "
            'start a new run with wire="sparse"'
        )

    def _warn_if_link_too_slow(self) -> None:
        benefit = self._run_state.benefit
        if self._has_reported_link or not benefit.is_useless:
            return
        self._has_reported_link = True
        self._warn_on_lowest_rank(
            f"the links can carry only {benefit.transfers:.0%} of the model's bytes during this "
            f"run, so the final model may be worse than that of one machine alone. {_ADVICE}"
        )

    def _warn_on_lowest_rank(self, message: str) -> None:
        # All ranks derive the same warning from the shared run state.
        if self._rank == self._run_state.members[0]:
            logging.getLogger("lasgd").warning(message)
