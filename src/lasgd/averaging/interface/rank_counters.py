"""One rank's step counts, sample counts and step times, which every round sends to all ranks."""

from __future__ import annotations

import math
from array import array
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import IntFlag
from typing import NamedTuple

from lasgd.network.messaging.protocol import MAX_SECONDS

RECENT_STEPS = 9
"""The step time is the median over this many recent local steps."""

RECENT_MERGES = 10
"""The approximate window, in merges, of the moving average of staleness."""

RECENT_ROUNDS = 4
"""The approximate window, in rounds, of the moving average of a round's CPU time."""


class RankRequestFlags(IntFlag):
    """The actions that one rank can request from all ranks, in the status header of a round."""

    END = 1  # stop the run early
    CHANGE = 2  # reconfigure the group after this round, because a rank wants to join or leave
    LEAVING = 4  # this rank is about to leave, so rounds run back to back
    FINISH = 16  # end the run as if its budget were used
    # add parameters to the flat vector after this round, because this rank has unfrozen them
    EXTEND = 64
    FULL_PRECISION = 128  # do not quantize, because the ranks have no common latest mean
    # let the other ranks carry the outer momentum, because this rank sends the latest mean
    NO_UPDATE = 256
    RESCALE = 512  # agree on the scales at which the updates of each tensor are compressed
    CORRECT_DRIFT = 1024  # correct gradients for drift. It takes effect only if all ranks set it
    WRITES = 2048  # take this rank's weights or undo its write, because its script has written
    RECURRING_WRITES = 4096  # stop outer momentum, because writes keep replacing the model
    ENCRYPTED = 8192  # quantize even if the CPU is busy, because this rank encrypts what it sends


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
    """One rank's counts, timings and requests, which any thread may read without a lock.

    Only its methods change them.
    """

    batch_size: int
    rank: int = 0
    local_steps: int = 0
    samples: int = 0
    waited_s: float = 0.0
    """Seconds for which the training thread has waited for the network, a lock or another rank."""
    staleness: StalenessStats = field(default_factory=StalenessStats)
    round_cpu_s: float = 0.0
    """The moving average of the CPU seconds per round that compete with training."""
    exchanges: int = 0
    """The number of point-to-point exchanges. Written by the thread that performs them."""
    loss: float = math.nan
    """The mean of the losses that this rank logged recently, or NaN before the first one."""
    has_left: bool = False
    """True once the rank's training loop has ended. Its replica still participates in rounds."""
    first_batch: int = 0
    """A hash of this rank's first batch, used to detect duplicate data; 0 if unknown."""
    scheduled_lr: float = 0.0
    """The learning rate if it changes in every step, to detect local schedules; 0 if unknown."""
    clipping: float = 1.0
    """The factor by which clipping has recently divided the gradient, if the optimizer is SGD."""
    written_parameters: tuple[str, ...] = ()
    """The names of the parameters that the script keeps changing outside of optimizer steps."""

    started_s: float | None = None
    """The time.perf_counter() at which training started, or None before that."""
    earlier_s: float = 0.0
    """The seconds of training before this rank resumed or joined the run."""
    boundary_s: float = 0.0
    """time.perf_counter() of the latest step boundary, or of the start."""
    recent_s: array[float] = field(
        default_factory=lambda: array("d", [0.0] * RECENT_STEPS), repr=False
    )
    """A ring buffer of the seconds that recent local steps took; 0 for steps not yet taken."""
    _is_step_partial: bool = field(default=False, init=False)
    # Several threads make requests. Adding to a set is atomic, and `|=` on an integer is not.
    _requests: set[RankRequestFlags] = field(default_factory=set, init=False)

    # Requests to the other ranks

    def request(self, flag: RankRequestFlags, is_wanted: bool = True) -> None:
        """Sets or clears a flag, which every round carries from now on. Thread- and signal-safe."""
        if is_wanted:
            self._requests.add(flag)
        else:
            self._requests.discard(flag)

    def has_requested(self, flag: RankRequestFlags) -> bool:
        """Returns whether this rank's `flag` is set."""
        return flag in self._requests

    @property
    def requests(self) -> int:
        """The combination of all flags that are set."""
        return sum(self._requests.copy())

    @property
    def is_leaving(self) -> bool:
        """True if this rank is about to leave the run while the others continue."""
        return RankRequestFlags.LEAVING in self._requests

    # Events

    def add_samples(self, samples: int) -> None:
        """Corrects the sample count, which assumes `batch_size` samples per step.

        `samples` may be negative.
        """
        self.samples += samples

    def add_wait(self, seconds: float) -> None:
        """Counts time for which the training thread has waited."""
        self.waited_s += seconds

    def add_round_cpu(self, seconds: float) -> None:
        """Records the CPU time of one round."""
        self.round_cpu_s += (seconds - self.round_cpu_s) / RECENT_ROUNDS

    def count_exchange(self) -> None:
        """Counts a completed point-to-point exchange."""
        self.exchanges += 1

    def record_loss(self, loss: float) -> None:
        """Records the mean of the recently logged losses."""
        self.loss = loss

    def record_first_batch(self, batch_hash: int) -> None:
        """Records the hash of the first batch."""
        self.first_batch = batch_hash

    def record_lr(self, lr: float) -> None:
        """Records the learning rate of a schedule."""
        self.scheduled_lr = lr

    def record_clipping(self, factor: float) -> None:
        """Records the factor by which clipping divides the gradient."""
        self.clipping = factor

    def record_written(self, name: str) -> None:
        """Records that the script keeps changing this parameter."""
        self.written_parameters += (name,)

    def record_loop_end(self) -> None:
        """Records that this rank takes no more local steps."""
        self.has_left = True

    # Steps and time

    def continue_clock(self, elapsed_s: float) -> None:
        """Counts the seconds for which the run has trained before this rank started."""
        self.earlier_s = elapsed_s

    def count_step(self, now_s: float) -> None:
        """Counts a local step that ends at `now_s`."""
        if not self._is_step_partial:
            self.recent_s[self.local_steps % RECENT_STEPS] = now_s - self.boundary_s
        self._is_step_partial = False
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

    def skip_step_duration(self) -> None:
        """Leaves the step in progress out of `step_s`, because the clock was started within it."""
        self._is_step_partial = True

    @property
    def elapsed_s(self) -> float:
        """Seconds from the start of the run to the latest step boundary."""
        if self.started_s is None:
            return float(self.earlier_s)
        return self.earlier_s + (self.boundary_s - self.started_s)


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
"""The statistics that ranks share. Each adds a column to the status header, and fills the float
field of `RankStats` with the same name. Ranks compare these names when they connect, so a new
statistic needs no new protocol version."""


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
        self.counters.add_wait(end_s - begin_s)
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
