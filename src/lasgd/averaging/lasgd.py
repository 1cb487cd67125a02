"""LASGD: local steps that never wait, with an all-reduce of all replicas in the background.

Source: T. Avidor, N. Tal Israel, "Locally Asynchronous Stochastic Gradient Descent for
Decentralised Deep Learning", arXiv 2203.13085 (2022).

Every rank runs two coroutines at the same time. `compute` trains on the training thread:

    local step   x_i <- optimizer(x_i, g_i)
    merge        x_i <- x_i + r_i ;  r_i <- 0     at the step boundary, between two local steps
    hand over    copy the part of x_i that is averaged next

`communicate` averages on a background thread, the communicator. The model is cut into slices, the
fragments. A round averages one fragment, and a cycle is one round for each fragment:

    snapshot     s_i = x_i + r_i                  from the copy, when a round begins
    average      m   = sum_j w_j s_j / sum_j w_j  all-reduce, while local steps continue
    correct      r_i <- r_i + (m - s_i)           when m arrives

The correction is a difference, so it preserves the local steps taken during the round. The
weighted corrections of a round sum to zero, so they do not move the mean of the x_i + r_i.

    x_i     the parameters of rank i's model      `replica`
    r_i     the residual: pending corrections     `replica`
    s_i     the snapshot                          `sent.values`
    m       the mean                              `outcome.values`
    m'      the previous mean of the fragment     `replica.latest_mean`
    w_i     rank i's weight: its relative speed   `sent.weight`

Only the abstract of the paper is available to us, so the rule above is our reading of it. The
weights, outer momentum, compression, external writes and recovery are our additions.
Each is described below where it is used, and in detail in docs/explanation/algorithms.md.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from lasgd.averaging.agreement.run_state import EndReason, RunState
from lasgd.averaging.interface.requests import (
    AllReduceInput,
    AllReduceMean,
    ComputeGradient,
    FailedResponse,
    Requests,
    StepOptimizer,
    StopResponse,
    WaitLastStep,
    WaitNextRound,
)
from lasgd.averaging.model.replica import Replica
from lasgd.errors import ConfigurationError


@dataclass(frozen=True)
class AlgorithmSettings:
    """The settings of LASGD.

    Outer momentum adds beta (m - m') to the correction. It replaces most of the local momentum,
    which would amplify one rank's noise before it is averaged. Source: J. Wang, V. Tantia,
    N. Ballas, M. Rabbat, "SlowMo", arXiv 1910.00643 (2020).
    """

    outer_momentum: float | None = None
    """Beta, from 0 to below 1. By default, each parameter has the beta that the update rule derives
    from its optimizer (averaging/update_rule/hyperparameters.py), or 0 if steps are not adapted."""

    def __post_init__(self) -> None:
        beta = self.outer_momentum
        if beta is not None and not (isinstance(beta, int | float) and 0 <= beta < 1):
            raise ConfigurationError(f"outer_momentum should be from 0 to below 1, got {beta!r}")

    @property
    def keeps_mean(self) -> bool:
        """Whether these settings make replicas store the previous mean m'."""
        return bool(self.outer_momentum)


def compute(replica: Replica, run_state: RunState) -> Requests:
    """Takes local steps on the training thread, without waiting for rounds.

    The loop has no end of its own. The driver stops resuming it when training is over.
    """
    # The communicator never reads the model, which may be in the middle of a step. It reads copies.
    replica.hand_over_all()
    while True:
        yield ComputeGradient()
        yield StepOptimizer()
        # This is the step boundary. If the communicator is using the residual right now, both calls
        # leave their work to the next boundary.
        replica.merge()
        replica.hand_over()


def communicate(replica: Replica, run_state: RunState, settings: AlgorithmSettings) -> Requests:
    """Runs rounds in the background until the run ends, and then makes all replicas identical."""
    # `run_state` holds the schedule that the ranks have agreed on: the time and kind of the next
    # round, and the end. All ranks therefore take the same branch in every round, and their
    # all-reduces match.
    while run_state.end is None:
        response = yield WaitNextRound(run_state.pause_s)
        if isinstance(response, StopResponse):
            return

        if run_state.scales.are_outdated:  # which is rare
            yield from agree_on_scales(replica, run_state)
        else:
            yield from average_fragment(replica, run_state, settings)

    yield from background_final_average(replica, run_state)


def average_fragment(
    replica: Replica, run_state: RunState, settings: AlgorithmSettings
) -> Requests:
    """Runs one round on the next fragment: snapshot, average and correct."""
    fragment = replica.next_fragment()

    # Each transfer of the leader's weights discards the outer momentum, so frequent ones end it.
    momentum = 0.0 if run_state.writes.are_recurring else settings.outer_momentum

    # This does not wait for a new copy, so a straggler delays no round. It sends an older copy or
    # m' instead, which is safe because the correction is relative to what was sent. A rank that has
    # diverged sends weight 0, and recovers from the other ranks' mean.
    exponents = run_state.scales.exponents
    sent = replica.snapshot_of_copy(fragment, momentum, exponents)
    sent = weighted_by_speed(sent, replica, run_state)
    # With outer momentum, sparse rounds discard the fraction `decay` of the unsent progress.
    if sent.momenta:
        sent = replace(sent, decay=run_state.round_format.decay)

    # Local steps continue meanwhile. In a compressed round, s_i becomes the part that was actually
    # sent. A sparse round multiplies the update of m by the gain 1 / (1 - beta) instead of adding
    # outer momentum (averaging/model/outer_optimizer.py).
    outcome = yield AllReduceMean(sent)
    if isinstance(outcome, FailedResponse):
        # Nothing is lost, because the local steps are still in x_i. The next WaitNextRound either
        # continues with the remaining ranks or stops this coroutine.
        return

    # The all-reduce also carries the status of every rank. It is read first, because the correction
    # depends on which ranks are joining and which have sent new weights.
    run_state.agree(outcome)

    # r_i <- r_i + (m - s_i) + beta / p (m - m'), where p is `updating_share`: the fraction of the
    # contributing ranks that sent an update. Only they add that term, so its mean has beta.
    replica.correct(fragment, sent, outcome, updating_share=run_state.round_format.updating_share)

    # After a script has written to x_i, as by loading weights, all ranks take the leader's values
    # (averaging/model/external_writes.py).
    if run_state.writes.leader is not None:
        replica.writes.resolve(run_state.writes)


def agree_on_scales(replica: Replica, run_state: RunState) -> Requests:
    """Runs a round that finds the parameters whose updates compression would otherwise lose."""
    outcome = yield AllReduceMean(replica.scales.contribution(replica.layout))
    run_state.agree(outcome)
    if not isinstance(outcome, FailedResponse):
        run_state.scales.record(outcome.values, replica.layout.slot_names)


def weighted_by_speed(
    sent: AllReduceInput, replica: Replica, run_state: RunState
) -> AllReduceInput:
    """Returns `sent` with this rank's weight, which is below 1 for a slower rank."""
    weight = run_state.weight(replica.counters.rank, sent.has_update)
    if weight == 1.0:
        return sent
    return replace(sent, weight=sent.weight * weight)


def final_average(replica: Replica, run_state: RunState) -> Requests:
    """Averages all replicas in full precision at the end of the run.

        x <- mean_j (x_j + r_j) ;  r <- 0          x: parameters, r: pending corrections

    The result is only stored. `replica.final.apply()` then applies all fragments at once.

    All ranks start the final average after the same round, and local steps that finish meanwhile
    are discarded. It is skipped after divergence and after `EndReason.STOP`, and a failure leaves
    the model as it is. A rank that holds NaN or Inf receives the other ranks' mean; if all ranks
    do, the run ends as diverged.

    If the link is too slow for a full-precision average, the driver answers with the latest mean
    instead, once it has verified that this mean is equal on all ranks.
    """
    if not run_state.has_final_average:
        return
    replica.final.freeze()

    for fragment in replica.fragments:
        sent = weighted_by_speed(replica.snapshot(fragment), replica, run_state)
        outcome = yield AllReduceMean(sent, exact=True)
        if isinstance(outcome, FailedResponse):
            return
        if outcome.values is None:  # every rank has weight 0
            run_state.end_now(EndReason.DIVERGED)
            return
        replica.final.adopt(fragment, outcome)


def background_final_average(replica: Replica, run_state: RunState) -> Requests:
    """Runs `final_average` on the communicator thread."""
    if run_state.has_final_average:
        # This thread must not read the model, so it needs the last local step from the training
        # thread. The wait is bounded; if it times out, the latest copies are averaged instead.
        yield WaitLastStep()
        replica.final.release_copies()
    yield from final_average(replica, run_state)
