"""Tests whether a sequence of vectors keeps its direction, which noise does not.

It is a cumulative sum test (E. S. Page, "Continuous Inspection Schemes", 1954) on the cosine
similarity of each vector with the one before the last. Neighbors would share stale updates.
"""

from __future__ import annotations

import math
from collections import deque

import numpy as np

MAX_COSINE = 0.25
"""Larger cosines add to the evidence, by at most 1 each. Smaller ones subtract from it."""
THRESHOLD = 3
"""The evidence must exceed this times the logarithm of the length, so long runs need more."""


class PersistenceTest:
    """Receives vectors of integers, so that all machines compute the same result."""

    def __init__(self) -> None:
        self._vectors: deque[np.ndarray] = deque(maxlen=2)
        self._length = 0
        self._evidence = 0.0

    def add(self, vector: np.ndarray) -> bool:
        """Adds the next vector, and returns whether the latest ones keep their direction."""
        self._length += 1
        if self._length > 2:
            earlier = self._vectors[0]
            norms = np.linalg.norm(vector) * np.linalg.norm(earlier)
            cosine = float(np.vdot(vector, earlier) / (norms or 1))
            self._evidence = max(0.0, self._evidence + min(1.0, cosine / MAX_COSINE - 1))
        self._vectors.append(vector)
        return self._evidence > THRESHOLD * math.log(self._length)
