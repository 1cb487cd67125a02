"""The order of training samples as a pure function of (seed, rank, position), so that resuming repeats no sample.

Permutations are made by sorting the raw output of PCG64, which NumPy guarantees to be stable across releases. NumPy's
own `permutation` has no such guarantee.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache

import numpy as np

ORDER, AUGMENTATION, SPLIT = 1, 2, 3
"""Identifiers of independent random streams, used as the first integer of a key."""


def derive_seed(*key: int) -> int:
    """Returns a 64-bit seed derived from the non-negative integers in `key`."""
    return int(_raw_bits(1, key)[0])


def permutation(n: int, *key: int) -> np.ndarray:
    """Returns an int64 permutation of range(n) that depends only on `n` and `key`, on every machine."""
    return np.argsort(_raw_bits(n, key), kind="stable").astype(np.int64, copy=False)


def sample_indices(n: int, seed: int, rank: int, begin: int, count: int) -> list[int]:
    """Returns the indices of the `count` samples that `rank` draws after `begin` samples from a dataset of size `n`.

    Each rank shuffles the whole dataset independently in every epoch, and a batch may span two epochs. Raises
    ValueError if `n` is less than 1, or if `begin` or `count` is negative.
    """
    if n < 1 or begin < 0 or count < 0:
        raise ValueError(f"need n >= 1, begin >= 0, count >= 0; got n={n}, begin={begin}, count={count}")
    epoch_order = _epoch_orders(n, seed, rank)
    indices: list[int] = []
    while len(indices) < count:
        epoch, start = divmod(begin + len(indices), n)
        indices += epoch_order(epoch)[start : start + count - len(indices)].tolist()
    return indices


@lru_cache(maxsize=64)  # a simulation draws samples for many ranks in one process
def _epoch_orders(n: int, seed: int, rank: int) -> Callable[[int], np.ndarray]:
    @lru_cache(maxsize=2)  # a batch may span two epochs
    def epoch_order(epoch: int) -> np.ndarray:
        return permutation(n, ORDER, seed, rank, epoch).astype(np.int32 if n < 2**31 else np.int64)

    return epoch_order


def _raw_bits(n: int, key: tuple[int, ...]) -> np.ndarray:
    return np.random.PCG64(np.random.SeedSequence(key)).random_raw(n)
