"""The latest mean of every parameter, from which updates of the mean and drift are measured.

m is the mean of a fragment that has just arrived, and m' the previous one. Outer momentum
and divergence detection are inactive while m' is unknown.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence

import torch
from torch import Tensor

from lasgd.averaging.compression.codecs import tile_size
from lasgd.averaging.interface.requests import AllReduceResult, Momenta
from lasgd.averaging.tensors.flat_layout import ModelFragment
from lasgd.averaging.tensors.fragment_views import FragmentViews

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

    @property
    def values(self) -> Tensor:
        """The flat vector of the latest mean.

        Until `is_complete` is True, some fragments hold the initial weights.
        """
        return self._values

    def set_fragments(self, fragments: Sequence[ModelFragment]) -> None:
        """Sets the fragments that must have been averaged for `is_complete`."""
        self._fragments = fragments

    def replace_storage(self, values: Tensor) -> None:
        """Keeps the mean in `values` from now on, which the caller has filled."""
        self._values = values

    def forget(self) -> None:
        """Declares that no fragment has a previous mean."""
        self._known = set()

    def store(self, views: FragmentViews, outcome: AllReduceResult) -> None:
        """Makes the mean of a round the latest one of its fragment."""
        assert outcome.values is not None
        # After a compressed round, both are the same memory, and nothing is copied.
        self.of(views.fragment).copy_(outcome.values)
        self._known.add(views.fragment.index)

    def previous(self, views: FragmentViews, outcome: AllReduceResult) -> Tensor:
        """Returns the mean of a fragment's parameters before the round of `outcome`."""
        if outcome.add_update is None:
            return self._slice(views)
        assert outcome.values is not None
        mean = outcome.values.clone()
        self.add_update(views, outcome, mean, [(views.parameter_end, -1.0)])
        return mean[: views.parameter_end]

    def add_update(
        self, views: FragmentViews, outcome: AllReduceResult, target: Tensor, momenta: Momenta
    ) -> None:
        """Adds m - m', times the `momenta`, to `target`. It may overwrite `views.sent`."""
        mean = outcome.values
        if mean is None or not momenta or not self.is_known(views):
            return
        if outcome.add_update is not None:
            outcome.add_update(target, momenta)
            return
        # On a CPU, the update of a tile stays in the cache, which saves two passes.
        length = tile_size(mean) if mean.is_cpu else len(mean)
        for run, beta in _momentum_runs(momenta):
            tiles = [vector[run].split(length) for vector in (mean, self._slice(views), target)]
            for new, old, tile in zip(*tiles, strict=True):
                tile.add_(torch.sub(new, old, out=views.sent[: len(new)]), alpha=beta)

    def of(self, fragment: ModelFragment) -> Tensor:
        """Returns a view of a fragment's latest mean, including its buffers."""
        return self._values[fragment.begin : fragment.end]

    def is_known(self, views: FragmentViews) -> bool:
        """Returns whether a fragment has been averaged before, and thus has a previous mean."""
        return views.fragment.index in self._known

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


def _momentum_runs(momenta: Momenta) -> Iterator[tuple[slice, float]]:
    """Yields the slice and the outer momentum of each range in `AllReduceInput.momenta`."""
    begin = 0
    for end, beta in momenta:
        yield slice(begin, end), beta
        begin = end
