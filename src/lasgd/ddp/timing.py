"""Compares the time of a program's steps with that of their all-reduces."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Mapping

from lasgd.ddp.handshake import AllReduceCost
from lasgd.ddp.lockstep import Status
from lasgd.ddp.notices import format_duration

CHECK_PASSES = 8
CHECK_S = 0.5
"""The ranks vote on averaging every CHECK_PASSES passes, or once it would have saved this time."""
MAX_PASSES = 24
"""A run that is still exact after this many passes stays exact. The first passes may compile."""
MIN_SHARE = 1 / 3
"""Averaging is chosen if it saves this share of the time. DDP overlaps a shorter all-reduce with
the backward pass."""
FIRST_PASS_FACTOR = 6
"""Before the first all-reduce, only a forward pass has been timed. A step is assumed to take at
most this many times as long."""
ROUND_S = 0.005
CPU_BYTES_PER_S = 500e6
"""The rate at which averaging processes a model on a CPU, in addition to ROUND_S per step."""


class Measurement:
    """Estimates from the first passes of a training whether averaging would be faster."""

    def __init__(self, cost: AllReduceCost):
        self.passes = 0
        self._begin_s = 0.0  # the start of the current window of passes
        self._cost = cost
        self._saved_s = 0.0

    def start_clock(self) -> None:
        """Begins the first window, unless that has been done."""
        self._begin_s = self._begin_s or time.perf_counter()

    def add_pass(self, n_bytes: int, is_on_cpu: bool) -> bool:
        """Counts a pass. Returns whether a comparison is due, which is equal on all ranks."""
        self.passes += 1
        averaging_s = ROUND_S + is_on_cpu * n_bytes / CPU_BYTES_PER_S
        self._saved_s += self._cost.duration_s(n_bytes) - averaging_s
        return self._saved_s > CHECK_S or self.passes % CHECK_PASSES == 0

    def favors_averaging(self) -> bool:
        """Returns whether averaging would have saved enough in this window, and begins the next."""
        elapsed_s = time.perf_counter() - self._begin_s
        self._begin_s += elapsed_s
        saved_s, self._saved_s = self._saved_s, 0.0
        if self.passes == 1:
            elapsed_s *= FIRST_PASS_FACTOR
        return saved_s > MIN_SHARE * elapsed_s


class Summary:
    """Collects the statistics for the summary that is printed at the end of the run."""

    def __init__(self) -> None:
        self.steps = 0
        self.averaged_steps = 0
        self._compared = 0
        self._last_arrivals: Counter[int] = Counter()
        self._begin_s = self._end_s = 0.0
        self._all_reduce_s = self._pending_s = 0.0

    def add_forward(self, all_reduce_s: float) -> None:
        """Counts a forward pass, whose gradients DDP would reduce in `all_reduce_s`."""
        self._begin_s = self._begin_s or time.perf_counter()
        self._pending_s += all_reduce_s

    def add_statuses(self, statuses: Mapping[int, Status]) -> None:
        """Counts which leader was behind all others in one pass."""
        self._compared += bool(statuses)
        self._last_arrivals.update(rank for rank, status in statuses.items() if status.is_last)

    def add_step(self, is_averaged: bool) -> None:
        """Counts an optimizer step, unless an earlier step has followed the same forward pass."""
        if self._pending_s:
            self.steps += 1
            self.averaged_steps += is_averaged
            self._all_reduce_s += self._pending_s
            self._pending_s = 0.0
            self._end_s = time.perf_counter()

    def describe(self, nodes: list[list[int]]) -> str:
        """Returns the summary as one line. There must have been at least one step."""
        step = format_duration((self._end_s - self._begin_s) / self.steps)
        all_reduce = format_duration(self._all_reduce_s / self.steps)
        cost = f"All were exact, and their all-reduce took about {all_reduce}."
        if self.averaged_steps:
            cost = (
                f"{self.averaged_steps:,} were averaged in the background, so they did not wait "
                f"about {all_reduce} each for DDP's all-reduce."
            )
        pace = "No rank was consistently the slowest."
        for leader, *followers in nodes:
            count = self._last_arrivals[leader]
            if count > 2 / 3 * self._compared:
                pace = (
                    f"{'The node of rank' if followers else 'Rank'} {leader} was the slowest in "
                    f"{count:,} of {self._compared:,} compared backward passes."
                )
        return f"{self.steps:,} steps took {step} each, including pauses. {cost} {pace}"
