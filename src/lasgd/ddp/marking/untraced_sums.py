"""Judges sums over all ranks that may hold what a program has read from its shards without a mark.

`float(tensor)`, arrays and raw memory lose the mark. But what comes from them is equal on two
machines exactly if they have read equal values. So if a mark was lost since the latest forward
pass, each fraction that the program sums is compared with another machine's:

    the readings    the fraction    verdict
    equal           differs         it comes from elsewhere, as a loss does
    differ          is equal        it comes from elsewhere, as a learning rate does
    equal           is equal        stop
    differ          differs         stop, since it may come from the shards

A line that has once summed a fraction from elsewhere is not asked again. Compiled functions such as
`math.fsum` drop a mark unnoticed, so a value that equals a total of readings is a reason to stop as
well, unless it has ever differed from them. No value is changed here. This module has no I/O.
"""

from __future__ import annotations

import math
import zlib
from collections import Counter, deque
from collections.abc import Iterable
from typing import Any, NamedTuple

import numpy as np
from torch import Tensor

from lasgd.ddp.marking.shard_numbers import own_value

TOLERANCE = 1e-6
"""The relative error of a short sum in float32."""
RECENT_NUMBERS = 8
MAX_COUNTS = 2**14

Site = tuple[int, int, int]
"""A call stack, its sums since the latest forward pass, and the number of elements."""


class Readings(NamedTuple):
    """Totals of what has left the shards of a rank."""

    number: float = 0
    total: float = 0.0
    squares: float = 0.0

    def plus(self, other: Readings) -> Readings:
        """Returns both together."""
        return Readings(*(own + added for own, added in zip(self, other, strict=True)))


class UntracedSums:
    """Remembers what has left the shards of one rank, and the sites that have summed since."""

    def __init__(self) -> None:
        self._all = Readings()
        self._since_sum: dict[Site, Readings] = {}  # a program may accumulate what it reads
        self._cleared: dict[Site, np.ndarray] = {}  # a flag for each element
        self._unrelated: dict[tuple[Site, str], np.ndarray] = {}  # for fractions and for counts
        self._calls = Counter[int]()  # by call stack, since the latest forward pass
        self.begin_forward()

    def begin_forward(self) -> None:
        """Begins an iteration."""
        self._calls.clear()
        self._recent = Readings()
        self._checksum = 0
        self._sizes: list[int] = []
        self._counts: set[int] = set()
        self._unused: dict[int, tuple[Any, bool]] = {}  # the marked counts, by id
        self._constructed: set[float] = set()
        self.lost = deque[float](maxlen=MAX_COUNTS)
        self._numbers = deque[float](maxlen=RECENT_NUMBERS)
        self.has_lost_mark = False
        """Whether a mark was lost since then, and no collective has accounted for that."""

    def add_reading(self, total: float, squares: float, difference: float) -> None:
        """Notes values that have left the shards. Equal copies of those have no `difference`."""
        finite = (each if math.isfinite(each) else 0.0 for each in (total, squares))
        reading = Readings(1, *finite)
        if difference:
            self._checksum = zlib.crc32(repr(difference).encode(), self._checksum)
        self._all = self._all.plus(reading)
        self._recent = self._recent.plus(reading)
        self._since_sum = {site: each.plus(reading) for site, each in self._since_sum.items()}

    def add_marked(self, number: Any, is_result: bool) -> None:
        """Notes a marked number that the program has read, or that `is_result` of arithmetic."""
        if isinstance(number, float):
            self._numbers.append(own_value(number))
            return
        self._counts.add(own_value(number))
        if len(self._unused) < MAX_COUNTS:
            self._unused[id(number)] = number, is_result

    def add_used(self, number: Any) -> None:
        """Notes that a number has passed its mark on."""
        self._unused.pop(id(number), None)

    def add_lost(self, number: float) -> None:
        """Notes a number that has lost its mark."""
        self.lost.append(number)

    def add_constructed(self, numbers: Iterable[float]) -> None:
        """Notes numbers without a mark of which the program has made a tensor."""
        if len(self._constructed) < MAX_COUNTS:
            self._constructed.update(numbers)

    def add_shape(self, elements: int) -> None:
        """Notes the size of a shard whose shape the program has read."""
        self._sizes.append(elements)

    def find_site(self, stack: int, tensor: Tensor) -> Site:
        """Counts a sum, and returns its site. One line may sum several metrics in turn."""
        self._calls[stack] += 1
        return stack, self._calls[stack], tensor.numel()

    def select(self, site: Site, tensor: Tensor) -> tuple[bool, list[float]]:
        """Returns whether a sum must stop, and what to compare with another machine, if anything.

        That is the checksum of the readings, followed by the values, with NaN for those that say
        nothing. It synchronizes a GPU at a site's first sum, and after a reading.
        """
        readings = self._since_sum.get(site, self._all)
        self._since_sum[site] = Readings()
        counts = self._find_counts()
        if site in self._cleared and not (readings.number or counts or self.has_lost_mark):
            return False, []
        values = np.array(tensor.detach().flatten().tolist(), dtype=np.float64)
        is_fraction = np.nan_to_num(values) % 1 > 0
        cleared = self._cleared.setdefault(site, np.zeros_like(is_fraction))
        if not (readings.number or self.has_lost_mark):
            cleared |= is_fraction

        totals = [each for own in (readings, self._recent) for each in (own.total, own.squares)]
        is_close = np.isclose(values[:, None], [*totals, *self._numbers], rtol=TOLERANCE, atol=0)
        is_total = self._has_always_matched((site, "fraction"), is_fraction, is_close.any(1))
        is_size = self._has_always_matched((site, "count"), values != 0, np.isin(values, counts))
        suspects = np.where(is_fraction & ~cleared, values, math.nan)
        if not self.has_lost_mark or np.isnan(suspects).all():
            return is_total or is_size, []
        return is_total or is_size, [self._checksum, *suspects]

    def _has_always_matched(
        self, key: tuple[Site, str], is_candidate: np.ndarray, is_match: np.ndarray
    ) -> bool:
        """Returns whether an element has been equal to a total in each of its sums so far.

        One that comes from the shards always is. Any other will be by chance, in a long run.
        """
        unrelated = self._unrelated.setdefault(key, np.zeros_like(is_match))
        unrelated |= is_candidate & ~is_match
        return bool((is_candidate & ~unrelated).any())

    def _find_counts(self) -> list[float]:
        """Returns the totals that the program may have formed without a mark.

        Counts are often equal by chance, so one whose mark has been passed on explains itself.
        """
        unused = self._unused.values()
        counts = [sum(self.lost), *list(self.lost)[-1:]]
        for terms in self._sizes, [own_value(each) for each, _ in unused]:
            if len(terms) > 1 and sum(terms) not in self._counts:
                counts.append(sum(terms))
        # A constructor such as `torch.LongTensor` may have taken one of these unnoticed.
        counts += {own_value(each) for each, is_result in unused if is_result} - self._constructed
        return [each for each in counts if each]

    def judge(self, site: Site, own: list[float], other: list[float] | None) -> bool:
        """Returns whether a sum must stop, given both machines' values of `select`."""
        values = np.array(own[1:])
        if other is not None and len(other) == len(own):  # or only this machine reads its shards
            is_equal = values == np.array(other[1:])
            if (np.isfinite(values) & (is_equal == (own[0] == other[0]))).any():
                return True
        self._cleared[site] |= np.isfinite(values)
        return False
