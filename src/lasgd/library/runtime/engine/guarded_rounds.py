"""Keeps the main program of `lasgd run` from applying a mean that a helper has spoiled.

An implausible mean (core/update_rule/update_limits.py) is discarded before it becomes a correction,
and ends the generation.
"""

from __future__ import annotations

import math

import torch

from lasgd.library.common.errors import PeerError
from lasgd.library.core.collectives.algorithm_requests import (
    AllReduceMean,
    AllReduceResult,
    FailedResponse,
    RoundPurpose,
)
from lasgd.library.core.replica.write_detector import sampling_stride
from lasgd.library.core.status.status_header import RankMetricField
from lasgd.library.core.update_rule.update_limits import PeakLimit, SustainedLimit
from lasgd.library.runtime.engine.averager import Averager
from lasgd.library.runtime.engine.rank_context import RankContext
from lasgd.library.runtime.engine.rounds import RoundExecutor
from lasgd.library.runtime.membership.manager import MembershipManager

SAMPLED_ELEMENTS = 2**14
"""The sustained size of a fragment's updates is estimated from this many of its parameters."""


class BadUpdateError(PeerError):
    """A helper has sent values that would damage the main program's model."""


class GuardedRounds(RoundExecutor):
    """Rounds in which rank 0 checks every mean, and the others say how large their updates are."""

    def __init__(self, context: RankContext, averager: Averager, membership: MembershipManager):
        super().__init__(context, averager, membership)
        self._peaks = PeakLimit(), PeakLimit()  # of the parameters, and of the buffers
        self._sustained = SustainedLimit(has_momentum=bool(context.algorithm.outer_momentum))
        self._steps = 0  # of the main program, at the previous round

    def wait_mean(self, request: AllReduceMean) -> AllReduceResult | FailedResponse:
        """Runs one round. On rank 0, it fails with BadUpdateError if the mean is implausible."""
        sent = request.sent
        if sent.purpose is not RoundPurpose.ORDINARY or not sent.weight or not sent.values.numel():
            return super().wait_mean(request)
        context = self._context
        replica = context.replica
        assert replica.latest_mean is not None
        fragment = next(each for each in replica.fragments if each.begin == sent.begin)
        views = replica.store.states[fragment.index].views
        sizes = [views.parameter_end, sent.buffers]

        with replica.fences.side_stream():
            # The round overwrites the latest mean, of which only the parameters are saved.
            buffers = replica.latest_mean.of(fragment)[views.parameter_end :].clone()
            previous = replica.latest_mean.previous(views), buffers
            own = list(map(_distance, sent.values.split(sizes), previous))
            self._update_size = sum(own)
            own_sample = _sample_update(sent.values, previous[0])

            outcome = super().wait_mean(request)
            if context.group.rank or isinstance(outcome, FailedResponse) or outcome.values is None:
                return outcome
            updates = map(_distance, outcome.values.split(sizes), previous)
            ratio = max(map(PeakLimit.excessive_ratio, self._peaks, own, updates, previous))
            steps, self._steps = self._steps, replica.counters.local_steps
            ratio = ratio or self._sustained.excessive_ratio(
                (fragment.begin, fragment.end),
                own_sample,
                _sample_update(outcome.values, previous[0]),
                has_stepped=self._steps > steps,
            )
        if not ratio:
            return outcome
        error = self._rejection(ratio)
        context.lifecycle.fail(error, "averaging")
        return FailedResponse(error)

    def _rejection(self, ratio: float) -> BadUpdateError:
        """Returns the error for a spoiled mean, which blames the helper with the largest update."""
        size = "infinite or undefined"
        if math.isfinite(ratio):
            size = f"{ratio:.3g} times as large as the main program's"
        error = BadUpdateError(f"it has made the update of the weights {size}, which was discarded")
        members, _, table = self._context.peer_stats.headers
        sizes = table[:, RankMetricField.UPDATE_SIZE]
        largest = members[int(sizes.argmax())]  # NaN counts as the largest
        if largest:  # otherwise no helper admits to it
            error.culprits = (largest,)
        return error


def _sample_update(values: torch.Tensor, previous: torch.Tensor) -> torch.Tensor:
    """Returns some elements of the change of a fragment's `previous` parameters, on the CPU."""
    stride = sampling_stride(max(1, len(previous)), SAMPLED_ELEMENTS)
    return (values[: len(previous) : stride] - previous[::stride]).cpu().double()


def _distance(values: torch.Tensor, previous: torch.Tensor) -> float:
    return float(torch.dist(values, previous)) if values.numel() else 0.0
