"""Warns if the link is too slow for the run, or a round was held up.

The link is judged by an estimate of what averaging gains over the fastest rank alone. Sparse rounds
send a small part of each update. What that costs depends on the *transfers* T: how often the link
could carry the uncompressed model during the whole run. Ranks whose combined speed is N times the
speed of the fastest rank learn about

    speedup = N / (1 + x + x^2)       x = TRANSFERS_SCALE / T

times as fast as that rank alone. The estimate only leads to advice, and never changes the training
(docs/explanation/algorithms.md#links-that-are-too-slow).
"""

from __future__ import annotations

import logging

import numpy as np

from lasgd.averaging.interface.status import combined_speed
from lasgd.elastic.progress.shared_state import SharedRunState

TRANSFERS_SCALE = 0.3
"""The constant in the formula of `expected_speedup`, fitted to the losses of a small transformer on
four ranks."""


def expected_speedup(ranks: float, transfers: float) -> float:
    """Estimates how many times as fast all ranks together learn as the fastest rank alone.

    `ranks` is their combined speed in units of the fastest rank's speed. `transfers` is how often
    the link could carry the uncompressed model during the run. The estimate assumes that
    synchronous training without communication costs would be `ranks` times as fast, which fails for
    very large batches.

    >>> round(expected_speedup(4, 2.0), 1), round(expected_speedup(4, 0.1), 1)
    (3.4, 0.3)
    """
    x = TRANSFERS_SCALE / max(transfers, 1e-9)
    return ranks / (1 + x + x * x)


MIN_SPEEDUP = 0.9
MIN_TRANSFER_S = 30.0
"""A link is too slow if the expected speedup is below MIN_SPEEDUP, and the model takes at least
MIN_TRANSFER_S to travel."""

CONFIRMING_ROUNDS = 128
CONFIRMING_PROGRESS = 0.1
"""Jitter can look like a slow link until the sparsity has changed. So the link must look too slow
for CONFIRMING_ROUNDS in a row, or for the fraction CONFIRMING_PROGRESS of the budget, or at the end
of the run."""

MIN_HELD_S = 10.0
MIN_HELD_PROGRESS = 0.1
"""A round was held up for too long if it has taken MIN_HELD_S, and the ranks have meanwhile used
the fraction MIN_HELD_PROGRESS of the budget."""


class RoundWarnings:
    """Warns once of a slow link and once of a held-up round. Runs on the communicator thread."""

    def __init__(self, rank: int, run_state: SharedRunState):
        self._rank = rank
        self._run_state = run_state
        self._has_reported_link = False
        self._has_reported_delay = False
        # The round and the progress at which the link has last looked fast enough.
        self._last_sufficient = (0, 0.0)

    def check_delay(self, duration_s: float, own_samples: int) -> None:
        """Warns if a round took too long. This rank has trained on `own_samples` during it."""
        if self._has_reported_delay or duration_s < MIN_HELD_S or not own_samples:
            return
        state = self._run_state
        if state.budget.used(own_samples * state.world_size, duration_s) >= MIN_HELD_PROGRESS:
            self._has_reported_delay = True
            # Only the ranks that have trained meanwhile know of it, so each of them warns.
            logging.getLogger("lasgd").warning(
                f"rank {self._rank}: round {state.round + 1} was held up for {duration_s:.0f} s, "
                "which is much of this run. The ranks have trained separately and the schedule has "
                "stalled meanwhile, so the final model may be worse. If a rank has started "
                "late, compile the model and load the data before attach, or train for longer"
            )

    def check_link(self, table: np.ndarray) -> None:
        """Warns if the link is too slow. `table` is the status table of the latest round."""
        if self._has_reported_link:
            return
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
        self._has_reported_link = is_confirmed
        # All ranks derive the same warning from the shared run state.
        if is_confirmed and self._rank == state.members[0]:
            logging.getLogger("lasgd").warning(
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
