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

An unknown sum stops the run at the end of its iteration, if the program has read values for the
first time, and no other collective has accounted for them. Otherwise, if it recurs, the steps are
exact until the next verdict.

This module has no I/O.
"""

import math
from collections import Counter

import torch
from torch import Tensor

MODULUS = 2**50
"""A checksum travels as a float64, which holds such integers exactly."""

Place = tuple[int, int, int]
"""A call stack, its sums since the latest forward pass, and the number of elements."""


class UntracedSums:
    """Remembers what has left the shards of one rank, and the places that have summed since."""

    def __init__(self) -> None:
        self._checksum = 0  # of the readings
        self._calls = Counter[int]()  # by call stack
        self._cleared: dict[Place, Tensor] = {}  # a flag for each element
        self._unknown = Counter[Place]()  # the sums in a row without a verdict
        self._has_values = False  # among the readings
        self._is_accounted = False
        self._has_unknown = False  # since the latest forward pass
        self._has_other_use = False  # for the values that it has read in earlier iterations

    @property
    def is_suspect(self) -> bool:
        """Whether values have left the shards, and an unknown sum is all that has followed."""
        has_use = self._is_accounted or self._has_other_use
        return self._has_values and self._has_unknown and not has_use

    @property
    def has_doubt(self) -> bool:
        """Whether some place keeps summing, and has to be judged in an exact step."""
        return any(count > 1 for count in self._unknown.values())

    def begin_forward(self) -> None:
        """Forgets the readings. What a program sums after a forward pass mostly comes from that."""
        self._has_other_use |= self._has_values and not self._is_accounted
        self._has_values = self._is_accounted = self._has_unknown = False
        self._checksum = 0
        self._calls.clear()

    def add_reading(self, value: float) -> None:
        """Notes a number that has left the shards, or the sum of several."""
        self._has_values = True
        self._checksum += hash(value) % MODULUS or 1

    def add_unknown_reading(self, rank: int) -> None:
        """Notes that some code may have read the shards of this `rank`."""
        self._checksum += 1 + rank  # so that the machines' readings differ

    def account(self) -> None:
        """Notes a collective that is right for values of the shards."""
        self._is_accounted = True

    def find_place(self, stack: int, tensor: Tensor) -> Place:
        """Counts a sum, and returns its place. One line may sum several metrics in turn."""
        self._calls[stack] += 1
        return stack, self._calls[stack], tensor.numel()

    def select(self, place: Place, tensor: Tensor, is_exact: bool) -> list[float] | None:
        """Returns what to compare with another machine for the sum of a `tensor`, if anything.

        That is the checksum of the readings, followed by the values, with NaN for those that say
        nothing. It synchronizes a GPU only if something has been read.
        """
        if not self._checksum and place in self._cleared and place not in self._unknown:
            return None  # as for most sums, which then launch no further kernel
        values = tensor.detach().flatten()
        is_fraction = values % 1 > 0
        cleared = self._cleared.get(place, torch.zeros_like(is_fraction)).to(values.device)
        self._cleared[place] = cleared if self._checksum else cleared | is_fraction
        suspects = []
        if self._checksum:
            suspects = values.double().where(is_fraction & ~cleared, math.nan).tolist()
        if all(map(math.isnan, suspects)):
            del self._unknown[place]
            return None
        # In an exact step, the shards are equal even if the machines read different ones.
        return [0.0 if is_exact else float(self._checksum % MODULUS), *suspects]

    def judge(self, place: Place, own: list[float], other: list[float] | None) -> bool:
        """Returns whether the sum counts each machine, given both machines' result of `select`."""
        cleared = self._cleared[place]
        values = torch.tensor(own[1:], dtype=torch.float64, device=cleared.device)
        undecided = torch.zeros_like(cleared)  # as when only this machine has read anything
        if other is not None and len(other) == len(own):
            is_equal = values == values.new_tensor(other[1:])
            if own[0] != other[0]:
                undecided = values.isfinite() & ~is_equal
            elif is_equal.any():
                return True
        self._cleared[place] = cleared | (values.isfinite() & ~undecided)
        if undecided.any():
            self._unknown[place] += 1
            self._has_unknown = True
        else:
            del self._unknown[place]
        return False
