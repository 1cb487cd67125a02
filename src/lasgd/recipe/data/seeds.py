"""Seeds and permutations for augmentation and the validation split, equal on every machine.

Permutations are made by sorting the raw output of PCG64, which NumPy guarantees to be stable across
releases. NumPy's own `permutation` has no such guarantee.
"""

from __future__ import annotations

import numpy as np

AUGMENTATION = 2
SPLIT = 3
"""Identifiers of independent random streams, used as the first integer of a key."""


def derive_seed(*key: int) -> int:
    """Returns a 64-bit seed derived from the non-negative integers in `key`."""
    return int(_raw_bits(1, key)[0])


def permutation(n: int, *key: int) -> np.ndarray:
    """Returns an int64 permutation of range(n) that depends only on `n` and `key`."""
    return np.argsort(_raw_bits(n, key), kind="stable").astype(np.int64, copy=False)


def _raw_bits(n: int, key: tuple[int, ...]) -> np.ndarray:
    return np.random.PCG64(np.random.SeedSequence(key)).random_raw(n)
