"""Overlap local SGD: replicas are pulled towards an anchor that is averaged during local steps.

Source: J. Wang, H. Liang, G. Joshi, "Overlap Local-SGD: An Algorithmic Approach to Hide
Communication Delays in Distributed SGD" (2020), arXiv 2002.09539, equations 3 to 5 and 10 to 11.

    local step   x_i <- optimizer(x_i, g_i)              H times
    average      m   = (1/n) sum_j x_j                   of H local steps ago, all-reduced
                                                         meanwhile; an early rank waits for it
    anchor       v   <- beta v + (m - z) ;  z <- z + v
    pull         x_i <- x_i - alpha (x_i - z)            then the next average begins

alpha is `pull`, beta `anchor_momentum`, H `run_state.local_steps_between_rounds`. Differences from
the paper: the run ends with an exact average of the replicas; a resumed run begins without anchor
and v.
"""

from __future__ import annotations

from dataclasses import dataclass

from lasgd.common.errors import ConfigurationError
from lasgd.core.agreement.run_state import SharedRunState
from lasgd.core.collectives.requests import (
    AllReduceMean,
    AllReduceResult,
    Requests,
    StartAllReduce,
    WaitAllReduce,
)
from lasgd.core.model.replica import Replica
from lasgd.core.subroutines import final_average, local_steps, pull_towards


@dataclass(frozen=True)
class AlgorithmSettings:
    """The settings of overlap local SGD, with the paper's defaults."""

    pull: float = 0.6  # alpha, above 0 to 1
    anchor_momentum: float = 0.7  # beta, 0 to below 1

    def __post_init__(self) -> None:
        if not 0 < self.pull <= 1:
            raise ConfigurationError(f"pull should be above 0 and at most 1, got {self.pull!r}")
        if not 0 <= self.anchor_momentum < 1:
            raise ConfigurationError(
                f"anchor_momentum should be from 0 to below 1, got {self.anchor_momentum!r}"
            )


def compute(replica: Replica, run_state: SharedRunState, settings: AlgorithmSettings) -> Requests:
    """Overlaps each all-reduce with local steps, then pulls the replica towards the anchor."""
    (fragment,) = replica.fragments
    anchor = None  # z
    velocity = None  # v
    yield from local_steps(run_state.local_steps_between_rounds)
    while True:
        yield StartAllReduce(AllReduceMean(replica.snapshot(fragment)))
        yield from local_steps(run_state.local_steps_between_rounds)
        outcome = yield WaitAllReduce()
        run_state.agree(outcome)
        if run_state.end is not None:
            break
        if not isinstance(outcome, AllReduceResult) or outcome.values is None:
            continue

        if anchor is None or velocity is None:
            anchor = outcome.values.clone()
            velocity = anchor.clone().zero_()
        velocity.mul_(settings.anchor_momentum).add_(outcome.values).sub_(anchor)
        anchor.add_(velocity)
        sent = replica.snapshot(fragment)
        replica.correct(fragment, sent, pull_towards(anchor, sent, settings.pull))
        replica.merge()
    yield from final_average(replica, run_state)
