"""LASGD: local steps that never wait, with exact averaging in the background.

Source: T. Avidor, N. Tal Israel, "Locally Asynchronous Stochastic Gradient Descent for
Decentralised Deep Learning", arXiv 2203.13085 (2022).

    local step   x_i <- optimizer(x_i, g_i)       compute, forever
    boundary     x_i <- x_i + r_i ; r_i <- 0      compute, after every local step; hands over a copy of x_i

    snapshot     s_i = x_i + r_i                  communicate, when a round begins; one fragment of the copy
    average      m   = (1/n) sum_j s_j            all-reduce, while local steps continue
    boost        m <- m + b ; m' <- m' + b        when m arrives; m' is the previous mean, b = kappa whitened(m - m')
    correct      r_i <- r_i + (m - s_i) + beta (m - m')

x_i is the model's parameters, r_i `replica`'s residual, n `world_size`, beta `outer_momentum`,
kappa `boost`. Without a boost, the m - s_i sum to zero over the ranks. The other terms are equal on
all ranks, so the mean of all x_i + r_i changes only through local steps, outer momentum and the
boost.

In a compressed round, s_i is only the part that rank i has sent (core/compressed_all_reduce.py). A
sparse round has no boost, and multiplies the update of m by 1 / (1 - beta) in place of the momentum
term. A rank that has no copy of the fragment yet sends s_i = m', and the other ranks take over its
momentum term. Changes of x_i that no optimizer has made are averaged separately
(external_writes.py).

With beta = 0, the default here, only the local optimizers have momentum. With beta = 0.9 and no
local momentum, the mean moves as if each optimizer had momentum 0.9, but one rank's noise moves its
replica only a tenth as far before it is averaged. `lasgd.attach` splits a momentum of 0.9 into 0.8
outer and 0.5 local momentum (core/outer_momentum.py, docs/explanation/theory.md), and from five
ranks on replaces the local momentum of SGD with the boost.
Source of outer momentum: J. Wang, V. Tantia, N. Ballas, M. Rabbat, "SlowMo" (2020), arXiv
1910.00643.

Differences from the paper, of which only the abstract is available to us: averaging in fragments,
outer momentum, the boost, the shared round schedule and end of the run, and the recovery of
diverged ranks.
"""

from __future__ import annotations

from dataclasses import dataclass

from lasgd.library.algorithms.common import background_final_average
from lasgd.library.algorithms.external_writes import survey, wait_for_writes
from lasgd.library.common.errors import ConfigurationError
from lasgd.library.core.algorithm_requests import (
    AllReduceMean,
    ComputeGradient,
    Requests,
    StepOptimizer,
    StopResponse,
    WaitNextRound,
)
from lasgd.library.core.outer_momentum import BoostStrength, boost_strength
from lasgd.library.core.replica import Replica
from lasgd.library.core.run_state import SharedRunState


@dataclass(frozen=True)
class AlgorithmSettings:
    """The settings of LASGD."""

    outer_momentum: float = 0.0  # beta, 0 to below 1
    boost: BoostStrength = 0.0  # kappa, 0 to 10, or "auto"

    def __post_init__(self) -> None:
        if not 0 <= self.outer_momentum < 1:
            raise ConfigurationError(
                f"outer_momentum should be from 0 to below 1, got {self.outer_momentum!r}"
            )
        if self.boost != "auto" and not (
            isinstance(self.boost, int | float) and 0 <= self.boost <= 10
        ):
            raise ConfigurationError(
                f"boost should be 'auto' or a number from 0 to 10, got {self.boost!r}"
            )

    def strength(self, run_state: SharedRunState) -> float:
        """Returns the strength of the boost (an extra whitened step of the mean); 0 while a rank is joining."""
        return (
            0.0
            if run_state.has_joining_ranks
            else boost_strength(self.boost, run_state.world_size, self.outer_momentum)
        )

    @property
    def keeps_mean(self) -> bool:
        """True if replicas must store the latest mean, to apply momentum or an extra step (the boost) to it."""
        return self.outer_momentum > 0 or self.boost not in (0, "auto")


def compute(replica: Replica, run_state: SharedRunState) -> Requests:
    """Takes local steps on the training thread without blocking, applying pending averaging corrections after each."""
    replica.hand_over_all()
    while True:
        yield ComputeGradient()
        yield StepOptimizer()
        replica.merge()
        replica.hand_over()


def communicate(
    replica: Replica, run_state: SharedRunState, settings: AlgorithmSettings
) -> Requests:
    """Averages one model slice per round in the background until the run ends, then computes the final average."""
    while run_state.end is None:
        if isinstance((yield WaitNextRound(run_state.due_s)), StopResponse):
            return
        if run_state.survey_due:
            yield from survey(replica, run_state)
        elif run_state.awaits_writes:
            yield from wait_for_writes(replica, run_state)
        else:
            yield from average_fragment(replica, run_state, settings)
    yield from background_final_average(replica, run_state)


def average_fragment(
    replica: Replica, run_state: SharedRunState, settings: AlgorithmSettings
) -> Requests:
    """Runs one ordinary round: snapshot, average, boost and correct."""
    fragment = replica.next_fragment(run_state.fragments)
    sent = replica.snapshot_of_copy(fragment, settings.outer_momentum, run_state.treatment)
    outcome = yield AllReduceMean(sent)
    run_state.agree(outcome)
    replica.correct(
        fragment,
        sent,
        outcome,
        momentum=settings.outer_momentum,
        boost=settings.strength(run_state),
        treatment=run_state.treatment,
        updating_share=run_state.updating_share,
    )
