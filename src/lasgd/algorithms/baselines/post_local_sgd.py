"""Post-local SGD: synchronous SGD first, local SGD after it.

Source: T. Lin, S. U. Stich, K. K. Patel, M. Jaggi, "Don't Use Large Mini-Batches, Use Local SGD"
(2020), arXiv 1808.07217, section 3.

    first        g   = (1/n) sum_j g_j            every step, while progress < t' (see sync_sgd.py)
                 x_i <- optimizer(x_i, g)
    then         x_i <- optimizer(x_i, g_i)       H times
                 x_i <- (1/n) sum_j x_j           (see local_sgd.py)

t' is `synchronous_fraction`, H `run_state.local_steps_between_rounds`. The paper switches half way,
where the learning rate falls for the first time. Difference from the paper: momentum is the same on
all ranks when the first phase ends, and each rank's own from then on. Difference from torch's
PostLocalSGDOptimizer over DistributedDataParallel: in the first phase the gradients are averaged
after the backward pass, not during it.
"""

from __future__ import annotations

from dataclasses import dataclass

from lasgd.algorithms.baselines import local_sgd, sync_sgd
from lasgd.common.errors import ConfigurationError
from lasgd.core.agreement.run_state import SharedRunState
from lasgd.core.collectives.requests import Requests
from lasgd.core.model.replica import Replica


@dataclass(frozen=True)
class AlgorithmSettings:
    """The settings of post-local SGD."""

    synchronous_fraction: float = 0.5  # fraction of the budget, 0 to 1

    def __post_init__(self) -> None:
        if not 0 <= self.synchronous_fraction <= 1:
            raise ConfigurationError(
                f"synchronous_fraction should be from 0 to 1, got {self.synchronous_fraction!r}"
            )


def compute(replica: Replica, run_state: SharedRunState, settings: AlgorithmSettings) -> Requests:
    """Runs synchronous SGD for the first part of the budget, and local SGD for the rest."""
    while run_state.end is None and run_state.progress < settings.synchronous_fraction:
        yield from sync_sgd.step(replica, run_state)
    yield from local_sgd.compute(replica, run_state)
