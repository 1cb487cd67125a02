"""Detects data corruption by comparing checksums of the average that each rank received.

Every round must produce the same bytes on all ranks. Each rank sends their checksum in its next
status header (`RankMetricField.CHECKSUM`). TCP's own checksums have only 16 bits and do not cover
memory errors.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence

import numpy as np
from torch import Tensor

from lasgd.library.common.errors import format_ranks
from lasgd.library.core.status_header import RankMetricField, RankStatusField

MAX_CHECKSUM_BYTES_PER_S = 150e6
"""Rounds with a higher throughput (1.2 Gbit/s) skip the checksum, which would take more than 2% of
their time."""

PRIME = 9_007_199_254_740_881
"""The checksum modulus: the largest prime below 2^53, so that checksums are exact in the float64
header."""


def checksum_if_cheap(received: Sequence[Tensor], header: Tensor) -> int:
    """Returns the checksum of a received average, or 0 if that is too slow for the round times that ranks report."""
    rounds_s = [
        seconds for seconds in header.numpy()[:, RankStatusField.ROUND_S].tolist() if seconds
    ]
    is_cheap = sum(part.nbytes for part in received) <= MAX_CHECKSUM_BYTES_PER_S * min(
        rounds_s, default=0.0
    )
    return sum(map(checksum, received)) % PRIME if is_cheap else 0


def checksum(received: Tensor) -> int:
    """Returns a checksum below 2^53 of a contiguous CPU tensor: the sum of its 64-bit words, modulo a prime."""
    raw = received.view(-1).numpy().view(np.uint8)
    end = len(raw) // 8 * 8
    words = np.add.reduce(raw[:end].view(np.int64), dtype=np.int64)  # sums wrap around
    return (int(words) + int.from_bytes(raw[end:].tobytes(), "little")) % PRIME


class ChecksumVerifier:
    """Warns if the ranks' checksums of the previous round's average differ.

    Used by the communicator thread.
    """

    def __init__(self) -> None:
        self._rank = 0
        self._warn = lambda message: None

    def set_logger(self, rank: int, warn: Callable[[str], None]) -> None:
        """Sets the function that receives mismatch warnings, which only the leader and the affected ranks emit."""
        self._rank = rank
        self._warn = warn

    def update(self, members: Sequence[int], table: np.ndarray) -> None:
        """Compares the checksums of the received average in the status `table`, which has one row per member rank."""
        checksums = table[:, RankMetricField.CHECKSUM]
        # a rank without a checksum missed that round
        if (checksums == checksums[0]).all() or not checksums.all():
            return
        [(majority, count), *_] = Counter(checksums.tolist()).most_common()
        outliers = [
            rank
            for rank, value in zip(members, checksums.tolist(), strict=True)
            if value != majority
        ]
        if self._rank not in (members[0], *outliers):
            return
        problem = "a different average from the others" if count > 1 else "different averages"
        self._warn(
            f"{format_ranks(outliers if count > 1 else members)} received {problem}: data was "
            "corrupted in transit or in memory. Training continues. If this recurs, test that "
            "machine's memory and network"
        )
