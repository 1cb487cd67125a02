"""Divides a stream of batches without indices: each rank reads all, and trains on its part."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any


class SharedStream:
    """The iterator of a loader over an IterableDataset, from the first step on its batches."""

    def __init__(self, undivided: int):
        """`undivided` is the number of batches that the program has read before that step."""
        self._undivided = undivided
        self._divided = 0
        self._to_discard = 0  # for each other rank

    def on_step(self) -> None:
        """Records an optimizer step.

        The second one reveals whether the program has skipped batches. A resumed program skips as
        many batches as it has trained on, and each of the other ranks has used as many.
        """
        if self._divided:
            lookahead = 1  # a batch that was fetched ahead has not been skipped
            self._to_discard += max(0, self._undivided - self._divided - lookahead)
            self._undivided = 0

    def next_batch(self, read: Callable[[], Any], rank: int, members: Sequence[int]) -> Any:
        """Reads one batch for each of the `members`, and returns that of `rank`."""
        discarded = self._to_discard * (len(members) - 1)
        self._to_discard = 0
        for _ in range(discarded):
            read()
        batches = [read() for _ in members]
        self._divided += 1
        if rank not in members:
            return batches[0]
        return batches[members.index(rank)]
