"""DiLoCo: local SGD whose average takes an outer step with Nesterov's momentum.

Source: A. Douillard et al., "DiLoCo: Distributed Low-Communication Training of Language Models"
(2023), arXiv 2311.08105, algorithm 1.

    local step   x_i <- optimizer(x_i, g_i)                  H times, from x_i = theta
    average      d   = theta - (1/n) sum_j x_j               all-reduce; every rank waits for it
    outer step   v   <- mu v + d
                 theta <- theta - alpha (d + mu v)           the same on every rank
                 x_i <- theta

alpha is `outer_lr`, mu `outer_momentum`, H `run_state.local_steps_between_rounds` (500 in the
paper). With alpha 1 and mu 0 it is local SGD. Differences from the paper: the inner optimizer is
the user's, not necessarily AdamW; buffers are only averaged. A resumed run begins with the mean of
its replicas and without v.
"""

from __future__ import annotations

from dataclasses import dataclass

from lasgd.common.errors import ConfigurationError
from lasgd.core.agreement.run_state import SharedRunState
from lasgd.core.collectives.requests import (
    AllReduceMean,
    AllReduceResult,
    ComputeGradient,
    Requests,
    StepOptimizer,
)
from lasgd.core.model.replica import Replica
from lasgd.core.subroutines import local_steps


@dataclass(frozen=True)
class AlgorithmSettings:
    """The settings of DiLoCo, with the paper's defaults."""

    outer_lr: float = 0.7  # alpha, above 0
    outer_momentum: float = 0.9  # mu, 0 to below 1

    def __post_init__(self) -> None:
        if not self.outer_lr > 0:
            raise ConfigurationError(f"outer_lr should be above 0, got {self.outer_lr!r}")
        if not 0 <= self.outer_momentum < 1:
            raise ConfigurationError(
                f"outer_momentum should be from 0 to below 1, got {self.outer_momentum!r}"
            )


def compute(replica: Replica, run_state: SharedRunState, settings: AlgorithmSettings) -> Requests:
    """Alternates local steps with a blocking all-reduce and an outer step."""
    (fragment,) = replica.fragments
    # Weights may be loaded until the first gradient, so the model is read only after it.
    yield ComputeGradient()
    if run_state.round:
        # The run is resumed from replicas that may differ, but theta must be equal on all ranks.
        outcome = yield AllReduceMean(replica.snapshot(fragment))
        replica.overwrite(fragment, outcome)
    theta = replica.snapshot(fragment).values.clone()
    velocity = theta.clone().zero_()
    yield StepOptimizer()

    steps = run_state.local_steps_between_rounds - 1  # the first step has been taken
    while run_state.end is None:
        yield from local_steps(steps)
        sent = replica.snapshot(fragment)
        outcome = yield AllReduceMean(sent)
        run_state.agree(outcome)
        if isinstance(outcome, AllReduceResult) and outcome.values is not None:
            outer_gradient = theta.clone().sub_(outcome.values)
            velocity.mul_(settings.outer_momentum).add_(outer_gradient)
            outer_gradient.add_(velocity, alpha=settings.outer_momentum)
            theta.sub_(outer_gradient, alpha=settings.outer_lr)
            if sent.buffers:
                # Buffers take no outer step. They have no gradient, and the first forward pass has
                # made them differ between the ranks' theta.
                theta[-sent.buffers :] = outcome.values[-sent.buffers :]
            replica.overwrite(fragment, AllReduceResult(theta))
        steps = run_state.local_steps_between_rounds
