"""What a rank counts about itself. Its training thread writes the counts, its communicator sends them."""

from __future__ import annotations

import math
from array import array
from collections.abc import Callable
from dataclasses import dataclass, field

RECENT_STEPS = 9
"""Number of latest local steps whose median says how long a local step takes."""

RECENT_MERGES = 10
"""Over about so many of the latest merges the recent staleness is averaged."""


@dataclass(slots=True)
class Staleness:
    """Local steps between a snapshot and the merge of its correction, over all merges so far."""

    merges: int = 0
    total_steps: int = 0
    max_steps: int = 0
    recent_steps: float = 0.0
    """Moving average over the latest merges."""
    histogram: dict[int, int] = field(default_factory=dict)
    """Number of merges by their staleness."""

    def add(self, steps: int) -> None:
        """Counts one merge of one fragment."""
        self.histogram[steps] = self.histogram.get(steps, 0) + 1
        self.recent_steps += (steps - self.recent_steps) / min(self.merges + 1, RECENT_MERGES)
        self.merges += 1
        self.total_steps += steps
        self.max_steps = max(self.max_steps, steps)

    @property
    def mean_steps(self) -> float:
        """Average staleness; 0 before the first merge."""
        return self.total_steps / self.merges if self.merges else 0.0


@dataclass(slots=True)
class RankCounters:
    """One rank's counters. They are plain numbers, so another thread reads either the old or the new value."""

    batch_size: int
    rank: int = 0
    local_steps: int = 0
    samples: int = 0
    waited_s: float = 0.0
    """Seconds for which the training thread has waited for the network, a lock or another rank."""
    staleness: Staleness = field(default_factory=Staleness)
    exchanges: int = 0
    """How often the replica has been mixed with others through messages. If that happens in the background, the
    exchanger's thread writes this count instead of the training thread."""
    loss: float = math.nan
    """Mean of the losses that this rank has logged lately; NaN before the first one."""
    has_left: bool = False
    """The rank takes no more local steps; its replica still takes part in rounds."""
    wants_stop: bool = False
    """The rank asks all ranks to end early (Ctrl-C)."""
    wants_change: bool = False
    """The rank knows of somebody who wants to come or go."""
    is_leaving: bool = False
    """The rank will go soon, without the others."""
    saved_checkpoint: int = 0
    """Number of the newest checkpoint that this rank has on disk, free of NaN and Inf."""

    first_batch: int = 0
    """A number that stands for the batch that this rank has begun with; 0: not known."""
    checksum: int = 0
    """A number that stands for the bytes of the latest average, as this rank has received them; 0: none."""

    started_s: float | None = None
    """time.monotonic() of the start; None before it."""
    earlier_s: float = 0.0
    """Seconds that a resumed run had taken up to its checkpoint."""
    boundary_s: float = 0.0
    """time.monotonic() of the latest step boundary, or of the start."""
    recent_s: array[float] = field(default_factory=lambda: array("d", [0.0] * RECENT_STEPS), repr=False)
    """Seconds from boundary to boundary of the latest local steps, in no order; 0 for steps not taken yet."""

    def count_step(self, now_s: float) -> None:
        """Counts a local step that ends at `now_s`."""
        self.recent_s[self.local_steps % RECENT_STEPS] = now_s - self.boundary_s
        self.local_steps += 1
        self.samples += self.batch_size
        self.boundary_s = now_s

    @property
    def step_s(self) -> float:
        """Seconds of a local step: the lower median of the latest ones; 0 before the first."""
        ordered = sorted(self.recent_s)
        if not ordered[0]:
            ordered = [seconds for seconds in ordered if seconds] or [0.0]
        return ordered[(len(ordered) - 1) // 2]

    def start_clock(self, now_s: float) -> None:
        """Says that the next local step begins at `now_s`."""
        self.boundary_s = now_s
        if self.started_s is None:
            self.started_s = now_s

    @property
    def elapsed_s(self) -> float:
        """Seconds from the start of the run to the latest step boundary."""
        return self.earlier_s + (0.0 if self.started_s is None else self.boundary_s - self.started_s)

    def resume(self, local_steps: int, samples: int, checkpoint: int, elapsed_s: float = 0.0) -> None:
        """Continues with the counts of a checkpoint."""
        self.local_steps, self.samples, self.saved_checkpoint = local_steps, samples, checkpoint
        self.earlier_s = elapsed_s


IntervalCallback = Callable[[str, float, float], None]
"""Called with (kind, begin_s, end_s) of an interval, on the driver's clock."""


class StepTimer:
    """Divides the time of one training thread into intervals. For that thread alone."""

    __slots__ = ("_record", "_since_s", "counters", "has_gradient")

    def __init__(self, counters: RankCounters, record: IntervalCallback | None):
        self.counters = counters
        self.has_gradient = False
        """The gradient of the present local step is complete, but not its update."""
        self._record = record
        self._since_s: float | None = None  # the end of the latest wait within the present step

    def record_wait(self, begin_s: float, end_s: float, before: str | None = None, *, drops_step: bool = False) -> None:
        """Counts the time from `begin_s` to `end_s` as waiting.

        `before` names the interval before it, if not as in the picture above. `drops_step` says that the present local
        step will not be finished.
        """
        self.counters.waited_s += end_s - begin_s
        if self.has_gradient:
            self._note_until(begin_s, before)
            self._since_s = end_s
        if self._record is not None:
            self._record("wait", begin_s, end_s)
        if drops_step or not self.has_gradient:
            self.has_gradient, self._since_s = False, None
            self.counters.start_clock(end_s)

    def step_done(self, now_s: float) -> None:
        """Counts a local step that ends at `now_s`."""
        self._note_until(now_s)
        self.has_gradient, self._since_s = False, None
        self.counters.count_step(now_s)

    def _note_until(self, now_s: float, kind: str | None = None) -> None:
        if self._record is None:
            return
        if self._since_s is None:
            self._record(kind or "compute", self.counters.boundary_s, now_s)
        else:
            self._record(kind or "update", self._since_s, now_s)
