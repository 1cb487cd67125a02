"""The latest mean of every parameter, from which updates of the mean and drift are measured.

m is the mean of a fragment that has just arrived, and m' the previous one. Outer momentum
and divergence detection are inactive while m' is unknown.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence

import torch
from torch import Tensor

from lasgd.core.collectives.codec_implementations import tile_size
from lasgd.core.tensors.flat_layout import ModelFragment
from lasgd.core.tensors.fragment_views import FragmentViews

MAX_EXACT_DRIFT_ELEMENTS = 2**18
DRIFT_SAMPLE_LENGTH = 32
DRIFT_SAMPLE_STRIDE = 1021
"""The drift of a fragment above MAX_EXACT_DRIFT_ELEMENTS is measured on short ranges of elements.
The stride between the ranges is prime, so that they cover all columns of a matrix."""


class LatestMean:
    """A flat vector that holds the most recent all-rank mean of each parameter and buffer.

    The communicator owns it; other threads only copy it, for evaluation. A copy
    during a round mixes two consecutive means, as any mean that is assembled from fragments does.
    """

    def __init__(self, values: Tensor):
        """Takes ownership of the flat tensor `values` as storage.

        It holds the initial weights until means arrive.
        """
        self._values = values
        self._known: set[int] = set()
        """The indices of the fragments that have been averaged at least once."""
        self._fragments: Sequence[ModelFragment] = ()
        self._previous: Tensor | None = None
        """The previous mean of the fragment being averaged. Needed only if the averager overwrites
        `_values`."""

    @property
    def values(self) -> Tensor:
        """The flat vector of the latest mean.

        Until `is_complete` is True, some fragments hold the initial weights.
        """
        return self._values

    def set_fragments(self, fragments: Sequence[ModelFragment], largest: int) -> None:
        """Resizes the scratch buffers for new `fragments` of at most `largest` elements."""
        self._fragments = fragments
        if self._previous is not None:
            self._previous = self._values.new_empty(largest)

    def relocate(self, values: Tensor) -> None:
        """Replaces the storage by `values`, for a new layout without a previous mean."""
        self._values = values
        self._known = set()

    def share(self, largest: int) -> Tensor:
        """Returns the storage, for an averager that writes each new mean into it.

        `largest` is the number of elements in the largest fragment.
        """
        if self._previous is None:
            self._previous = self._values.new_empty(largest)
        return self._values

    def save_previous(self, views: FragmentViews) -> None:
        """Saves a fragment's previous mean before a round, if the averager will overwrite it."""
        if self._previous is not None:
            self._previous[: views.parameter_end].copy_(self._slice(views))

    def add_momentum(
        self, views: FragmentViews, mean: Tensor, momenta: Sequence[tuple[int, float]]
    ) -> None:
        """Adds `momentum * (mean - previous mean)` to a fragment's residual and stores `mean`.

        Overwrites `views.sent`.
        """
        if self.is_known(views):
            previous = self.previous(views)
            for run, beta in _momentum_runs(momenta):
                vectors = (mean[run], previous[run], views.residual_parameters[run])
                # On a CPU, the update of a chunk stays in the cache, which saves two passes.
                length = tile_size(mean) if mean.is_cpu else len(mean)
                chunks = [vector.split(length) for vector in vectors]
                for new, old, residual in zip(*chunks, strict=True):
                    update = torch.sub(new, old, out=views.sent[: len(new)])
                    residual.add_(update, alpha=beta)
        # An averager that shares the storage has stored the mean itself.
        if self._previous is None:
            self._values[views.fragment.begin : views.fragment.end].copy_(mean)
        self._known.add(views.fragment.index)

    def of(self, fragment: ModelFragment) -> Tensor:
        """Returns a view of a fragment's latest mean, including its buffers."""
        return self._values[fragment.begin : fragment.end]

    def without_gain(
        self, views: FragmentViews, mean: Tensor, momenta: Sequence[tuple[int, float]]
    ) -> Tensor:
        """Returns a copy of `mean` as if a sparse round had not amplified its update."""
        mean = mean.clone()
        if self.is_known(views):
            previous = self.previous(views)
            for run, beta in _momentum_runs(momenta):
                mean[run].lerp_(previous[run], beta)
        return mean

    def is_known(self, views: FragmentViews) -> bool:
        """Returns whether a fragment has been averaged before, and thus has a previous mean."""
        return views.fragment.index in self._known

    def previous(self, views: FragmentViews) -> Tensor:
        """Returns a view of the previous mean of the parameters in the current round."""
        if self._previous is None:
            return self._slice(views)
        return self._previous[: views.parameter_end]

    def drift(self, views: FragmentViews, is_exact: bool = False) -> float:
        """Returns the L2 distance of a fragment's snapshot from its previous mean, or NaN.

        For a large fragment, the distance is estimated from a sample unless `is_exact` is True.
        """
        if not self.is_known(views):
            return math.nan
        sent = views.sent_parameters
        latest = self._slice(views)
        scale = 1.0
        if len(sent) > MAX_EXACT_DRIFT_ELEMENTS and not is_exact:
            sent = sent.unfold(0, DRIFT_SAMPLE_LENGTH, DRIFT_SAMPLE_STRIDE)
            latest = latest.unfold(0, DRIFT_SAMPLE_LENGTH, DRIFT_SAMPLE_STRIDE)
            scale = views.parameter_end / sent.numel()
        difference = torch.sub(sent, latest).flatten()
        return math.sqrt(scale * float(torch.dot(difference, difference)))

    def norm(self, views: FragmentViews) -> float:
        """Returns the L2 norm of a fragment's previous mean."""
        return float(self._slice(views).norm())

    @property
    def is_complete(self) -> bool:
        """Whether every fragment has a mean."""
        return len(self._known) == len(self._fragments)

    def _slice(self, views: FragmentViews) -> Tensor:
        begin = views.fragment.begin
        return self._values[begin : begin + views.parameter_end]


def _momentum_runs(momenta: Sequence[tuple[int, float]]) -> Iterator[tuple[slice, float]]:
    """Yields the slice and the outer momentum of each range in `AllReduceInput.momenta`."""
    begin = 0
    for end, beta in momenta:
        yield slice(begin, end), beta
        begin = end
