"""Operations on sequences of half-open integer ranges (begin, end), such as sample positions."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Sequence

Range = tuple[int, int]
Ranges = tuple[Range, ...]


def count(ranges: Iterable[Range]) -> int:
    """Returns the total length of `ranges`."""
    return sum(end - begin for begin, end in ranges)


def split(ranges: Ranges, n: int) -> tuple[Ranges, Ranges]:
    """Returns the first `n` integers of `ranges`, in their order, and the rest."""
    for index, (begin, end) in enumerate(ranges):
        if n <= 0:
            return ranges[:index], ranges[index:]
        if n < end - begin:
            return (*ranges[:index], (begin, begin + n)), ((begin + n, end), *ranges[index + 1 :])
        n -= end - begin
    return ranges, ()


def union(ranges: Iterable[Sequence[int]]) -> Ranges:
    """Returns the integers in any of `ranges` as sorted, disjoint and non-empty ranges."""
    merged: list[Range] = []
    for begin, end in sorted(map(tuple, ranges)):
        if merged and begin <= merged[-1][1]:
            merged[-1] = merged[-1][0], max(end, merged[-1][1])
        elif begin < end:
            merged.append((begin, end))
    return tuple(merged)


def subtract(ranges: Iterable[Range], removed: Ranges) -> Ranges:
    """Returns `ranges`, in their order, without the sorted and disjoint ranges `removed`."""
    result = []
    for begin, end in ranges:
        # Skip the removed ranges that end at or before `begin`.
        index = bisect_right(removed, begin, key=lambda span: span[1])
        while index < len(removed) and removed[index][0] < end:
            removed_begin, removed_end = removed[index]
            if begin < removed_begin:
                result.append((begin, removed_begin))
            begin = removed_end
            index += 1
        if begin < end:
            result.append((begin, end))
    return tuple(result)


def covered_prefix(ranges: Ranges, covering: Ranges) -> int:
    """Returns how many integers of `ranges` precede the first one that is not in `covering`.

    `covering` must be sorted and disjoint.
    """
    n = 0
    for begin, end in ranges:
        if rest := subtract([(begin, end)], covering):
            return n + rest[0][0] - begin
        n += end - begin
    return n
