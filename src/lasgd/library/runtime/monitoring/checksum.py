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
    """Returns the checksum of a received average, or 0 if rounds are too short to afford one."""
    # The decision depends only on the all-reduced header, so all ranks make the same one.
    reported_s = header.numpy()[:, RankStatusField.ROUND_S].tolist()
    round_s = min((seconds for seconds in reported_s if seconds), default=0.0)
    num_bytes = sum(part.nbytes for part in received)
    if num_bytes > MAX_CHECKSUM_BYTES_PER_S * round_s:
        return 0
    return sum(map(checksum, received)) % PRIME


def checksum(received: Tensor) -> int:
    """Returns the sum of the 64-bit words of a contiguous CPU tensor, modulo `PRIME`."""
    raw = received.view(-1).numpy().view(np.uint8)
    end_of_words = len(raw) // 8 * 8
    words = raw[:end_of_words].view(np.int64)
    total = np.add.reduce(words, dtype=np.int64)  # the sum wraps around
    remainder = int.from_bytes(raw[end_of_words:].tobytes(), "little")
    return (int(total) + remainder) % PRIME


class ChecksumVerifier:
    """Warns if the ranks' checksums of the previous round's average differ.

    Used by the communicator thread.
    """

    def __init__(self, rank: int, warn: Callable[[str], None]):
        self._rank = rank
        self._warn = warn

    def update(self, members: Sequence[int], table: np.ndarray) -> None:
        """Compares the checksums in the status `table`, which has one row per member."""
        checksums = table[:, RankMetricField.CHECKSUM]
        if (checksums == checksums[0]).all():
            return
        if not checksums.all():  # a rank without a checksum has missed that round
            return

        by_rank = dict(zip(members, checksums.tolist(), strict=True))
        majority, votes = Counter(by_rank.values()).most_common(1)[0]
        outliers = [rank for rank, value in by_rank.items() if value != majority]
        # All ranks see the mismatch, but only the leader and the affected ranks report it.
        if self._rank != members[0] and self._rank not in outliers:
            return
        if votes > 1:
            problem = f"{format_ranks(outliers)} received a different average from the others"
        else:  # no two ranks agree, so any of them may be wrong
            problem = f"{format_ranks(members)} received different averages"
        self._warn(
            f"{problem}: data was corrupted in transit or in memory. Training continues. If this "
            "recurs, test that machine's memory and network"
        )
