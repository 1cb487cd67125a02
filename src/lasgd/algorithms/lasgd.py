"""LASGD: local steps that never wait, with exact averaging in the background.

Source: T. Avidor, N. Tal Israel, "Locally Asynchronous Stochastic Gradient Descent for Decentralised Deep Learning",
arXiv 2203.13085 (2022).

    local step   x_i <- optimizer(x_i, g_i)       compute, for ever
    boundary     x_i <- x_i + r_i ; r_i <- 0      compute, after every local step (merge rule `full`)

    snapshot     s_i = x_i + r_i                  communicate, when a round begins; one fragment of the vector
    average      m   = (1/n) sum_j s_j            all-reduce, while local steps go on
    boost        m <- m + b ; m' <- m' + b        when m arrives; m' is the mean before it, b = kappa whitened(m - m')
    correct      r_i <- r_i + (m - s_i) + beta (m - m')

x_i is the model's parameters, r_i `replica`'s residual, n `world_size`, beta `outer_momentum`, kappa `boost`. Without
a boost the m - s_i sum to zero over the ranks. The rest is equal on all, so the mean of all x_i + r_i changes only by
local steps, its momentum and its boost.

With beta = 0, the default here, only the optimizers have momentum, and it stays with its rank. With beta = 0.9 and
optimizers without momentum, the mean moves as if each optimizer had momentum 0.9 at the same learning rate, but one
rank's noise goes only a tenth of the way before it is averaged. `lasgd.attach` uses 0.8 for the mean and 0.5 for the
optimizers, which together have the effect of 0.9 in one place (core/momentum.py, docs/explanation/theory.md). Source of the idea:
J. Wang, V. Tantia, N. Ballas, M. Rabbat, "SlowMo" (2020), arXiv 1910.00643, for ranks that wait for the mean.

From five ranks on, `lasgd.attach` replaces the momentum of SGD on the ranks with a boost (core/boost.py).

Differences with the paper, of which only the abstract is public to us: averaging by fragments (one fragment is the
paper's whole vector), momentum and boost of the mean, the agreed pace and end, and the rule for ranks that hold NaN or
run away.
"""

from __future__ import annotations

from dataclasses import dataclass

from lasgd.algorithms.common import final_average
from lasgd.core.momentum import BoostStrength, boost_strength
from lasgd.core.replica import Replica
from lasgd.core.requests import AllReduceMean, Gradient, NextRound, Requests, Stop, Update
from lasgd.core.run_state import RunState
from lasgd.errors import ConfigurationError


@dataclass(frozen=True)
class Settings:
    """The settings of LASGD."""

    outer_momentum: float = 0.0  # beta, 0 to below 1
    boost: BoostStrength = 0.0  # kappa, 0 to 10, or "auto"

    def __post_init__(self) -> None:
        if not 0 <= self.outer_momentum < 1:
            raise ConfigurationError(f"outer_momentum should be from 0 to below 1, got {self.outer_momentum!r}")
        if self.boost != "auto" and not (isinstance(self.boost, int | float) and 0 <= self.boost <= 10):
            raise ConfigurationError(f"boost should be 'auto' or a number from 0 to 10, got {self.boost!r}")

    def strength(self, run_state: RunState) -> float:
        """Returns kappa for the latest round. It is 0 while a newcomer sits out, who could not work the boost out."""
        return (
            0.0
            if run_state.has_joining_ranks
            else boost_strength(self.boost, run_state.world_size, self.outer_momentum)
        )

    @property
    def keeps_mean(self) -> bool:
        """Replicas keep the latest mean, because corrections have momentum or a boost."""
        return self.outer_momentum > 0 or self.boost not in (0, "auto")


def compute(replica: Replica, run_state: RunState) -> Requests:
    """The training thread's part."""
    while True:
        yield Gradient()
        yield Update()
        replica.merge()


def communicate(replica: Replica, run_state: RunState, settings: Settings) -> Requests:
    """The communicator's part."""
    while run_state.end is None:
        if isinstance((yield NextRound(run_state.due_s)), Stop):
            return
        fragment = replica.next_fragment(run_state.fragments)
        sent = replica.snapshot(fragment)
        outcome = yield AllReduceMean(sent)
        run_state.agree(outcome)
        replica.correct(fragment, sent, outcome, momentum=settings.outer_momentum, boost=settings.strength(run_state))
    yield from final_average(replica, run_state)
