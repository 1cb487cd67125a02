"""Assigns every sample of a run to exactly one rank, in proportion to the ranks' speeds.

The samples of a run are numbered by their *position* in the concatenation of all passes over the
dataset. Each epoch is divided among the ranks so that all should finish it at the same time. Every
round then updates the schedule from the ranks' reports, with the same result on all ranks:

    trained samples             leave the rank's queue
    a rank is nearly finished   it takes samples from the ends of the other queues, but none that are reserved
    a rank is lost or has left  its queue is divided among the others

A rank can compute its share of all future epochs by itself, so late or failed rounds never leave it
without data. A sample is never skipped, because it leaves the schedule only when a rank reports it
as trained. It is repeated if its rank is lost before reporting it, or uses up its reservation
during the round that reassigns it.
"""

from __future__ import annotations

import heapq
import math
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from functools import cached_property
from typing import Annotated, Any, NamedTuple, TypedDict

from msgspec import Meta

from lasgd.library.common.errors import DataError, PeerError
from lasgd.library.common.protocol import MAX_SECONDS, Count, PositiveCount, Rank
from lasgd.library.core.ranges import Ranges, count, split, subtract, union

LOW_WATERMARK = 3
"""A rank gets more samples when it has no more than this multiple of its reservation left in an
epoch."""

MAX_PAUSE_S = 10.0
"""At the end of the run, a rank that has paused for this long also loses the samples that it has
reserved."""

MAX_WINDOWS_AHEAD = 2**13
"""How many epochs or windows may be divided at once. More would take minutes, and only false
reports call for them."""

_Ranges = list[tuple[Count, Count]]


class ScheduleState(TypedDict):
    """The form in which a `SampleSchedule` is sent to other ranks."""

    dataset: tuple[Count, int]
    epoch: tuple[PositiveCount, PositiveCount]
    limit: Count | None
    speeds: list[
        tuple[Rank, tuple[PositiveCount, Annotated[float, Meta(ge=1e-12, le=MAX_SECONDS)]]]
    ]
    queues: list[tuple[Rank, _Ranges]]
    unassigned: _Ranges
    frontier: Count
    window: Count


class SamplerReport(NamedTuple):
    """One rank's input to the schedule, sent in the status header of every round.

    Counts refer to its queue.
    """

    trained: int = 0  # how many samples at the front of the queue it has trained on
    reserved: int = 0  # how many it may have loaded when the round ends, including the trained ones
    batch_size: int = 0  # its samples per optimizer step; 0 if it takes no samples
    step_s: float = 0.0  # its seconds per optimizer step; 0 if unknown
    # by how much its current step is overdue, for example because it evaluates
    paused_s: float = 0.0


@dataclass(frozen=True)
class SampleSchedule:
    """The sample positions that each rank has yet to train on.

    Immutable, so any thread may read it.
    """

    dataset: tuple[int, int]
    """The size of the dataset and a hash of its order. They must be equal on all ranks."""
    epoch: tuple[int, int]
    """The samples per epoch, as a numerator and a denominator."""
    limit: int | None
    """The number of positions in the run, or None if the run has a time budget."""
    speeds: Mapping[int, tuple[int, float]]
    """The samples and seconds per optimizer step of each rank that takes samples."""
    queues: Mapping[int, Ranges] = field(default_factory=dict)
    """The untrained positions of each rank, in training order. No range crosses the boundary of a
    window."""
    unassigned: Ranges = ()
    """Untrained positions below `frontier` that no rank has."""
    frontier: int = 0
    """The first position of the first epoch that has not been divided yet."""
    window: int = 0
    """If not 0, epochs are divided in parts of this many samples, so that the ranks together follow
    their order."""

    @classmethod
    def create(
        cls,
        dataset: tuple[int, int],
        epoch: tuple[int, int],
        limit: int | None,
        batch_sizes: Mapping[int, int],
        trained: Ranges = (),
        window: int = 0,
    ) -> SampleSchedule:
        """Returns the schedule of equally fast ranks, without the sorted positions that a checkpoint has `trained`."""
        schedule = cls(
            dataset,
            epoch,
            limit,
            {rank: (size, 1.0) for rank, size in batch_sizes.items()},
            window=window,
        )
        frontier = schedule._window_end(trained[-1][1] - 1) if trained else 0
        unassigned = []
        for begin, end in subtract([(0, frontier)], trained):
            while begin < end:
                unassigned.append((begin, begin := min(end, schedule._window_end(begin))))
        return replace(
            schedule, unassigned=tuple(unassigned), frontier=frontier
        )._with_unassigned_divided({})

    @property
    def is_exhausted(self) -> bool:
        """Whether the last epoch has been divided, so that a rank can get more samples only from other ranks."""
        return self.frontier == self.limit

    @cached_property
    def trained(self) -> Ranges:
        """The positions that have been reported as trained, sorted."""
        untrained = union(
            [*self.unassigned, *(each for queue in self.queues.values() for each in queue)]
        )
        return subtract([(0, self.frontier)], untrained)

    def queue(self, rank: int) -> Ranges:
        """Returns the untrained positions that are assigned to `rank`, in training order."""
        return self.queues.get(rank, ())

    def epoch_end(self, position: int) -> int:
        """Returns the first position after the epoch that contains `position`, but at most the limit."""
        numerator, denominator = self.epoch
        end = (((position + 1) * denominator - 1) // numerator + 1) * numerator // denominator
        return end if self.limit is None else min(end, self.limit)

    def _window_end(self, position: int) -> int:
        """Returns the end of the part of an epoch that contains `position` and is divided at once."""
        if not self.window:
            return self.epoch_end(position)
        numerator, denominator = self.epoch
        offset = (
            position - ((position + 1) * denominator - 1) // numerator * numerator // denominator
        )
        return min(self.epoch_end(position), position + self.window - offset % self.window)

    def extended(self, rank: int, samples: int) -> SampleSchedule:
        """Returns the schedule with as many more epochs divided as it takes to give `rank` a queue of `samples`."""
        schedule = self
        windows = 0
        while (
            rank in self.speeds
            and not schedule.is_exhausted
            and count(schedule.queue(rank)) < samples
        ):
            if (windows := windows + 1) > MAX_WINDOWS_AHEAD:
                raise PeerError(
                    f"rank {rank} needs {samples:,} samples, which {MAX_WINDOWS_AHEAD:,} more "
                    "epochs or windows do not provide. A rank has reported a false speed or "
                    f"position. Batch sizes and step times: {self.speeds}"
                )
            begin = schedule.frontier
            end = schedule._window_end(schedule.frontier)
            schedule = replace(schedule, unassigned=((begin, end),), frontier=end)
            schedule = schedule._balanced(begin, end, sorted(self.speeds), {})
        return schedule

    def updated(self, reports: Mapping[int, SamplerReport]) -> SampleSchedule:
        """Returns the schedule after a round with these `reports`.

        A rank without a report has been lost.
        """
        schedule = self
        for rank, report in reports.items():  # repeats what each rank has computed by itself
            schedule = schedule.extended(rank, report.reserved)
        queues = {
            rank: split(q, reports.get(rank, SamplerReport()).trained)[1]
            for rank, q in schedule.queues.items()
        }
        active = {rank: report for rank, report in reports.items() if report.batch_size}
        typical_s = statistics.median_low(
            [report.step_s for report in active.values() if report.step_s] or [1.0]
        )
        returned = [each for rank, queue in queues.items() if rank not in active for each in queue]
        schedule = replace(
            schedule,
            speeds={
                rank: (report.batch_size, report.step_s or typical_s)
                for rank, report in active.items()
            },
            queues={rank: queue for rank, queue in queues.items() if rank in active},
            unassigned=tuple(sorted([*schedule.unassigned, *returned])),
        )
        active = {
            rank: r._replace(trained=0, reserved=r.reserved - r.trained)
            for rank, r in active.items()
        }
        schedule = schedule._with_unassigned_divided(active)
        # no reservation rests on a measurement yet
        if not any(report.step_s for report in active.values()):
            return schedule
        return schedule._rebalanced(active)

    def _with_unassigned_divided(self, reports: Mapping[int, SamplerReport]) -> SampleSchedule:
        """Divides the samples of lost ranks, which then precede those of later epochs even if these are reserved."""
        schedule = self
        if not (self.unassigned and self.speeds):
            return schedule
        for end in sorted({self._window_end(begin) for begin, _ in self.unassigned}):
            schedule = schedule._balanced(
                schedule.unassigned[0][0], end, sorted(self.speeds), reports
            )
        queues = schedule.queues.items()
        return replace(
            schedule,
            queues={r: tuple(sorted(q, key=lambda x: self._window_end(x[0]))) for r, q in queues},
        )

    def _rebalanced(self, reports: Mapping[int, SamplerReport]) -> SampleSchedule:
        """Moves samples to ranks that are about to finish an epoch.

        Otherwise queues stay as they are.
        """

        def is_low(rank: int, end: int) -> bool:
            left = count(each for each in schedule.queue(rank) if each[0] < end)
            return left <= LOW_WATERMARK * reports[rank].reserved

        schedule = self
        begin = 0
        for end in sorted(
            {self._window_end(first) for queue in self.queues.values() for first, _ in queue}
        ):
            # A rank that may have started a later epoch gets no more samples of this one.
            reserved = {
                rank: split(schedule.queue(rank), report.reserved)[0]
                for rank, report in reports.items()
            }
            ranks = sorted(
                rank for rank in reports if all(first < end for first, _ in reserved[rank])
            )
            if len(ranks) > 1 and any(is_low(rank, end) for rank in ranks):
                schedule = schedule._balanced(begin, end, ranks, reports)
            begin = end
        if self.is_exhausted and any(is_low(rank, self.frontier) for rank in reports):
            reports = {
                rank: r._replace(reserved=0) if r.paused_s > MAX_PAUSE_S else r
                for rank, r in reports.items()
            }
            schedule = schedule._balanced(0, self.frontier, sorted(reports), reports)
        return schedule

    def _balanced(
        self, begin: int, end: int, ranks: Sequence[int], reports: Mapping[int, SamplerReport]
    ) -> SampleSchedule:
        """Divides the unreserved positions from `begin` to `end` among `ranks`.

        Each keeps the front of its queue.
        """
        before = {}
        within = {}
        after = {}
        starts_s = {}
        for rank in ranks:
            (size, step_s), report = self.speeds[rank], reports.get(rank, SamplerReport())
            reserved = split(self.queue(rank), report.reserved)[0]
            last_end = self._window_end(reserved[-1][0]) if reserved else 0
            padding = (
                -count(each for each in reserved if self._window_end(each[0]) == last_end) % size
            )  # to whole steps
            reserved, rest = split(self.queue(rank), report.reserved + padding)
            before[rank] = reserved + tuple(each for each in rest if each[0] < begin)
            within[rank] = tuple(each for each in rest if begin <= each[0] < end)
            after[rank] = tuple(each for each in rest if each[0] >= end)
            starts_s[rank] = report.paused_s + count(before[rank]) / size * step_s
        pool = tuple(each for each in self.unassigned if each[0] < end)
        shares = _divide(count(pool) + sum(map(count, within.values())), starts_s, self.speeds)
        for rank in ranks:
            within[rank], excess = split(within[rank], shares[rank])
            pool += excess
        queues = dict(self.queues)
        for rank in ranks:
            taken, pool = split(pool, shares[rank] - count(within[rank]))
            share = sorted(within[rank] + taken, key=lambda each: self._window_end(each[0]))
            queues[rank] = (*before[rank], *share, *after[rank])
        return replace(
            self,
            queues=queues,
            unassigned=tuple(each for each in self.unassigned if each[0] >= end),
        )

    def find_defect(self) -> str | None:
        """Returns why a schedule from another rank is inconsistent, or None."""
        if self.limit is not None and self.frontier > self.limit:
            return "it has divided more samples than the run has"
        ranges = [*self.unassigned, *(each for queue in self.queues.values() for each in queue)]
        if not all(
            begin < end <= min(self.frontier, self._window_end(begin)) for begin, end in ranges
        ):
            return "a range of samples is empty or too long"
        if count(union(ranges)) != count(ranges):
            return "a sample is assigned twice"
        return None

    def state_dict(self) -> dict[str, Any]:
        """Returns the schedule in a JSON-serializable form, for a joining rank."""
        state = {each.name: getattr(self, each.name) for each in fields(self)}
        return state | {"speeds": list(self.speeds.items()), "queues": list(self.queues.items())}

    @classmethod
    def from_state_dict(cls, state: Mapping[str, Any]) -> SampleSchedule:
        """Returns the schedule whose `state_dict` is `state`."""
        values: Any = {name: _to_tuples(value) for name, value in state.items()}
        return cls(**values | {name: dict(values[name]) for name in ("speeds", "queues")})


def check_datasets(datasets: Mapping[str, tuple[int, int]]) -> None:
    """Raises DataError unless all owners have the same (size, hash of the order). (0, 0) means no shared dataset."""
    (first, expected), *others = datasets.items()
    for owner, actual in others:
        if actual == expected:
            continue
        if (0, 0) in (actual, expected):
            raise DataError(
                f"only one of {first} and {owner} shares its dataset. Use the same sampler on all "
                "ranks"
            )
        problem = (
            f"{first} has a dataset of {expected[0]:,} samples, and {owner} one of {actual[0]:,}"
        )
        if actual[0] == expected[0]:
            problem = (
                f"{first} and {owner} have different seeds, samplers, streams or numbers of epochs"
            )
        raise DataError(
            f"{problem}. Ranks that divide one dataset need the same data in the same order. If each machine has its "
            'own data, use no distributed sampler and pass weighting="shard"'
        )


def _divide(
    samples: int, starts_s: Mapping[int, float], speeds: Mapping[int, tuple[int, float]]
) -> dict[int, int]:
    """Divides `samples` so that ranks that start at `starts_s` finish as early as possible.

    All shares but one are multiples of the rank's batch size. Floats are added one by one, because
    the result of `sum` depends on the version of Python.
    """
    rate = 0.0
    head_start = 0.0
    finish_s = math.inf
    for rank in sorted(starts_s, key=starts_s.__getitem__):
        if starts_s[rank] < finish_s:
            size, step_s = speeds[rank]
            rate = rate + size / step_s
            head_start = head_start + size / step_s * starts_s[rank]
            finish_s = (samples + head_start) / rate
    shares = {}
    next_ends = []
    for rank, start_s in starts_s.items():
        size, step_s = speeds[rank]
        # one fewer, in case of rounding errors
        steps = max(0, math.floor((finish_s - start_s) / step_s) - 1)
        shares[rank] = steps * size
        heapq.heappush(next_ends, (start_s + (steps + 1) * step_s, rank))
    samples -= sum(shares.values())
    while samples:
        end_s, rank = next_ends[0]
        size = min(samples, speeds[rank][0])
        shares[rank], samples = shares[rank] + size, samples - size
        heapq.heapreplace(next_ends, (end_s + speeds[rank][1], rank))
    return shares


def _to_tuples(value: Any) -> Any:
    return tuple(map(_to_tuples, value)) if isinstance(value, list | tuple) else value
