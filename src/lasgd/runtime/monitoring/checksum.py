"""Notices a rank that has received another average than the others: bits have changed on the way or in memory.

Every average ends with the same bytes on all ranks. Each rank puts a checksum of them into its next header
(`StatsColumn.CHECKSUM`). TCP has checksums of its own, but of 16 bits only, and none for what happens within a machine.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence

import numpy as np
from torch import Tensor

from lasgd.core.header import Column, StatsColumn
from lasgd.errors import format_ranks

MAX_CHECKSUM_BYTES_PER_S = 150e6
"""Averages that travel faster than this get no checksum, because it would take more than 2 % of a round. That is the
speed of a link of 1.2 Gbit/s; benchmarks/checksum.py measures it."""

PRIME = 9_007_199_254_740_881
"""The largest below 2^53, up to which a header's float64 has all whole numbers."""


def checksum_if_cheap(received: Tensor, header: Tensor) -> int:
    """Returns the checksum of an average, or 0 if the summed `header` of its round says that rounds are too fast."""
    rounds_s = [seconds for seconds in header.numpy()[:, Column.ROUND_S].tolist() if seconds]
    return checksum(received) if received.nbytes <= MAX_CHECKSUM_BYTES_PER_S * min(rounds_s, default=0.0) else 0


def checksum(received: Tensor) -> int:
    """A whole number below 2^53 that stands for the bytes of a CPU tensor without gaps.

    It is the sum of all words of 64 bits, so it differs if a single word does.
    """
    raw = received.view(-1).numpy().view(np.uint8)
    whole = len(raw) // 8 * 8
    words = np.add.reduce(raw[:whole].view(np.int64), dtype=np.int64)  # sums wrap around
    return (int(words) + int.from_bytes(raw[whole:].tobytes(), "little")) % PRIME


class ChecksumVerifier:
    """Compares the checksums of all ranks. Used by the communicator."""

    def __init__(self) -> None:
        self._rank, self._tell = 0, lambda text: None

    def tell(self, rank: int, note: Callable[[str], None]) -> None:
        """Calls `note` on the first rank, and on one that differs."""
        self._rank, self._tell = rank, note

    def update(self, members: Sequence[int], table: np.ndarray) -> None:
        """Takes in what all `members` said in a round, (members, columns)."""
        told = table[:, StatsColumn.CHECKSUM]
        if (told == told[0]).all() or not told.all():  # a rank without a number has missed that round
            return
        [(usual, ranks), *_] = Counter(told.tolist()).most_common()
        others = [rank for rank, number in zip(members, told.tolist(), strict=True) if number != usual]
        if self._rank not in (members[0], *others):
            return
        what = "another average than the others" if ranks > 1 else "different averages"
        self._tell(
            f"{format_ranks(others if ranks > 1 else members)} received {what}: bits have changed on the way or in "
            "memory. The training goes on. If this comes back, test the memory and the network of that machine"
        )
