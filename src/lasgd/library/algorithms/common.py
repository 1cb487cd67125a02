"""Building blocks of the algorithms: local steps, rounds that send only status, the final average, weighted means."""

from __future__ import annotations

from lasgd.library.algorithms.external_writes import survey
from lasgd.library.core.algorithm_requests import (
    AllReduceInput,
    AllReduceMean,
    AllReduceResult,
    ComputeGradient,
    FailedResponse,
    ReceivedMessage,
    Requests,
    StepOptimizer,
    StopResponse,
    WaitHandOver,
    WaitNextRound,
)
from lasgd.library.core.replica import Replica
from lasgd.library.core.run_state import SharedRunState


def local_steps(count: int) -> Requests:
    """Takes `count` optimizer steps without communication."""
    for _ in range(count):
        yield ComputeGradient()
        yield StepOptimizer()


def final_average(replica: Replica, run_state: SharedRunState) -> Requests:
    """Averages all replicas in full precision at the end of the run, for `replica.apply_final_average()` to apply.

        x <- mean_j (x_j + r_j) ;  r <- 0          x: weights, r: unapplied corrections; applied all at once

    All ranks start it after the same round, and local steps that finish meanwhile are discarded. It
    is skipped after an early stop or divergence, and a failure leaves the model as it is. A rank
    that holds NaN or Inf receives the other ranks' mean; if all do, the run ends as diverged. The
    driver omits ranks that have a thin uplink.

    If the link is too slow for that, ranks instead send the largest part of their remaining
    progress in a few more sparse rounds. The driver then answers with the latest mean, once it has
    verified that all ranks have the same.
    """
    if not run_state.has_final_average:
        return
    replica.freeze()
    # A few sparse rounds would send only a part of a write, and an exact average would count the
    # absent ranks.
    if replica.detects_writes and (run_state.flush_cycles or run_state.awaits_writes):
        yield from survey(replica, run_state)
    for fragment in replica.fragments * run_state.flush_cycles:
        sent = replica.snapshot(fragment, treatment=run_state.treatment)
        if isinstance(outcome := (yield AllReduceMean(sent)), FailedResponse):
            break
        replica.correct(fragment, sent, outcome)
    for fragment in replica.fragments:
        sent = replica.snapshot(fragment)
        outcome = yield AllReduceMean(sent, exact=True)
        if isinstance(outcome, FailedResponse):
            return
        if outcome.values is None:
            run_state.diverge()
            return
        replica.adopt(fragment, outcome)


def background_final_average(replica: Replica, run_state: SharedRunState) -> Requests:
    """Runs `final_average` on the communicator, which first needs the training thread's last local step."""
    if run_state.has_final_average:
        yield WaitHandOver()
        replica.release_copies()
    yield from final_average(replica, run_state)


def header_rounds(replica: Replica, run_state: SharedRunState) -> Requests:
    """All-reduces only per-rank status in the background, so point-to-point algorithms share progress and the end."""
    while run_state.end is None:
        if isinstance((yield WaitNextRound(run_state.due_s)), StopResponse):
            return
        run_state.agree((yield AllReduceMean(replica.empty_contribution())))


class WeightedMean:
    """Accumulates the weighted mean of a few ranks' tensors as they arrive, ignoring those of weight 0."""

    def __init__(self, sent: AllReduceInput, weight: float):
        """Starts the weighted mean with this rank's values `sent`, whose weight is multiplied by `weight`."""
        self.weight = 0.0
        """The sum of the weights added so far."""
        self._sum = sent.values.clone().zero_()
        self._accumulate(sent.values, weight * sent.weight)

    def add(self, message: ReceivedMessage, scale: float = 1.0) -> None:
        """Adds the values in another rank's message, with the message's weight multiplied by `scale`."""
        assert message.values is not None
        self._accumulate(message.values, scale * message.weight)

    def mean(self) -> AllReduceResult:
        """Returns the weighted mean, without values if all weights were 0.

        Nothing may be added afterwards.
        """
        return AllReduceResult(self._sum.div_(self.weight) if self.weight else None)

    def _accumulate(self, values, weight: float) -> None:
        if weight:
            self._sum.add_(values, alpha=weight)
            self.weight += weight
