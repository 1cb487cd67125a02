"""One rank's step counts, sample counts and step times, which every round sends to all ranks."""

from __future__ import annotations

import math
from array import array
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NamedTuple

from lasgd.library.common.protocol import MAX_SECONDS

RECENT_STEPS = 9
"""The step time is the median over this many recent local steps."""

RECENT_MERGES = 10
"""The approximate window, in merges, of the moving average of staleness."""


@dataclass(slots=True)
class StalenessStats:
    """Statistics of staleness: the local steps between a snapshot and the merge of its mean."""

    merges: int = 0
    total_steps: int = 0
    max_steps: int = 0
    recent_steps: float = 0.0
    """The moving average of staleness over recent merges, in local steps."""
    histogram: dict[int, int] = field(default_factory=dict)
    """Maps each staleness, in local steps, to the number of merges that had it."""

    def add(self, steps: int) -> None:
        """Records a merge that took place `steps` local steps after its snapshot."""
        self.histogram[steps] = self.histogram.get(steps, 0) + 1
        self.recent_steps += (steps - self.recent_steps) / min(self.merges + 1, RECENT_MERGES)
        self.merges += 1
        self.total_steps += steps
        self.max_steps = max(self.max_steps, steps)

    @property
    def mean_steps(self) -> float:
        """The mean staleness in local steps, or 0 before the first merge."""
        return self.total_steps / self.merges if self.merges else 0.0


@dataclass(slots=True)
class RankCounters:
    """One rank's counts, timings and requests, which any thread may read without a lock."""

    batch_size: int
    rank: int = 0
    local_steps: int = 0
    samples: int = 0
    waited_s: float = 0.0
    """Seconds for which the training thread has waited for the network, a lock or another rank."""
    staleness: StalenessStats = field(default_factory=StalenessStats)
    exchanges: int = 0
    """The number of point-to-point exchanges. Written by the thread that performs them."""
    loss: float = math.nan
    """The mean of the losses that this rank logged recently, or NaN before the first one."""
    has_left: bool = False
    """True once the rank's training loop has ended. Its replica still participates in rounds."""
    wants_stop: bool = False
    """True if this rank requests that all ranks stop early, for example after Ctrl-C."""
    wants_abort: bool = False
    """True if this rank requests an early stop with a final average, because its script cannot
    continue."""
    wants_finish: bool = False
    """True if this rank requests that the run ends as if its budget were used, as in early
    stopping."""
    wants_change: bool = False
    """True if this rank requests a membership change, because a rank waits to join or leave."""
    wants_extension: bool = False
    """True if this rank trains parameters that are not averaged yet."""
    lacks_mean: bool = False
    """True if such parameters have been added, and not all fragments have been averaged since."""
    updates_frozen: bool = False
    """True if this rank's script updates a frozen module that is not averaged yet."""
    has_update: bool = True
    """False if this rank sends the latest mean in the current round, because it has no new weights
    to send."""
    has_writes: bool = False
    """True if the script has written to this rank's weights, and the ranks have not averaged that
    yet."""
    is_ready_for_reset: bool = False
    """True if this rank has handed over all its weights, and the others need not wait for it to
    write to them."""
    wants_survey: bool = False
    """True if the scales at which updates are compressed no longer suit this rank's updates."""
    wants_weighting: bool = False
    """True if this rank has found that the ranks' data differs, and requests weighting by shard."""
    can_correct_drift: bool = False
    """True once this rank is ready to accumulate its drift from the mean."""
    is_leaving: bool = False
    """True if this rank is about to leave the run while the others continue."""
    saved_checkpoint: int = 0
    """Number of the newest checkpoint that this rank has on disk, free of NaN and Inf."""

    upload_s: float = 0.0
    """The value of the header's `UPLOAD_COLUMN`. Written by the communicator."""
    first_batch: int = 0
    """A hash of this rank's first batch, used to detect duplicate data; 0 if unknown."""
    checksum: int = 0
    """The checksum of the latest average that this rank received; 0 if there is none."""
    scalar: tuple[int, float] = (0, 0.0)
    """The key and the value of the user's scalar that the next round sends. Written by the
    communicator."""

    sampler_report: tuple[float, ...] = ()
    """The header columns for the sample schedule, which the communicator sets before a round; empty
    without one."""

    started_s: float | None = None
    """The time.monotonic() at which training started, or None before that."""
    earlier_s: float = 0.0
    """The seconds of training before the checkpoint that this run resumed from."""
    boundary_s: float = 0.0
    """time.monotonic() of the latest step boundary, or of the start."""
    recent_s: array[float] = field(
        default_factory=lambda: array("d", [0.0] * RECENT_STEPS), repr=False
    )
    """A ring buffer of the seconds that recent local steps took; 0 for steps not yet taken."""

    def count_step(self, now_s: float) -> None:
        """Counts a local step that ends at `now_s`."""
        self.recent_s[self.local_steps % RECENT_STEPS] = now_s - self.boundary_s
        self.local_steps += 1
        self.samples += self.batch_size
        self.boundary_s = now_s

    @property
    def step_s(self) -> float:
        """The median duration of recent local steps in seconds, or 0 before the first step."""
        ordered = sorted(self.recent_s)
        if not ordered[0]:
            # The ring buffer is not full yet.
            ordered = [seconds for seconds in ordered if seconds]
        if not ordered:
            return 0.0
        return ordered[(len(ordered) - 1) // 2]

    def start_clock(self, now_s: float) -> None:
        """Sets the start time of the next local step to `now_s`."""
        self.boundary_s = now_s
        if self.started_s is None:
            self.started_s = now_s

    @property
    def elapsed_s(self) -> float:
        """Seconds from the start of the run to the latest step boundary."""
        if self.started_s is None:
            return float(self.earlier_s)
        return self.earlier_s + (self.boundary_s - self.started_s)

    def resume(
        self, local_steps: int, samples: int, checkpoint: int, elapsed_s: float = 0.0
    ) -> None:
        """Restores the rank's counts, checkpoint number and elapsed time from a checkpoint."""
        self.local_steps = local_steps
        self.samples = samples
        self.saved_checkpoint = checkpoint
        self.earlier_s = elapsed_s


class SharedStatistic(NamedTuple):
    """A number that every round sends to all ranks, only for `averaging.stats()`."""

    read: Callable[[RankCounters], float]
    limit: float = 2**53
    """The largest magnitude that other ranks accept. With infinity, they also accept NaN."""
    initial: float = 0.0
    """The value that is assumed for a rank until its first round."""


SHARED_STATISTICS = {
    "staleness_steps": SharedStatistic(lambda counters: counters.staleness.recent_steps),
    "waited_s": SharedStatistic(lambda counters: counters.waited_s, limit=MAX_SECONDS),
    "loss": SharedStatistic(lambda counters: counters.loss, limit=math.inf, initial=math.nan),
}
"""Each entry adds a column to the status header, and fills the field of `RankStats` with its name
with a float. Ranks compare these names when they connect, so a new one needs no new protocol
version."""


IntervalCallback = Callable[[str, float, float], None]
"""A callback that receives (kind, begin_s, end_s) of each timeline interval, in real or simulated
time."""


class StepTimer:
    """Splits the training thread's time into "compute", "wait" and "update" intervals."""

    __slots__ = ("_record", "_since_s", "counters", "has_gradient")

    def __init__(self, counters: RankCounters, record: IntervalCallback | None):
        self.counters = counters
        self.has_gradient = False
        """True between the end of the backward pass and the end of the optimizer step."""
        self._record = record
        self._since_s: float | None = None  # the end of the latest wait within the current step

    def gradient_done(self) -> None:
        """Marks the end of the backward pass. Waits from here to `step_done` belong to the step."""
        self.has_gradient = True

    def record_wait(
        self, begin_s: float, end_s: float, before: str | None = None, *, drops_step: bool = False
    ) -> None:
        """Records the time from `begin_s` to `end_s` as waiting, and adds it to `waited_s`.

        `before` overrides the kind of the preceding timeline interval, which is "compute" before a
        step's first wait and "update" after it. `drops_step` means that the current local step will
        not be completed.
        """
        self.counters.waited_s += end_s - begin_s
        if self.has_gradient:
            self._record_until(begin_s, before)
            self._since_s = end_s
        if self._record is not None:
            self._record("wait", begin_s, end_s)
        if drops_step or not self.has_gradient:
            # A wait between two steps belongs to neither, so the next step begins now.
            self.has_gradient = False
            self._since_s = None
            self.counters.start_clock(end_s)

    def step_done(self, now_s: float) -> None:
        """Counts a local step that ends at `now_s`."""
        self._record_until(now_s)
        self.has_gradient = False
        self._since_s = None
        self.counters.count_step(now_s)

    def _record_until(self, now_s: float, kind: str | None = None) -> None:
        if self._record is None:
            return
        if self._since_s is None:
            self._record(kind or "compute", self.counters.boundary_s, now_s)
        else:
            self._record(kind or "update", self._since_s, now_s)
