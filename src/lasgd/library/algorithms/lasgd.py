"""LASGD: local steps that never wait, with exact averaging in the background.

Source: T. Avidor, N. Tal Israel, "Locally Asynchronous Stochastic Gradient Descent for
Decentralised Deep Learning", arXiv 2203.13085 (2022).

Every rank runs two coroutines at the same time. `compute` trains on the training thread:

    local step   x_i <- optimizer(x_i, g_i)
    merge        x_i <- x_i + r_i ;  r_i <- 0     at the step boundary after every local step
    hand over    a copy of the next fragments of x_i

`communicate` averages on the communicator thread, one fragment (slice) of the model per round:

    snapshot     s_i = x_i + r_i                  from the copy, when a round begins
    average      m   = (1/n) sum_j s_j            all-reduce, while local steps continue
    correct      r_i <- r_i + (m - s_i)           when m arrives

The correction is a difference, so it preserves the local steps taken during the round. The
corrections of a round sum to zero over the ranks, so they do not move the mean of the x_i + r_i.

    x_i     the parameters of rank i's model      `replica`
    r_i     the residual: pending corrections     `replica`
    s_i     the snapshot                          `sent.values`
    m       the mean                              `outcome.values`
    m'      the previous mean of the fragment     `replica.latest_mean`
    n       the number of ranks                   `run_state.world_size`
    beta    the outer momentum                    `settings.outer_momentum`
    kappa   the strength of the boost             `settings.boost`

Only the abstract of the paper is available to us, so the rule above is our reading of it. The
following parts are our additions. The first two move the mean, equally on all ranks.

- Outer momentum adds beta (m - m') to the correction. It replaces most of the local momentum, which
  would amplify one rank's noise before it is averaged (core/outer_momentum.py). Source: J. Wang,
  V. Tantia, N. Ballas, M. Rabbat, "SlowMo", arXiv 1910.00643 (2020).
- The boost adds kappa whitened(m - m') to both m and m' before the correction. It lengthens the
  step of the mean in the directions in which it has moved little (core/boost_preconditioner.py).
- In a compressed round, s_i is only the part that rank i has sent. A sparse round has no boost, and
  multiplies the update of m by 1 / (1 - beta) instead of adding outer momentum
  (core/compressed_all_reduce.py).
- Changes of x_i that no optimizer has made are averaged separately (external_writes.py).
- The ranks agree on the number of fragments, the time of the next round and the end of the run
  (core/run_state.py).
- A rank that diverges recovers from the other ranks' mean (core/replica_health.py).

docs/explanation/algorithms.md has the details.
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

MAX_BOOST = 10


@dataclass(frozen=True)
class AlgorithmSettings:
    """The settings of LASGD.

    The defaults give the plain update rule. `lasgd.attach` derives other values from the optimizer:
    it splits a momentum of 0.9 into 0.8 outer and 0.5 local momentum, and from five ranks on it
    replaces the local momentum of SGD with the boost.
    """

    outer_momentum: float = 0.0  # beta, 0 to below 1
    boost: BoostStrength = 0.0  # kappa, 0 to MAX_BOOST, or "auto" to follow the number of ranks

    def __post_init__(self) -> None:
        if not 0 <= self.outer_momentum < 1:
            raise ConfigurationError(
                f"outer_momentum should be from 0 to below 1, got {self.outer_momentum!r}"
            )
        is_in_range = isinstance(self.boost, int | float) and 0 <= self.boost <= MAX_BOOST
        if self.boost != "auto" and not is_in_range:
            raise ConfigurationError(
                f"boost should be 'auto' or a number from 0 to {MAX_BOOST}, got {self.boost!r}"
            )

    @property
    def keeps_mean(self) -> bool:
        """Whether replicas must store the previous mean m', for outer momentum or the boost."""
        # Without outer momentum, "auto" means no boost.
        return self.outer_momentum > 0 or self.boost not in (0, "auto")


def compute(replica: Replica, run_state: SharedRunState) -> Requests:
    """Takes local steps on the training thread, which never waits for a round or another rank.

    The loop has no end of its own. The driver stops resuming it when training is over.
    """
    # The communicator never reads the model, which may be in the middle of a step. It reads copies.
    replica.hand_over_all()
    while True:
        yield ComputeGradient()
        yield StepOptimizer()
        # This is the step boundary. If the communicator is using the residual right now, both calls
        # leave their work to the next boundary instead of waiting.
        replica.merge()
        replica.hand_over()


def communicate(
    replica: Replica, run_state: SharedRunState, settings: AlgorithmSettings
) -> Requests:
    """Runs rounds in the background until the run ends, and then makes all replicas identical."""
    # `run_state` depends only on what all ranks have received. They therefore take the same branch
    # in every round, and their all-reduces match.
    while run_state.end is None:
        response = yield WaitNextRound(run_state.pause_s)
        if isinstance(response, StopResponse):
            return

        if run_state.surveys.is_due:
            yield from survey(replica, run_state)
        elif run_state.surveys.awaits_writes:
            yield from wait_for_writes(replica, run_state)
        else:  # the usual case; see external_writes.py for the other two
            yield from average_fragment(replica, run_state, settings)

    yield from background_final_average(replica, run_state)


def average_fragment(
    replica: Replica, run_state: SharedRunState, settings: AlgorithmSettings
) -> Requests:
    """Runs one round on the next fragment: snapshot, average and correct."""
    fragment = replica.next_fragment(run_state.fragments)

    # This does not wait for a new copy, so a straggler delays no round. It sends an older copy or
    # m' instead, which is safe because the correction is relative to what was sent.
    sent = replica.snapshot_of_copy(fragment, settings.outer_momentum, run_state.surveys.treatment)

    # Local steps continue meanwhile. A failure arrives as a value, and changes nothing below.
    outcome = yield AllReduceMean(sent)

    # The all-reduce also carries the status of every rank. It is read first, because the correction
    # depends on which ranks are joining and which have sent new weights.
    run_state.agree(outcome)
    replica.correct(
        fragment,
        sent,
        outcome,
        momentum=settings.outer_momentum,
        boost=_current_boost(run_state, settings),
        treatment=run_state.surveys.treatment,  # names the tensors without outer momentum or boost
        # ranks that sent m' leave momentum to the others
        updating_share=run_state.round_format.updating_share,
    )


def _current_boost(run_state: SharedRunState, settings: AlgorithmSettings) -> float:
    """Returns kappa for the current members of the run."""
    if run_state.membership.some_lack_mean:
        # The boost must be equal on all ranks, and a joining rank lacks its statistics. The pause
        # resets them everywhere, so they need not be transferred.
        return 0.0
    return boost_strength(settings.boost, run_state.world_size, settings.outer_momentum)
