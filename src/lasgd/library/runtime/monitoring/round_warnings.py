"""Warns if the link is too slow for the run."""

from __future__ import annotations

import logging

import numpy as np

from lasgd.library.core.averaging_benefit import expected_speedup
from lasgd.library.core.run_state import SharedRunState
from lasgd.library.core.status_table import combined_speed

MIN_SPEEDUP = 0.9
MIN_TRANSFER_S = 30.0
"""A link is too slow if the expected speedup is below MIN_SPEEDUP, and the model takes at least
MIN_TRANSFER_S to travel."""

CONFIRMING_ROUNDS = 128
CONFIRMING_PROGRESS = 0.1
"""Jitter can look like a slow link until the sparsity has changed. So the link must look too slow
for this many rounds in a row, or for this fraction of the budget, or at the end of the run."""


class RoundWarnings:
    """Logs that warning once. Runs on the communicator thread."""

    def __init__(self, rank: int, run_state: SharedRunState):
        self._rank = rank
        self._run_state = run_state
        self._has_reported_link = False
        # The round and the progress at which the link has last looked fast enough.
        self._last_sufficient = (0, 0.0)

    def check(self, table: np.ndarray) -> None:
        """Checks the run state after a round, whose status is `table`."""
        if not self._has_reported_link:
            self._warn_if_link_too_slow(table)

    def _warn_if_link_too_slow(self, table: np.ndarray) -> None:
        state = self._run_state
        transfers = self._insufficient_transfers(table)
        if transfers is None:
            self._last_sufficient = state.round, state.progress
            return
        since_round, since_progress = self._last_sufficient
        is_confirmed = (
            state.round - since_round >= CONFIRMING_ROUNDS
            or state.progress - since_progress >= CONFIRMING_PROGRESS
            or state.has_final_average
        )
        if is_confirmed:
            self._has_reported_link = True
            self._warn_on_lowest_rank(
                f"the link is too slow for this run: it can carry only {transfers:.0%} of the "
                "model's bytes in that time, so the final model is likely to be worse than that of "
                "the fastest machine alone. Use that machine alone, leave out the one with the "
                "slowest link, train for longer, or train fewer parameters (as with LoRA)"
            )

    def _insufficient_transfers(self, table: np.ndarray) -> float | None:
        """Returns how often the link can carry the model in this run, if that is too seldom."""
        state = self._run_state
        transfer_s = state.round_format.transfer_s
        progress = 1.0 if state.has_final_average else state.progress
        if transfer_s < MIN_TRANSFER_S or not progress:
            return None
        transfers = state.elapsed_s / progress / transfer_s
        if expected_speedup(combined_speed(table), transfers) >= MIN_SPEEDUP:
            return None
        return transfers

    def _warn_on_lowest_rank(self, message: str) -> None:
        # All ranks derive the same warning from the shared run state.
        if self._rank == self._run_state.members[0]:
            logging.getLogger("lasgd").warning(message)
