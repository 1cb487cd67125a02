"""What the baselines share: local steps, rounds of only the status, and weighted means."""

from __future__ import annotations

from torch import Tensor

from lasgd.averaging.agreement.run_state import RunState
from lasgd.averaging.interface.requests import (
    AllReduceInput,
    AllReduceMean,
    AllReduceResult,
    ComputeGradient,
    ReceivedMessage,
    Requests,
    StepOptimizer,
    StopResponse,
    WaitNextRound,
)
from lasgd.averaging.model.replica import Replica


def local_steps(count: int) -> Requests:
    """Takes `count` optimizer steps without communication."""
    for _ in range(count):
        yield ComputeGradient()
        yield StepOptimizer()


def header_rounds(replica: Replica, run_state: RunState) -> Requests:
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
