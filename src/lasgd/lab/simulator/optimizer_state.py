"""Connects the replica of a simulated rank to its optimizer, as `lasgd.attach` does."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from torch.optim import Optimizer

from lasgd.library.algorithms.registry import Algorithm
from lasgd.library.core.replica.replica import Replica
from lasgd.library.core.replica.replica_hooks import ReplicaHooks
from lasgd.library.core.run_state.run_state import SharedRunState
from lasgd.library.core.status.rank_counters import RankCounters
from lasgd.library.core.status.replica_health import WARM_UP_STEPS
from lasgd.library.runtime.optimizer.hyperparameters import HyperparameterOverride


def optimizer_hooks(optimizers: Sequence[Optimizer], counters: RankCounters) -> ReplicaHooks:
    """Returns hooks that clear the optimizers' state after a recovery, and allow for a warm-up."""

    def clear_state() -> None:
        for optimizer in optimizers:
            optimizer.state.clear()

    return ReplicaHooks(
        on_recovery=clear_state,
        training_stage=lambda: min(counters.local_steps, WARM_UP_STEPS),
    )


def adapt_optimizers(
    optimizers: Sequence[Optimizer],
    replica: Replica,
    run_state: SharedRunState,
    algorithm: Algorithm,
) -> None:
    """Makes a rank's optimizers step with the local hyperparameters of `algorithm`."""
    scaling = partial(run_state.local_scaling, replica.counters)
    override = HyperparameterOverride(
        optimizers, scaling, algorithm.outer_momentum, algorithm.boost
    )
    replica.set_extra_gain(override.extra_gain)
