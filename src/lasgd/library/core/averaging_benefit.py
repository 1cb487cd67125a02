"""Estimates what averaging gains over the best rank alone, and stops it if that is nothing.

Sparse rounds send a small part of each update. What that costs depends on the *transfers* T: how
often the link could carry the uncompressed model during the whole run. Ranks whose combined speed
is N times that of the fastest learn about

    speedup = N / (1 + x + x^2)       x = TRANSFERS_SCALE / T

times as fast as that rank alone. Two decisions follow, both only with `wire="auto"`:

- If the speedup is clearly below 1 in the first half of a run, the ranks stop averaging. Each then
  trains its own model with the user's hyperparameters. This needs a budget, from which T follows.
- If they have stopped, or T is very low at the end, there is no final average. The mean would lack
  most of what the ranks have learned. Each rank keeps its replica, and the best one is the leader.

It is a part of `SharedRunState`. See docs/design/0056-thin-links.md.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any, TypedDict

import numpy as np

from lasgd.library.common.protocol import Amount, Count, Rank
from lasgd.library.core.status_header import RankStatusField
from lasgd.library.core.status_table import samples_per_s_by_rank

TRANSFERS_SCALE = 0.3
"""It was fitted to the losses of a small transformer on four ranks (docs/results/slow_links.md)."""

MIN_SPEEDUP = 0.9
ROUNDS_BEFORE_STOP = 3
MAX_PROGRESS_TO_STOP = 0.5
"""Averaging stops once the speedup has been below the minimum for this many rounds in a row. Later
in a run, too few steps are left to gain from that."""

MIN_FINAL_TRANSFERS = 0.25
"""Below this T, a replica is better than the mean that sparse rounds have built."""

MIN_TRANSFER_S = 30.0
"""Neither decision is made unless the model takes this long to travel. Estimates of shorter times
are unreliable on a busy machine."""


def expected_speedup(ranks: float, transfers: float) -> float:
    """Returns how many times as fast as their fastest one `ranks` learn with `transfers`.

    `ranks` is their combined speed in units of the fastest. The estimate assumes that synchronous
    training on a free link would be `ranks` times as fast, which fails for very large batches.

    >>> round(expected_speedup(4, 2.0), 1), round(expected_speedup(4, 0.1), 1)
    (3.4, 0.3)
    """
    x = TRANSFERS_SCALE / max(transfers, 1e-9)
    return ranks / (1 + x + x * x)


class BenefitState(TypedDict):
    """The attributes of an `AveragingBenefit` that a joining rank receives."""

    has_stopped: bool
    keeps_replicas: bool
    best_rank: Rank
    combined_speed: Amount
    transfers: Amount | None
    _measured_s: Amount
    _measured_transfers: Amount
    _low_rounds: Count


class AveragingBenefit:
    """Measures the transfers of a run, and decides whether its ranks average at all."""

    def __init__(self, may_keep_replicas: bool, may_stop: bool):
        """`may_stop` requires that the optimizers follow `SharedRunState.local_scaling`."""
        self._may_keep_replicas = may_keep_replicas
        self._may_stop = may_stop and may_keep_replicas
        self.has_stopped = False
        """Whether the ranks have stopped averaging. This is final, also for a resumed run."""
        self.keeps_replicas = False
        """Whether there would be no final average if the run ended now."""
        self.best_rank = 0
        """The healthy member that has taken the most local steps."""
        self.combined_speed = 1.0
        """The sum of the members' speeds, in units of the fastest."""
        self.transfers: float | None = None
        """T for the whole budget, or for the run so far if it has none. None until it is known."""
        self._measured_s = 0.0
        self._measured_transfers = 0.0
        self._low_rounds = 0

    @property
    def speedup(self) -> float | None:
        """The `expected_speedup` with averaging, or None until the link has been measured."""
        if self.transfers is None:
            return None
        return expected_speedup(self.combined_speed, self.transfers)

    def update_ranks(self, members: Sequence[int], table: np.ndarray) -> None:
        """Finds the best rank and the combined speed in a round's status `table`."""
        is_healthy = table[:, RankStatusField.UNHEALTHY] == 0
        steps = table[:, RankStatusField.LOCAL_STEPS] * is_healthy
        self.best_rank = members[int(steps.argmax())]

        # Step times ignore pauses, so a rank that is evaluating does not look useless. A rank
        # without a measurement counts as fast.
        speeds = samples_per_s_by_rank(table).tolist()
        highest = max(speeds)
        self.combined_speed = math.fsum(each / highest if each > 0 else 1.0 for each in speeds)

    def skip_link(self) -> None:
        """Replaces `update_link` after a round that says nothing about a link between machines."""
        self.keeps_replicas = self.has_stopped

    def update_link(
        self, transfer_s: float, interval_s: float, elapsed_s: float, progress: float | None
    ) -> None:
        """Counts a round, and makes both decisions.

        Args:
            transfer_s: The time in which the link currently carries the uncompressed model.
            interval_s: The time since the previous round.
            elapsed_s: The time since the start of the run.
            progress: The used fraction of the budget, or None if the run has no budget.
        """
        # The average over the run keeps a temporary drop of the link from deciding anything.
        self._measured_s += interval_s
        self._measured_transfers += interval_s / transfer_s
        if not self._measured_transfers:
            return
        mean_transfer_s = self._measured_s / self._measured_transfers
        transfers_so_far = elapsed_s / mean_transfer_s
        self.transfers = transfers_so_far / progress if progress else transfers_so_far
        if not self._may_keep_replicas or self.has_stopped:
            return

        is_slow = mean_transfer_s >= MIN_TRANSFER_S
        self.keeps_replicas = is_slow and transfers_so_far < MIN_FINAL_TRANSFERS
        is_early = bool(progress) and progress < MAX_PROGRESS_TO_STOP
        is_useless = expected_speedup(self.combined_speed, self.transfers) < MIN_SPEEDUP
        if self._may_stop and is_slow and is_early and is_useless:
            self._low_rounds += 1
        else:
            self._low_rounds = 0
        if self._low_rounds >= ROUNDS_BEFORE_STOP:
            self.stop()

    def stop(self) -> None:
        """Stops averaging for the rest of the run. All ranks must call it after the same round."""
        self.has_stopped = True
        self.keeps_replicas = True

    def state_dict(self) -> dict[str, Any]:
        """Returns this part's entries of a `RunStateDict`."""
        return {"benefit": {name: getattr(self, name) for name in BenefitState.__annotations__}}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Loads this part's entries of a `RunStateDict`."""
        for name in BenefitState.__annotations__:
            setattr(self, name, state["benefit"][name])
