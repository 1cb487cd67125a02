"""Judges sums over all ranks that may hold what a program has computed from its shards elsewhere.

Python numbers, arrays and raw memory carry no mark. But what comes from them is equal on two
machines exactly if they have read equal values from their shards. So a fraction that a place of
the program sums is judged by what has been read since the latest forward pass:

    the readings    the fraction    verdict
    none            any             cleared
    equal           differs         cleared, as a loss is
    differ          is equal        cleared, as a learning rate is
    equal           is equal        it comes from the shards
    differ          differs         unknown

A program may also accumulate what it reads. So the values of earlier iterations count too, back to
the place's previous sum, unless a collective that is right for them has accounted for them.

An unknown sum stops the run at the end of its iteration, if that has the program's first values
that are not accounted for. Otherwise, if it recurs, the steps are exact until the next verdict.

This module has no I/O.
"""

from __future__ import annotations

import math
from collections import Counter
from typing import NamedTuple

import torch
from torch import Tensor

MODULUS = 2**50
"""A checksum travels as a float64, which holds such integers exactly."""

Place = tuple[int, int, int]
"""A call stack, its sums since the latest forward pass, and the number of elements."""


class Readings(NamedTuple):
    """What has left the shards of a rank."""

    number: int = 0
    checksum: int = 0
    """It leaves out exact steps, whose shards are equal even if machines read different ones."""

    def plus(self, other: Readings) -> Readings:
        """Returns both together."""
        return Readings(self.number + other.number, (self.checksum + other.checksum) % MODULUS)

    def since(self, other: Readings) -> Readings:
        """Returns what has been added to the `other`."""
        return self.plus(Readings(-other.number, -other.checksum))


class UntracedSums:
    """Remembers what has left the shards of one rank, and the places that have summed since."""

    def __init__(self) -> None:
        self._earlier = Readings()  # the values that no collective has accounted for
        self._latest = Readings()  # those of the last iteration that has had any
        self._earlier_at: dict[Place, Readings] = {}  # at the previous sum
        self._cleared: dict[Place, Tensor] = {}  # a flag for each element
        self._unknown = Counter[Place]()  # the sums in a row without a verdict

        # Since the latest forward pass:
        self._values = Readings()
        self._possible = Readings()  # by code that cannot be observed
        self._calls = Counter[int]()  # by call stack
        self._places: list[Place] = []
        self._is_accounted = False
        self._has_unknown = False

    @property
    def is_suspect(self) -> bool:
        """Whether values have left the shards, and an unknown sum is all that has followed."""
        has_use = self._is_accounted or self._earlier.number > 0
        return self._values.number > 0 and self._has_unknown and not has_use

    @property
    def has_doubt(self) -> bool:
        """Whether some place keeps summing, and has to be judged in an exact step."""
        return any(count > 1 for count in self._unknown.values())

    def begin_forward(self) -> None:
        """Begins an iteration."""
        if self._values.number and not self._is_accounted:
            self._latest = self._values
            self._earlier = self._earlier.plus(self._values)
        # A place that has summed in this iteration has been judged by its values already.
        self._earlier_at.update(dict.fromkeys(self._places, self._earlier))
        self._places.clear()
        self._values = self._possible = Readings()
        self._calls.clear()
        self._is_accounted = self._has_unknown = False

    def add_reading(self, value: float, is_exact: bool) -> None:
        """Notes a number that has left the shards, or the sum of several."""
        self._values = self._values.plus(Readings(1, 0 if is_exact else hash(value)))

    def add_possible_reading(self, rank: int, is_exact: bool) -> None:
        """Notes that some code may have read the shards of this `rank`."""
        # The rank makes the machines' readings differ.
        self._possible = self._possible.plus(Readings(1, 0 if is_exact else 1 + rank))

    def account(self) -> None:
        """Notes a collective that is right for values of the shards."""
        self._is_accounted = True

    def find_place(self, stack: int, tensor: Tensor) -> Place:
        """Counts a sum, and returns its place. One line may sum several metrics in turn."""
        self._calls[stack] += 1
        return stack, self._calls[stack], tensor.numel()

    def select(self, place: Place, tensor: Tensor) -> list[float] | None:
        """Returns what to compare with another machine for the sum of a `tensor`, if anything.

        That is the checksums of the latest readings and of all, followed by the values, with NaN
        for those that say nothing. It synchronizes a GPU only if something has been read.
        """
        current = self._values.plus(self._possible)
        readings = current.plus(self._earlier.since(self._earlier_at.get(place, Readings())))
        self._places.append(place)
        has_read = readings.number > 0
        if not has_read and place in self._cleared and place not in self._unknown:
            return None  # as for most sums, which then launch no further kernel
        values = tensor.detach().flatten()
        is_fraction = values % 1 > 0
        cleared = self._cleared.get(place, torch.zeros_like(is_fraction)).to(values.device)
        self._cleared[place] = cleared if has_read else cleared | is_fraction
        suspects = []
        if has_read:
            suspects = values.double().where(is_fraction & ~cleared, math.nan).tolist()
        if all(map(math.isnan, suspects)):
            del self._unknown[place]
            return None
        latest = current if current.number else self._latest
        return [float(latest.checksum), float(readings.checksum), *suspects]

    def judge(self, place: Place, own: list[float], other: list[float] | None) -> bool:
        """Returns whether the sum counts each machine, given both machines' result of `select`."""
        cleared = self._cleared[place]
        values = torch.tensor(own[2:], dtype=torch.float64, device=cleared.device)
        undecided = torch.zeros_like(cleared)  # as when only this machine has read anything
        if other is not None and len(other) == len(own):
            is_equal = values == values.new_tensor(other[2:])
            # Old readings do not make a learning rate suspect, which has never differed.
            has_cause = self._values.number or self._possible.number or place in self._unknown
            if has_cause and own[0] == other[0] and is_equal.any():
                return True
            if own[:2] != other[:2]:
                undecided = values.isfinite() & ~is_equal
        self._cleared[place] = cleared | (values.isfinite() & ~undecided)
        if undecided.any():
            self._unknown[place] += 1
            self._has_unknown = True
        else:
            del self._unknown[place]
        return False
