"""Notices a program that skips more optimizer steps while it is averaged."""

from __future__ import annotations

import statistics
from collections import deque
from collections.abc import Callable

from torch import Tensor

from lasgd.system.torch_distributed import local_tensor

MAX_PASSES_PER_STEP = 256
"""With more passes per optimizer step, the program probably updates its weights by hand."""
WINDOW_STEPS = 20
MIN_SKIPS = 3
"""Fewer skips in a window may be those of bad batches."""
FIRST_PAUSE_STEPS = 256
"""The exact steps after which averaging is tried again. They double each time."""
SKIPS_MORE = (
    "the ranks keep skipping optimizer steps, or making backward passes without their optimizer "
    "step, which may need the mean gradient. If a norm decides that, use the result of "
    "clip_grad_norm_ to average"
)


class SkipWatch:
    """Notices that a program skips more optimizer steps while it is averaged than in exact steps.

    Such a program decides by a norm that it sums itself. It then gets exact steps, which also show
    how many it would skip anyway. A skip is a step that has not come after the usual passes, and
    whose gradients were discarded.
    """

    def __init__(self, has_overflowed: Callable[[], bool]):
        """`has_overflowed` tells whether a GradScaler has caused the latest skip."""
        self._has_overflowed = has_overflowed
        self._intervals = deque[int](maxlen=WINDOW_STEPS)
        self._passes = 0  # since the latest step
        self._were_kept: list[Tensor | bool] = []  # the gradients, at each backward pass since then
        self._skips = deque[bool](maxlen=WINDOW_STEPS)  # while averaging
        self._usual = 0  # the passes per step
        self._excess = 0  # the skips in the window that has ended the averaging
        self._exact_steps = self._exact_skips = 0
        self._pause_steps = 0
        self._next_pause_steps = FIRST_PAUSE_STEPS

    @property
    def problem(self) -> str:
        """Why the program needs exact steps, or ""."""
        return SKIPS_MORE if self._pause_steps > 0 and self._is_excess(self._excess) else ""

    def add_backward(self, earlier: Tensor | None) -> None:
        """Notes what a backward pass finds of an `earlier` gradient, synchronized or not."""
        if 0 < self._passes <= MAX_PASSES_PER_STEP:
            is_kept = earlier is not None and (earlier.is_sparse or local_tensor(earlier).any())
            self._were_kept.append(is_kept)

    def add_pass(self, is_averaging: bool) -> None:
        """Counts a synchronized backward pass. Only an overdue step synchronizes a GPU."""
        if self._usual and self._passes and self._passes % self._usual == 0:
            if not all(self._were_kept) and not self._has_overflowed():
                self._count(is_averaging, is_skipped=True)
            self._were_kept.clear()
        self._passes += 1

    def add_step(self, is_averaging: bool) -> None:
        """Counts an optimizer step, unless another optimizer has stepped since the latest pass."""
        if not self._passes:
            return
        self._intervals.append(self._passes)
        self._passes = 0
        self._were_kept.clear()
        if not self.problem:  # otherwise exact steps must be judged by the same number
            self._usual = statistics.mode(self._intervals)
        self._count(is_averaging, is_skipped=False)

    def _count(self, is_averaging: bool, is_skipped: bool) -> None:
        if not is_averaging:
            self._skips.clear()
            if self.problem:
                self._pause_steps -= 1
                self._exact_steps += 1
                self._exact_skips += is_skipped
            return
        self._skips.append(is_skipped)
        skips = sum(self._skips)
        if self.problem:  # the ranks switch a few passes later
            self._excess = max(self._excess, skips)
        elif self._is_excess(skips):
            self._excess = skips
            self._pause_steps = self._next_pause_steps
            self._next_pause_steps *= 2

    def _is_excess(self, skips: int) -> bool:
        """Returns whether a window has more than twice the skips of exact steps."""
        exact_share = self._exact_skips / max(self._exact_steps, WINDOW_STEPS)
        return skips >= MIN_SKIPS and skips > 2 * exact_share * WINDOW_STEPS
