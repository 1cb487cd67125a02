"""Closed-form lower bounds on the duration and the traffic of collectives on equal links.

The functions that take a bandwidth raise ValueError if it is not positive, or if world_size < 1.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any


def ring_all_reduce_s(
    n_bytes: float, world_size: int, latency_s: float, bandwidth_bytes_per_s: float
) -> float:
    """Returns the duration of a ring all-reduce of `n_bytes` over `world_size` equal links.

    It takes 2(n-1) messages of n_bytes/n each, one after another:

        2(n-1) latency + 2 (n-1)/n n_bytes/bandwidth

    Source: Patarasuk & Yuan (2009), J. Parallel Distrib. Comput. 69(2).
    """
    _check(world_size, bandwidth_bytes_per_s)
    messages = 2 * (world_size - 1)
    return messages * latency_s + messages / world_size * n_bytes / bandwidth_bytes_per_s


def broadcast_s(
    n_bytes: float, world_size: int, latency_s: float, bandwidth_bytes_per_s: float
) -> float:
    """Returns the minimum duration of a broadcast of `n_bytes` from one rank to all others.

    The bytes cross every receiver's link once, and within one latency the number of ranks that have
    received something can at most double: ceil(log2 n) latency + n_bytes/bandwidth. For one rank
    the duration is 0.
    """
    _check(world_size, bandwidth_bytes_per_s)
    if world_size == 1:
        return 0.0
    return (world_size - 1).bit_length() * latency_s + n_bytes / bandwidth_bytes_per_s


def _check(world_size: int, bandwidth_bytes_per_s: float) -> None:
    if world_size < 1:
        raise ValueError(f"world_size is {world_size}; expected at least 1")
    if not bandwidth_bytes_per_s > 0:
        raise ValueError(f"bandwidth_bytes_per_s is {bandwidth_bytes_per_s}; expected more than 0")


def ring_bytes_sent(n_bytes: int, world_size: int) -> int:
    """Returns the bytes that each rank sends in a ring all-reduce: 2 (n-1)/n of `n_bytes`."""
    return 2 * (world_size - 1) * n_bytes // world_size


def total_bytes(rows: Iterable[Any]) -> int:
    """Returns the combined size of the tensors `rows`."""
    return sum(row.nbytes for row in rows)
