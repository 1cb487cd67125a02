"""The latest mean of every parameter, from which the mean's momentum, its boost and a rank's drift are measured.

When the mean m of a fragment arrives, m' is the mean before it. As long as m' is not known, in the first cycle, there
is none of the three.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from lasgd.core.boost import Boost
from lasgd.core.fragment_views import FragmentViews
from lasgd.core.layout import Fragment

SCRATCH = 1 << 16
"""Number of elements for which a fragment's drift is computed at a time."""


class LatestMean:
    """A vector (D,) of means, in which buffers' elements have no meaning.

    It belongs to the communicator; other threads only copy it, for checkpoints, under the replica's lock. Such a copy
    may hold a part of a boost that the residual lacks. A run that resumes from it has less momentum for once.
    """

    def __init__(self, values: Tensor):
        """Takes over `values` (D,) as memory; their content does not matter."""
        self._values = values
        self._known: set[int] = set()
        """Fragments of whose parameters `_values` holds the mean."""
        self._fragments: Sequence[Fragment] = ()
        self._boost: Boost | None = None
        self._before: Tensor | None = None
        """m' of the fragment whose round is under way; only if `share` was called."""

    def cut(self, fragments: Sequence[Fragment], largest: int) -> None:
        """Prepares for a vector that is cut anew, into `fragments` of at most `largest` elements."""
        is_whole = self._is_whole()
        self._fragments, self._boost = fragments, None
        self._known = set(range(len(fragments))) if is_whole else set()
        self._before = None if self._before is None else self._values.new_empty(largest)
        self._scratch = self._values.new_empty(min(largest, SCRATCH))

    def share(self, values: Tensor, largest: int) -> None:
        """Uses `values` (D,), into which the averager writes every mean between `note` and `add_momentum`."""
        assert values.device == self._values.device
        self._values = values
        self._before = self._values.new_empty(largest)

    def note(self, window: FragmentViews) -> None:
        """Called when a round begins: copies m' of its fragment if the averager will overwrite it."""
        if self._before is not None:
            self._before[: window.parameter_end].copy_(self._of(window))

    def boosted(
        self, window: FragmentViews, mean: Tensor, shared: dict[str, Any] | None, *, strength: float, momentum: float
    ) -> Tensor:
        """m' <- m' + b, and returns m + b, in `mean` itself unless that is `shared` (see Mean). Needs no lock.

        A `strength` of 0 forgets all earlier rounds, so that ranks that have missed some get the same b afterwards.
        """
        before = self.before(window) if strength else None
        if before is None:
            self._boost = None
            return mean
        if shared and "boost" in shared:
            self._boost, mean, boosted_before = shared["boost"]
            before.copy_(boosted_before)
            return mean
        self._boost = self._boost or Boost(self._fragments, mean.device)
        mean = mean if shared is None else mean.clone()
        self._boost.add(window.fragment, mean, before, strength=strength, momentum=momentum)
        if shared is not None:
            shared["boost"] = self._boost, mean, before.clone()
        return mean

    def add_momentum(self, window: FragmentViews, mean: Tensor, momentum: float) -> None:
        """r <- r + momentum (m - m') ; m' <- m, for the parameters of one fragment."""
        latest = self._of(window)
        before = latest if self._before is None else self._before[: window.parameter_end]
        if momentum and window.fragment.index in self._known:
            window.residual_parameters.add_(mean, alpha=momentum).sub_(before, alpha=momentum)
        if self._before is None:
            latest.copy_(mean)
        self._known.add(window.fragment.index)

    def before(self, window: FragmentViews) -> Tensor | None:
        """Returns m' of the parameters of one fragment, between `note` and `add_momentum`; None if it is not known."""
        if window.fragment.index not in self._known:
            return None
        return self._of(window) if self._before is None else self._before[: window.parameter_end]

    def drift(self, window: FragmentViews) -> float:
        """Returns |s - m'| for the snapshot s in the window; NaN where m' is not known."""
        if window.fragment.index not in self._known:
            return math.nan
        latest, length = self._of(window), self._scratch.numel()
        squares = 0.0
        for at in range(0, window.parameter_end, length):
            end = min(at + length, window.parameter_end)
            part = torch.sub(window.sent[at:end], latest[at:end], out=self._scratch[: end - at])
            squares = squares + torch.dot(part, part)
        return math.sqrt(squares)

    def copy(self) -> Tensor:
        """Returns a copy (D,) on the CPU, all NaN until every fragment has a mean."""
        return self._values.to("cpu", copy=True) if self._is_whole() else torch.full(self._values.shape, math.nan)

    def load(self, latest: Tensor) -> None:
        """Copies a vector that `copy` returned. Before the first round only."""
        self._values.copy_(latest)
        # Buffers' elements have no meaning, so a vector may be known although some of them are NaN.
        self._known = set() if bool(latest.isnan().all()) else set(range(len(self._fragments)))

    def _is_whole(self) -> bool:
        return 0 < len(self._known) == len(self._fragments)

    def _of(self, window: FragmentViews) -> Tensor:
        begin = window.fragment.begin
        return self._values[begin : begin + window.parameter_end]
