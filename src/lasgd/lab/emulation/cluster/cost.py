"""The closed-form duration of a ring all-reduce on equal links."""

from __future__ import annotations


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


def _check(world_size: int, bandwidth_bytes_per_s: float) -> None:
    if world_size < 1:
        raise ValueError(f"world_size is {world_size}; expected at least 1")
    if not bandwidth_bytes_per_s > 0:
        raise ValueError(f"bandwidth_bytes_per_s is {bandwidth_bytes_per_s}; expected more than 0")
