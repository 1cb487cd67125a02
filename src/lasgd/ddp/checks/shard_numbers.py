"""Recognizes the Python numbers that a program has taken from its shards, when it uses them again.

A number cannot carry a mark. So the numbers of an iteration are kept, each with its value in the
plain program. The elements of a small collective are compared with them, and with their sums as a
loop over the parameters forms them.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterator, Sequence

MAX_NUMBERS = 2**16
MAX_STATISTICS = 32
"""Among more values than this, some would be equal to a sum by chance."""
MAX_SUMS = 3
"""One loop, or one after the other, may form this many sums, as of weights and of gradients."""
TOLERANCE = 2e-6
"""The relative error of a sum in float32."""

Pair = tuple[float, float]
"""A number, and its value in the plain program."""


class ShardNumbers:
    """The numbers since the latest `clear`, by the function that has returned them and by type."""

    def __init__(self) -> None:
        self._series = defaultdict[tuple[str, type], list[Pair]](list)

    def __bool__(self) -> bool:
        return bool(self._series)

    def add(self, function: str, number: float, plain_value: float) -> None:
        """Keeps a number."""
        series = self._series[function, type(number)]
        if len(series) < MAX_NUMBERS:
            series.append((number, plain_value))

    def clear(self) -> None:
        """Forgets all numbers."""
        self._series.clear()

    def replace(self, values: Sequence[float]) -> list[float]:
        """Returns the `values`, with the plain program's in place of those from the shards."""
        pairs: list[Pair] = []
        for (function, kind), series in self._series.items():
            squares = [(number * number, plain * plain) for number, plain in series]
            for terms in (series, squares) if kind is float else (series,):
                is_listed = 1 < len(terms) <= len(values)
                if is_listed and all(_find(number, values) for number, _ in terms):
                    pairs += terms
                elif len(values) <= MAX_STATISTICS:
                    pairs += _sums(terms, function, kind)
        return [_look_up(value, pairs) for value in values]

    def replace_factor(self, factor: float) -> float:
        """Returns the plain program's value of a factor that is a shard's size, or its root."""
        for function in ("numel", "nelement"):
            if series := self._series.get((function, int)):
                sizes = [series[-1], _add(series)]
                roots = [(math.sqrt(size), math.sqrt(plain)) for size, plain in sizes]
                factor = _look_up(factor, sizes + roots) or factor
        return factor


def _sums(terms: Sequence[Pair], function: str, kind: type) -> Iterator[Pair]:
    # Programs ask for shapes for many reasons, and counts are often equal by chance.
    if function in ("shape", "size"):
        yield from [_add(terms)] if len(terms) > 1 else []
        return
    yield terms[-1]
    for count in range(1, MAX_SUMS + 1 if kind is float else 2):
        length, remainder = divmod(len(terms), count)
        for index in range(0 if remainder else count):
            yield _add(terms[index::count])
            yield _add(terms[index * length : (index + 1) * length])


def _add(terms: Sequence[Pair]) -> Pair:
    return sum(number for number, _ in terms), sum(plain for _, plain in terms)


def _find(number: float, values: Sequence[float]) -> bool:
    return any(math.isclose(number, value, rel_tol=TOLERANCE) for value in values)


def _look_up(value: float, pairs: Sequence[Pair]) -> float:
    return next((plain for number, plain in pairs if _find(number, [value])), value)
