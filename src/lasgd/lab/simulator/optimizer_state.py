"""Connects the replica of a simulated rank to its optimizer, as `lasgd.attach` does."""

from __future__ import annotations

from torch.optim import Optimizer

from lasgd.library.core.rank_counters import RankCounters
from lasgd.library.core.replica_health import WARM_UP_STEPS
from lasgd.library.core.replica_hooks import ReplicaHooks


def optimizer_hooks(optimizer: Optimizer, counters: RankCounters) -> ReplicaHooks:
    """Returns hooks that clear the optimizer's state after a recovery, and allow for a warm-up."""
    return ReplicaHooks(
        on_recovery=optimizer.state.clear,
        training_stage=lambda: min(counters.local_steps, WARM_UP_STEPS),
    )
