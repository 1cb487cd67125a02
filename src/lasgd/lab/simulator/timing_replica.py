"""A replica without values, for simulations that compute times and no gradients.

It offers the algorithms the same methods as `Replica`. It knows the length of the vector and its cut into fragments,
which corrections have arrived, and how stale each of them is when it is merged.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Any, NamedTuple

from lasgd.core.counters import RankCounters
from lasgd.core.health import Health
from lasgd.core.requests import Contribution, Failure, Mean


class TensorSize(NamedTuple):
    """Stands for a tensor of which only the size matters. The operations that algorithms use leave it as it is."""

    elements: int
    nbytes: int

    def numel(self) -> int:
        """The number of elements."""
        return self.elements

    def clone(self, *factors: float) -> TensorSize:
        """Returns the same size. Stands for operations on a single tensor."""
        return self

    def copy_(self, other: TensorSize, weight: float = 1.0, *, alpha: float = 1.0) -> TensorSize:
        """Returns the same size. Stands for operations with another tensor; raises ValueError if its size differs."""
        if other != self:
            raise ValueError(f"a vector of {self.elements} elements meets one of {other.elements}")
        return self

    zero_ = mul_ = div_ = clone
    add_ = sub_ = lerp_ = copy_


@dataclass(frozen=True, eq=False)
class SizedFragment:
    """A fragment of a vector that has a length and no values."""

    index: int
    begin: int
    end: int
    sent: Contribution
    gradient: Contribution


class TimingReplica:
    """One rank's replica in a run without gradients. Ranks with the same cut share its fragments."""

    def __init__(self, vector: VectorSize, counters: RankCounters, fragments: int = 1):
        self.counters = counters
        self._vector = vector
        self._is_frozen = False
        self._sent_step = 0
        self._arrived: list[int] = []
        self._awaited = 0  # fragments whose mean this rank takes before it counts
        self._sickness = Health.HEALTHY
        self._cut(fragments)
        self._turn = -1

    @property
    def is_recovering(self) -> bool:
        """This rank has missed rounds, and takes the others' mean for one cycle of fragments."""
        return self._awaited > 0

    @property
    def health(self) -> Health:
        """Why this rank is sitting out; HEALTHY if it is not."""
        return self._sickness if self._awaited else Health.HEALTHY

    @property
    def cycle_position(self) -> tuple[int, int]:
        """The number of fragments that was asked for, and the fragment of the latest round."""
        return self._asked_fragments, self._turn

    def resume_from(self, turn: tuple[int, int]) -> None:
        """Takes the fragments' next turn to be what it is on the other members."""
        fragments, self._turn = turn
        if fragments != self._asked_fragments:
            self._recut(fragments)

    def rejoin(self, turn: tuple[int, int], health: Health) -> None:
        """Goes on from another member's `turn`, and sits out a cycle first."""
        self.resume_from(turn)
        self._sickness, self._awaited = health, len(self.fragments)

    def next_fragment(self, fragments: int) -> SizedFragment:
        """The fragment whose turn it is. A new number of `fragments` takes effect after the last one's turn."""
        self._turn += 1
        if self._turn == len(self.fragments):
            self._turn = 0
        if self._turn == 0 and fragments != self._asked_fragments:
            self._recut(fragments)
        return self.fragments[self._turn]

    def snapshot(self, fragment: SizedFragment) -> Contribution:
        """Notes the local step at which the snapshot is taken."""
        self._sent_step = self.counters.local_steps
        return fragment.sent

    def correct(
        self,
        fragment: SizedFragment,
        sent: Contribution,
        outcome: Mean | Failure,
        momentum: float = 0.0,
        boost: float = 0.0,
    ) -> None:
        """Notes that a correction of `fragment` has arrived, unless the round failed."""
        if isinstance(outcome, Failure):
            return
        self._awaited = max(0, self._awaited - 1)
        if fragment.index not in self._arrived:
            self._snapshot_step[fragment.index] = self._sent_step
            self._arrived.append(fragment.index)

    def empty_contribution(self) -> Contribution:
        """A contribution without values, which tells the others only that this rank takes part."""
        return _PRESENCE

    def gradient(self) -> Contribution:
        """A contribution of the size of the gradient."""
        return self.fragments[0].gradient

    def set_gradient(self, outcome: Mean | Failure) -> None:
        """Does nothing, since there is no gradient."""

    def freeze(self) -> None:
        """Ends merging, as the agreed end needs it."""
        self._is_frozen = True

    def adopt(self, fragment: SizedFragment, outcome: Mean | Failure) -> None:
        """Does nothing, since there are no values."""

    def apply_final_average(self) -> None:
        """Drops the corrections that have not been merged: the exact average replaces them."""
        self._arrived.clear()

    def merge(self) -> None:
        """Counts the staleness of each correction that has arrived since the last call."""
        arrived = self._arrived
        if not arrived or self._is_frozen or self._awaited:
            return
        steps, snapshot_step, staleness = self.counters.local_steps, self._snapshot_step, self.counters.staleness
        for index in sorted(arrived):  # the order in which `Replica` shows them
            staleness.add(steps - snapshot_step[index])
        arrived.clear()

    def _cut(self, fragments: int) -> None:
        self._asked_fragments = fragments
        self.fragments = self._vector.cut(fragments)
        self._snapshot_step = [0] * len(self.fragments)

    def _recut(self, fragments: int) -> None:
        before = list(zip(self.fragments, self._snapshot_step, strict=True))
        unseen = [(old, step) for old, step in before if old.index in self._arrived]
        self._cut(fragments)
        self._arrived = []
        for fragment in self.fragments:
            steps = [step for old, step in unseen if old.begin < fragment.end and fragment.begin < old.end]
            if steps:
                self._snapshot_step[fragment.index] = min(steps)
                self._arrived.append(fragment.index)


_NOTHING: Any = TensorSize(0, 0)
_PRESENCE = Contribution(_NOTHING, weight=1.0)


class VectorSize:
    """The length of the vector that is averaged, and its cuts into fragments, which all ranks share."""

    def __init__(self, elements: int, element_bytes: int = 4):
        """Raises ValueError for an empty vector."""
        if elements < 1 or element_bytes < 1:
            raise ValueError(f"elements is {elements}, element_bytes {element_bytes}; expected at least 1")
        self.elements, self.element_bytes = elements, element_bytes
        self._cuts: dict[int, tuple[SizedFragment, ...]] = {}

    @property
    def nbytes(self) -> int:
        """The bytes of the whole vector."""
        return self.elements * self.element_bytes

    def cut(self, fragments: int) -> tuple[SizedFragment, ...]:
        """Cuts the vector into `fragments` parts of about equal length, or fewer where there are fewer elements."""
        if fragments not in self._cuts:
            parts = min(fragments, self.elements)
            ends = [round(k * self.elements / parts) for k in range(parts + 1)]
            self._cuts[fragments] = tuple(
                self._fragment(k, begin, end) for k, (begin, end) in enumerate(pairwise(ends))
            )
        return self._cuts[fragments]

    def _fragment(self, index: int, begin: int, end: int) -> SizedFragment:
        values: Any = TensorSize(end - begin, (end - begin) * self.element_bytes)
        sent = Contribution(values, weight=1.0, begin=begin)
        return SizedFragment(index, begin, end, sent=sent, gradient=replace(sent, is_gradient=True))
