"""Shared parts of algorithms: local steps, the final average, status rounds and weighted means."""

from __future__ import annotations

from dataclasses import replace

from torch import Tensor

from lasgd.averaging.interface.requests import (
    AllReduceInput,
    AllReduceMean,
    AllReduceResult,
    ComputeGradient,
    FailedResponse,
    ReceivedMessage,
    Requests,
    StepOptimizer,
    StopResponse,
    WaitLastStep,
    WaitNextRound,
)
from lasgd.averaging.model.replica import Replica
from lasgd.elastic.state.end_plan import EndReason
from lasgd.elastic.state.shared_state import SharedRunState


def local_steps(count: int) -> Requests:
    """Takes `count` optimizer steps without communication."""
    for _ in range(count):
        yield ComputeGradient()
        yield StepOptimizer()


def weighted_by_speed(
    sent: AllReduceInput, replica: Replica, run_state: SharedRunState
) -> AllReduceInput:
    """Returns `sent` with this rank's weight, which is below 1 for a slower rank."""
    weight = run_state.speeds.weight(replica.counters.rank, sent.has_update)
    if weight == 1.0:
        return sent
    return replace(sent, weight=sent.weight * weight)


def final_average(replica: Replica, run_state: SharedRunState) -> Requests:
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


def background_final_average(replica: Replica, run_state: SharedRunState) -> Requests:
    """Runs `final_average` on the communicator thread."""
    if run_state.has_final_average:
        # This thread must not read the model, so it needs the last local step from the training
        # thread. The wait is bounded; if it times out, the latest copies are averaged instead.
        yield WaitLastStep()
        replica.final.release_copies()
    yield from final_average(replica, run_state)


def header_rounds(replica: Replica, run_state: SharedRunState) -> Requests:
    """All-reduces only the status header, in the background.

    This is how the ranks of a point-to-point algorithm agree on the progress and the end of a run.
    """
    while run_state.end is None:
        response = yield WaitNextRound(run_state.pause_s)
        if isinstance(response, StopResponse):
            return
        outcome = yield AllReduceMean(replica.empty_contribution())
        run_state.agree(outcome)


class WeightedMean:
    """Accumulates the weighted mean of a few ranks' tensors as they arrive."""

    def __init__(self, sent: AllReduceInput, weight: float):
        """Starts with this rank's values `sent`, whose weight is multiplied by `weight`."""
        self.weight = 0.0
        """The sum of the weights added so far."""
        self._sum = sent.values.clone().zero_()
        self._accumulate(sent.values, weight * sent.weight)

    def add(self, message: ReceivedMessage, scale: float = 1.0) -> None:
        """Adds the values in another rank's message, whose weight is multiplied by `scale`."""
        assert message.values is not None
        self._accumulate(message.values, scale * message.weight)

    def mean(self) -> AllReduceResult:
        """Returns the weighted mean, whose `values` are None if all weights were 0.

        Nothing may be added afterwards.
        """
        if not self.weight:
            return AllReduceResult(None)
        return AllReduceResult(self._sum.div_(self.weight))

    def _accumulate(self, values: Tensor, weight: float) -> None:
        if weight:
            self._sum.add_(values, alpha=weight)
            self.weight += weight
