"""Warns if the link is too slow for the run, or if only some ranks write to their weights."""

from __future__ import annotations

import logging

from lasgd.library.common.errors import format_count
from lasgd.library.core.run_state import SharedRunState
from lasgd.library.runtime.lifecycle.phase import RunLifecycle

MIN_TRANSFERS = 0.15
ROUNDS_BEFORE_WARNING = 10
"""One machine alone tends to learn more if the link carries less than this part of the model during
the whole run. That limit is an estimate. A warning is logged once it has been the forecast for this
many rounds in a row."""


class RoundWarnings:
    """Logs each problem that the run state shows once. Runs on the communicator thread."""

    def __init__(self, rank: int, run_state: SharedRunState, lifecycle: RunLifecycle):
        self._rank = rank
        self._run_state = run_state
        self._lifecycle = lifecycle
        self._low_forecasts = 0  # consecutive rounds that have predicted too few transfers
        self._reported_writes: set[str] = set()

    def check(self) -> None:
        """Checks the run state after a round."""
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

    def _warn_if_link_too_slow(self) -> None:
        if self._low_forecasts >= ROUNDS_BEFORE_WARNING:  # the warning has been logged
            return
        transfers = self._run_state.expected_transfers
        if transfers >= MIN_TRANSFERS:
            self._low_forecasts = 0
            return
        self._low_forecasts += 1
        if self._low_forecasts == ROUNDS_BEFORE_WARNING:
            self._warn_on_lowest_rank(
                f"the links can carry only {transfers:.0%} of the model's bytes during this run, "
                "so the final model may be worse than that of one machine alone. Train for longer, "
                "train fewer parameters (as with LoRA), or use one machine"
            )

    def _warn_on_lowest_rank(self, message: str) -> None:
        # All ranks derive the same warning from the shared run state.
        if self._rank == self._run_state.members[0]:
            logging.getLogger("lasgd").warning(message)
