"""A rank's status, and the header in which every round carries it to all ranks.

The status consists of the rank's counters, its requests and its health. The header is a table with
one row per member. It is float64, because float32 cannot represent counts above 2^24 exactly.

Each rank fills only its own row. The sum of all ranks' headers is the status table. All ranks
receive the same table, so the functions that read it return the same values on every rank.
"""

from __future__ import annotations

import math
import statistics
from array import array
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from enum import IntEnum, IntFlag, auto
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from lasgd.network.messaging.protocol import MAX_SECONDS, malformed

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
    BY_SHARD = 16384  # weight the ranks by shard from now on, because their data may be unlike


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
    lr_scale: float = 1.0
    """The factor by which weighting lengthens local steps, whose drift is no sign of divergence."""
    trained_parameters: int = 0
    """How many parameters have optimizer state. When it changes, so does the usual drift."""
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

    def record_training(self, lr_scale: float, trained_parameters: int) -> None:
        """Records what changes the drift from the mean for a reason other than divergence."""
        self.lr_scale = lr_scale
        self.trained_parameters = trained_parameters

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

    def record_with(self, record: IntervalCallback) -> None:
        """Passes all later intervals to `record`."""
        self._record = record

    def record_background(self, kind: str, begin_s: float, end_s: float) -> None:
        """Passes on an interval of another thread."""
        if self._record is not None:
            self._record(kind, begin_s, end_s)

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


class Health(IntEnum):
    """Whether a rank contributes to the mean, and if not, why.

    It is sent in the per-rank status header.
    """

    HEALTHY = 0
    NOT_FINITE = 1  # the replica holds NaN or Inf
    DIVERGED = 2  # its distance from the mean has grown abruptly
    WRITTEN = 3  # its script or the leader's has written to the weights (external_writes.py)
    JOINING = 4  # it is new to the run and copies the mean
    RETURNING = 5  # it missed rounds and keeps the progress that it made meanwhile

    @property
    def is_joining(self) -> bool:
        """True if the rank is catching up on missed rounds, and not because it has diverged."""
        return self >= Health.JOINING

    @property
    def description(self) -> str:
        """A verb phrase for log messages, as in "rank 3 held NaN or Inf"."""
        return {
            Health.HEALTHY: "was healthy",
            Health.NOT_FINITE: "held NaN or Inf",
            Health.DIVERGED: "diverged from the mean",
            Health.WRITTEN: "took the leader's weights",
            Health.JOINING: "joined",
            Health.RETURNING: "rejoined",
        }[self]


class RankStatusField(IntEnum):
    """The columns from which all ranks derive the run's progress and schedule."""

    SAMPLES = 0  # samples processed since this rank was started
    LOCAL_STEPS = 1  # local steps taken since this rank was started
    STEP_S = 2  # seconds per local step; 0: not known yet
    # Seconds to the end of the latest round from when it was due, or else from when the rank
    # entered it; 0: not known yet
    ROUND_S = 3
    IS_TYPICAL = 4  # 1: that round has carried a fragment, so its duration describes the link
    WEIGHT = 5  # weight of this rank's contribution to this round
    UNHEALTHY = 6  # a Health: the reason why this rank is recovering; 0 if it is healthy
    LEFT = 7  # 1: this rank takes no more local steps
    REQUESTS = 8  # a combination of RankRequestFlags flags
    ELAPSED_S = 9  # seconds from the start of the run to this rank's latest step boundary
    ROUND_CPU_S = 10  # CPU seconds per round that this rank's training has to share


STATISTIC_COLUMNS = {
    name: column for column, name in enumerate(SHARED_STATISTICS, start=len(RankStatusField))
}
"""The column of each shared statistic. Simulated ranks omit these and all later columns."""


class RankMetricField(IntEnum):
    """The columns for the usage checks, which only warn and never affect training."""

    # hash of the rank's first batch; 0: unknown
    FIRST_BATCH = len(RankStatusField) + len(STATISTIC_COLUMNS)
    LEARNING_RATE = auto()  # if it changes in every step; 0: unknown


OWNER_COLUMN = max(RankMetricField) + 1
"""The first of the columns that belong to the owner of an `Averager`. `attach` fills them with the
rank's dataset and its `SamplerReport`, and the drop-in with its pauses."""

NO_OWNER_COLUMNS = (0,) * 7

HEADER_COLUMNS = OWNER_COLUMN + len(NO_OWNER_COLUMNS)
"""The number of header columns that real ranks send, including the monitoring columns."""


class _Range(NamedTuple):
    lowest: float
    highest: float
    smallest: float = 0.0  # the smallest positive value, because some columns are divisors


_COUNT = _Range(0, 2**53, smallest=1)
_SIGNED_COUNT = _Range(-(2**53), 2**53)
_SECONDS = _Range(-MAX_SECONDS, MAX_SECONDS)
_STEP_SECONDS = _Range(0, MAX_SECONDS, smallest=1e-12)
_ANY = _Range(-math.inf, math.inf)  # which includes NaN
_RANGES = {
    # it may be negative while a first step is being corrected for a short batch
    "SAMPLES": _SIGNED_COUNT,
    "LOCAL_STEPS": _COUNT,
    "STEP_S": _STEP_SECONDS,
    "ROUND_S": _SECONDS,  # it is negative if a round ends before it was due
    "IS_TYPICAL": _Range(0, 1),
    "WEIGHT": _Range(0, 2**53),
    "UNHEALTHY": _Range(min(Health), max(Health), smallest=1),
    "LEFT": _Range(0, 1),
    "REQUESTS": _COUNT,
    "ELAPSED_S": _SECONDS,
    "ROUND_CPU_S": _Range(0, MAX_SECONDS),
    **{name: _Range(-each.limit, each.limit) for name, each in SHARED_STATISTICS.items()},
    "FIRST_BATCH": _COUNT,
    "LEARNING_RATE": _ANY,
    "DATASET_SIZE": _COUNT,
    "DATASET_HASH": _COUNT,
    # The fields of SamplerReport
    "trained": _COUNT,
    "reserved": _COUNT,
    "batch_size": _COUNT,
    "step_s": _STEP_SECONDS,
    "paused_s": _Range(0, MAX_SECONDS),
}
"""The valid values of each column, in their order."""
_LOWEST, _HIGHEST, _SMALLEST = np.array(list(_RANGES.values()), dtype=np.float64).T
_IS_UNCHECKED = np.isinf(_HIGHEST)


def check_header(table: np.ndarray, members: Sequence[int]) -> None:
    """Raises MalformedMessageError, which names the rank, if a value is out of range.

    `table` is the summed header, of shape (members, columns).
    """
    is_in_range = (table >= _LOWEST) & (table <= _HIGHEST)
    is_too_small = (table > 0) & (table < _SMALLEST)
    is_valid = (is_in_range & ~is_too_small) | _IS_UNCHECKED
    if not is_valid.all():
        row, column = np.argwhere(~is_valid)[0].tolist()
        raise malformed(
            f"rank {members[row]}",
            "its status header",
            f"{list(_RANGES)[column]} is {table[row, column]}",
        )


def flags_by_rank(table: np.ndarray, flag: RankRequestFlags) -> np.ndarray:
    """Returns for each row of the status `table` whether its rank has set `flag`."""
    requests = table[:, RankStatusField.REQUESTS].astype(np.int64)
    return (requests & int(flag)) != 0


def header_row(
    counters: RankCounters, weight: float, health: Health, round_s: float, is_typical: bool
) -> tuple[float, ...]:
    """Returns one rank's values for the columns of `RankStatusField`, in their order."""
    return (
        counters.samples,
        counters.local_steps,
        counters.step_s,
        round_s,
        is_typical,
        weight,
        health,
        counters.has_left,
        counters.requests,
        counters.elapsed_s,
        counters.round_cpu_s,
    )


def full_row(
    counters: RankCounters,
    weight: float,
    health: Health,
    round_s: float,
    is_typical: bool,
    owner_columns: Sequence[float] = NO_OWNER_COLUMNS,
) -> tuple[float, ...]:
    """Returns a real rank's row: `header_row`, then the monitoring columns and the owner's."""
    statistics = [statistic.read(counters) for statistic in SHARED_STATISTICS.values()]
    return (
        *header_row(counters, weight, health, round_s, is_typical),
        *statistics,
        counters.first_batch,
        counters.scheduled_lr,
        *owner_columns,
    )


def own_header(members: Sequence[int], rank: int, row: Sequence[float]) -> Tensor:
    """Returns a status header that is zero except for the `full_row` of `rank`."""
    # NumPy holds the GIL. PyTorch releases it in every operation, and on a machine with more busy
    # threads than cores the communicator would wait milliseconds to get it back.
    table = np.zeros((len(members), HEADER_COLUMNS))
    table[members.index(rank)] = row
    return torch.from_numpy(table)


# Reading the status table


MAX_FIRST_STEP_S = 2.0
"""The cap on the measured duration of a rank's first step, which may include model compilation."""


def is_requested(table: np.ndarray, request: RankRequestFlags) -> bool:
    """Returns whether any rank has set the flag `request`."""
    # A round asks this many times, and NumPy and IntFlag are slow for so few values.
    mask = int(request)
    return any(int(flags) & mask for flags in set(table[:, RankStatusField.REQUESTS].tolist()))


def has_health(table: np.ndarray, *states: Health) -> bool:
    """Returns whether any rank is in one of the health `states`."""
    return any(health in states for health in table[:, RankStatusField.UNHEALTHY].tolist())


def has_mean(table: np.ndarray) -> bool:
    """Returns whether the round has a mean, which needs at least one rank with a nonzero weight."""
    return bool(table[:, RankStatusField.WEIGHT].any())


def unhealthy_ranks(table: np.ndarray, members: Sequence[int]) -> dict[int, Health]:
    """Returns the ranks that are recovering, each with the reason."""
    column = table[:, RankStatusField.UNHEALTHY]
    rows = column.nonzero()[0].tolist()
    return {members[row]: Health(int(column[row])) for row in rows}


def typical_step_s(table: np.ndarray) -> float:
    """Returns the seconds that a typical rank needs for a local step, or 0 if no rank knows yet."""
    reported_s = table[:, RankStatusField.STEP_S]
    is_first_step = table[:, RankStatusField.LOCAL_STEPS] == 1
    capped_s = np.where(is_first_step, np.minimum(reported_s, MAX_FIRST_STEP_S), reported_s)
    measured_s = _measured_values(capped_s)
    if not measured_s:
        return 0.0
    # A straggler would raise the mean, so this is the median. It is the lower median, because one
    # of two ranks may be a straggler.
    return statistics.median_low(measured_s)


def previous_round_s(table: np.ndarray) -> float:
    """Returns the duration of the round before that of `table`, or 0 if no rank has measured it."""
    # The minimum, because the rank that entered the round last did not wait for any other.
    return min(_measured_values(table[:, RankStatusField.ROUND_S]), default=0.0)


def round_cpu_steps(table: np.ndarray) -> float:
    """Returns the CPU time of a round in local steps, for the typical rank that knows its step."""
    columns = table[:, [RankStatusField.ROUND_CPU_S, RankStatusField.STEP_S]].tolist()
    steps = [cpu_s / step_s for cpu_s, step_s in columns if step_s > 0]
    return statistics.median_high(steps) if steps else 0.0


def samples_per_s_by_rank(table: np.ndarray) -> np.ndarray:
    """Returns each rank's throughput during its steps, or 0 if it has not timed a step."""
    steps = table[:, RankStatusField.LOCAL_STEPS]
    step_s = table[:, RankStatusField.STEP_S]
    is_known = (steps > 0) & (step_s > 0)
    throughputs = np.zeros(len(table))
    samples_per_step = table[is_known, RankStatusField.SAMPLES] / steps[is_known]
    throughputs[is_known] = samples_per_step / step_s[is_known]
    return throughputs


def samples_per_s(table: np.ndarray) -> float:
    """Returns the combined throughput of the ranks that are still training."""
    is_training = table[:, RankStatusField.LEFT] == 0
    return float(samples_per_s_by_rank(table)[is_training].sum())


def combined_speed(table: np.ndarray) -> float:
    """Returns the sum of the ranks' speeds during their steps, in units of the fastest.

    A rank that has not measured its speed counts as fast.
    """
    speeds = samples_per_s_by_rank(table).tolist()
    highest = max(speeds)
    return sum(speed / highest if speed > 0 else 1.0 for speed in speeds)


def _measured_values(column: np.ndarray) -> list[float]:
    """Returns the positive values of a column in which 0 means "not measured yet"."""
    return [value for value in column.tolist() if value > 0]
