"""Judges sums over all ranks that may hold what a program has computed from its shards elsewhere.

Python numbers, arrays and raw memory carry no mark. But if all machines have read the same values
from their shards, whatever comes from those is equal on all machines, and a loss is not. So each
place of the program that sums fractions is judged by what has been read since its last sum:

    nothing, or only on this machine    the place is cleared
    the same on all machines            it is cleared, unless a fraction is equal on them too
    other values on each machine        it is in doubt, and steps are exact until it is judged again

This module has no I/O.
"""

import math
from dataclasses import dataclass

import torch
from torch import Tensor

MODULUS = 2**50
"""A checksum travels as a float64, which holds such integers exactly."""


@dataclass
class _Place:
    checksum: int  # of all that had been read at the latest sum
    cleared: Tensor  # whether each element is known to hold a fraction of the program's data
    was_exact: bool  # at the latest sum


class UntracedSums:
    """Remembers what has left the shards of one rank, and the places that have summed since."""

    def __init__(self) -> None:
        self._checksum = 0
        self._before_iteration = 0  # the checksum when the iteration began
        self._places: dict[int, _Place] = {}
        # Each place in doubt, with the iteration whose readings it may have summed.
        self._doubts: dict[int, int] = {}
        self._iteration = 0
        self._explained: set[int] = set()  # iterations in which a sum has been recognized

    @property
    def has_doubt(self) -> bool:
        """Whether some place has to be judged again in exact steps."""
        return bool(self._doubts)

    @property
    def has_unexplained_doubt(self) -> bool:
        """Whether a place is in doubt, and no other sum shows why the shards were read."""
        return not self._explained.issuperset(self._doubts.values())

    def begin_iteration(self) -> None:
        """Notes a forward pass, which explains a new sum better than earlier readings do."""
        self._before_iteration = self._checksum
        self._iteration += 1
        self._explained.intersection_update(self._doubts.values())

    def add_reading(self, value: float) -> None:
        """Notes a number that has left the shards, or the sum of several."""
        self._checksum += hash(value) % MODULUS or 1

    def explain_readings(self) -> None:
        """Notes that a sum of this iteration's readings has been recognized, and is right."""
        self._explained.add(self._iteration)

    def select(self, key: int, tensor: Tensor, is_exact: bool) -> list[float] | None:
        """Returns what to compare with another machine for the sum at the place `key`, if anything.

        That is the checksum of the readings, followed by the values, with NaN for those that say
        nothing. It synchronizes a GPU only if something has been read.
        """
        values = tensor.detach().flatten()
        is_fraction = values % 1 > 0
        place = self._places.get(key)
        is_new = place is None or place.cleared.shape != values.shape
        if place is None or is_new:
            place = _Place(self._before_iteration, torch.zeros_like(is_fraction), is_exact)
            self._places[key] = place
        readings = self._checksum - place.checksum
        # Between two exact steps, the shards are equal even if the machines read other ones.
        checksum = 0 if is_exact and place.was_exact else readings % MODULUS
        place.checksum = self._checksum
        place.was_exact = is_exact
        # Compiled code reads unnoticed after its first call, so only an exact step ends a doubt.
        if key in self._doubts and not is_exact:
            return None
        if not readings and key not in self._doubts:
            # A new place may still hold what an earlier iteration has read.
            if not (is_new and self._checksum):
                place.cleared |= is_fraction
            return None
        suspects = values.double().where(is_fraction & ~place.cleared, math.nan).tolist()
        if all(map(math.isnan, suspects)) and key not in self._doubts:
            return None
        return [float(checksum), *suspects]

    def judge(self, key: int, own: list[float], other: list[float] | None) -> bool:
        """Returns whether the sum counts each machine, given both machines' result of `select`."""
        if other is not None:
            if not set(own[1:]).isdisjoint(each for each in other[1:] if not math.isnan(each)):
                return True
            if own[:1] != other[:1]:
                self._doubts[key] = self._iteration
                return False
        self._doubts.pop(key, None)
        cleared = self._places[key].cleared
        cleared |= torch.tensor(own[1:], device=cleared.device).isfinite()
        return False
