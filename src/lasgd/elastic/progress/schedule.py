"""Assigns every sample of a run to exactly one rank, in proportion to the ranks' speeds.

The samples of a run are numbered by their *position* in the concatenation of all passes over the
dataset. Each epoch is divided among the ranks so that all should finish it at the same time. Every
round then updates the schedule from the ranks' reports, with the same result on all ranks:

    trained samples             leave the rank's queue
    a rank is nearly finished   it takes unreserved samples from the ends of the other queues
    a rank is lost or has left  its queue is divided among the other ranks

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

import numpy as np
from msgspec import Meta

from lasgd.averaging.interface.status import OWNER_COLUMN
from lasgd.elastic.progress.ranges import Range, Ranges, count, split, subtract, union
from lasgd.errors import DataError, PeerError
from lasgd.network.messaging.protocol import MAX_SECONDS, Count, PositiveCount, Rank

LOW_WATERMARK = 3
"""A rank gets more samples when it has no more than this multiple of its reservation left in an
epoch."""

MAX_PAUSE_S = 10.0
"""At the end of the run, a rank that has paused for this long also loses the samples that it has
reserved."""

MAX_EPOCHS_AHEAD = 2**13
"""How many epochs may be divided at once. More would take minutes, and only false
reports call for them."""

_Ranges = list[tuple[Count, Count]]
_StepSeconds = Annotated[float, Meta(ge=1e-12, le=MAX_SECONDS)]


class ScheduleState(TypedDict):
    """The form in which a `SampleSchedule` is sent to other ranks."""

    dataset: tuple[Count, int]
    epoch: tuple[PositiveCount, PositiveCount]
    limit: Count | None
    speeds: list[tuple[Rank, tuple[PositiveCount, _StepSeconds]]]
    queues: list[tuple[Rank, _Ranges]]
    unassigned: _Ranges
    frontier: Count


class SamplerReport(NamedTuple):
    """One rank's input to the schedule, sent in the status header of every round.

    The counts refer to the rank's queue of samples.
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
    """The size of the dataset and the seed of its order. Both must be equal on all ranks."""
    epoch: tuple[int, int]
    """The samples per epoch, as a numerator and a denominator."""
    limit: int | None
    """The number of positions in the run, or None if the run has a time budget."""
    speeds: Mapping[int, tuple[int, float]]
    """The samples and seconds per optimizer step of each rank that takes samples."""
    queues: Mapping[int, Ranges] = field(default_factory=dict)
    """The untrained positions of each rank, in training order. No range crosses the boundary of an
    epoch."""
    unassigned: Ranges = ()
    """Untrained positions below `frontier` that no rank has."""
    frontier: int = 0
    """The first position of the first epoch that has not been divided yet."""

    @classmethod
    def create(
        cls,
        dataset: tuple[int, int],
        epoch: tuple[int, int],
        limit: int | None,
        batch_sizes: Mapping[int, int],
        trained: Ranges = (),
    ) -> SampleSchedule:
        """Returns the initial schedule, in which all ranks count as equally fast.

        It leaves out the sorted positions that a checkpoint has `trained`.
        """
        speeds = {rank: (size, 1.0) for rank, size in batch_sizes.items()}
        schedule = cls(dataset, epoch, limit, speeds)
        frontier = 0
        if trained:
            last_trained = trained[-1][1] - 1
            frontier = schedule.epoch_end(last_trained)

        # The gaps between the trained positions are cut at the boundaries of epochs.
        unassigned = []
        for begin, end in subtract([(0, frontier)], trained):
            while begin < end:
                cut = min(end, schedule.epoch_end(begin))
                unassigned.append((begin, cut))
                begin = cut
        schedule = replace(schedule, unassigned=tuple(unassigned), frontier=frontier)
        return schedule._with_unassigned_divided({})

    @property
    def is_exhausted(self) -> bool:
        """Whether the last epoch has been divided, so that more samples only come from peers."""
        return self.frontier == self.limit

    @cached_property
    def trained(self) -> Ranges:
        """The positions that have been reported as trained, sorted."""
        return subtract([(0, self.frontier)], union(self._untrained_ranges()))

    def _untrained_ranges(self) -> list[Range]:
        """Returns the untrained positions below `frontier`, in no particular order."""
        ranges = list(self.unassigned)
        for queue in self.queues.values():
            ranges += queue
        return ranges

    def queue(self, rank: int) -> Ranges:
        """Returns the untrained positions that are assigned to `rank`, in training order."""
        return self.queues.get(rank, ())

    def epoch_end(self, position: int) -> int:
        """Returns the first position after the epoch that contains `position`, or the limit."""
        end = self._epoch_begin(self._epoch_index(position) + 1)
        if self.limit is None:
            return end
        return min(end, self.limit)

    def _epoch_begin(self, index: int) -> int:
        numerator, denominator = self.epoch
        return index * numerator // denominator

    def _epoch_index(self, position: int) -> int:
        """Returns the last index whose `_epoch_begin` is at most `position`."""
        numerator, denominator = self.epoch
        return ((position + 1) * denominator - 1) // numerator

    def _in_epoch_order(self, ranges: Ranges) -> Ranges:
        """Returns `ranges` sorted by epoch. The ranges of one epoch keep their order."""
        return tuple(sorted(ranges, key=lambda span: self.epoch_end(span[0])))

    def extended(self, rank: int, samples: int) -> SampleSchedule:
        """Returns the schedule with more epochs divided, until `rank` has `samples` queued."""
        if rank not in self.speeds:
            return self
        schedule = self
        epochs = 0
        while not schedule.is_exhausted and count(schedule.queue(rank)) < samples:
            epochs += 1
            if epochs > MAX_EPOCHS_AHEAD:
                raise PeerError(
                    f"rank {rank} needs {samples:,} samples, which {MAX_EPOCHS_AHEAD:,} more "
                    "epochs do not provide. A rank has reported a false speed or "
                    f"position. Batch sizes and step times: {self.speeds}"
                )
            begin = schedule.frontier
            end = schedule.epoch_end(schedule.frontier)
            schedule = replace(schedule, unassigned=((begin, end),), frontier=end)
            schedule = schedule._balanced(begin, end, sorted(self.speeds), {})
        return schedule

    def updated(self, reports: Mapping[int, SamplerReport]) -> SampleSchedule:
        """Returns the schedule after a round with these `reports`.

        A rank without a report has been lost.
        """
        # Each rank has divided further epochs by itself, and its report refers to that queue.
        schedule = self
        for rank, report in reports.items():
            schedule = schedule.extended(rank, report.reserved)

        # Trained samples leave the queues. Ranks that take no more samples return the rest.
        active = {rank: report for rank, report in reports.items() if report.batch_size}
        queues = {}
        unassigned = list(schedule.unassigned)
        for rank, queue in schedule.queues.items():
            report = reports.get(rank, SamplerReport())
            _, untrained = split(queue, report.trained)
            if rank in active:
                queues[rank] = untrained
            else:
                unassigned += untrained

        measured_s = [report.step_s for report in active.values() if report.step_s]
        typical_s = statistics.median_low(measured_s or [1.0])
        speeds = {}
        remaining = {}  # the reports, with counts that refer to the shortened queues
        for rank, report in active.items():
            speeds[rank] = (report.batch_size, report.step_s or typical_s)
            remaining[rank] = report._replace(trained=0, reserved=report.reserved - report.trained)

        schedule = replace(
            schedule, speeds=speeds, queues=queues, unassigned=tuple(sorted(unassigned))
        )
        schedule = schedule._with_unassigned_divided(remaining)
        if not measured_s:
            # No reservation rests on a measurement yet, so moving samples could repeat them.
            return schedule
        return schedule._rebalanced(remaining)

    def _with_unassigned_divided(self, reports: Mapping[int, SamplerReport]) -> SampleSchedule:
        """Divides the samples that no rank has, such as those of lost ranks."""
        if not self.unassigned or not self.speeds:
            return self
        schedule = self
        epoch_ends = sorted({self.epoch_end(begin) for begin, _ in self.unassigned})
        for end in epoch_ends:
            begin = schedule.unassigned[0][0]
            schedule = schedule._balanced(begin, end, sorted(self.speeds), reports)
        # These samples precede those of later epochs, even if the later ones are reserved.
        queues = {rank: self._in_epoch_order(queue) for rank, queue in schedule.queues.items()}
        return replace(schedule, queues=queues)

    def _rebalanced(self, reports: Mapping[int, SamplerReport]) -> SampleSchedule:
        """Moves samples to ranks that are about to finish an epoch.

        Otherwise queues stay as they are.
        """
        epoch_ends = set()
        for queue in self.queues.values():
            epoch_ends.update(self.epoch_end(first) for first, _ in queue)

        schedule = self
        begin = 0
        for end in sorted(epoch_ends):
            # A rank that may have started a later epoch gets no more samples of this one.
            ranks = []
            for rank in sorted(reports):
                reserved, _ = split(schedule.queue(rank), reports[rank].reserved)
                if all(first < end for first, _ in reserved):
                    ranks.append(rank)
            if len(ranks) > 1 and any(schedule._is_low(r, end, reports[r]) for r in ranks):
                schedule = schedule._balanced(begin, end, ranks, reports)
            begin = end

        # No later epoch keeps a rank busy at the end of the run, so all epochs are balanced as one.
        if self.is_exhausted and any(
            schedule._is_low(r, self.frontier, reports[r]) for r in reports
        ):
            final_reports = dict(reports)
            for rank, report in reports.items():
                if report.paused_s > MAX_PAUSE_S:
                    final_reports[rank] = report._replace(reserved=0)
            schedule = schedule._balanced(0, self.frontier, sorted(reports), final_reports)
        return schedule

    def _is_low(self, rank: int, end: int, report: SamplerReport) -> bool:
        """Returns whether `rank` is about to run out of positions below `end`."""
        remaining = count(span for span in self.queue(rank) if span[0] < end)
        return remaining <= LOW_WATERMARK * report.reserved

    def _balanced(
        self, begin: int, end: int, ranks: Sequence[int], reports: Mapping[int, SamplerReport]
    ) -> SampleSchedule:
        """Divides the unreserved positions from `begin` to `end` among `ranks`.

        Each rank keeps the front of its queue.
        """
        # Each queue has three parts, of which only the middle one is divided anew.
        before: dict[int, Ranges] = {}
        within: dict[int, Ranges] = {}
        after: dict[int, Ranges] = {}
        starts_s = {}  # when each rank will reach its middle part
        for rank in ranks:
            size, step_s = self.speeds[rank]
            report = reports.get(rank, SamplerReport())
            reserved, rest = self._split_reserved(rank, report.reserved)
            before[rank] = reserved + tuple(span for span in rest if span[0] < begin)
            within[rank] = tuple(span for span in rest if begin <= span[0] < end)
            after[rank] = tuple(span for span in rest if span[0] >= end)
            starts_s[rank] = report.paused_s + count(before[rank]) / size * step_s

        pool = tuple(span for span in self.unassigned if span[0] < end)
        samples = count(pool) + sum(map(count, within.values()))
        shares = _divide(samples, starts_s, self.speeds)

        # Ranks with more than their share put the excess into the pool, and the others take it.
        for rank in ranks:
            within[rank], excess = split(within[rank], shares[rank])
            pool += excess
        queues = dict(self.queues)
        for rank in ranks:
            taken, pool = split(pool, shares[rank] - count(within[rank]))
            share = self._in_epoch_order(within[rank] + taken)
            queues[rank] = before[rank] + share + after[rank]

        unassigned = tuple(span for span in self.unassigned if span[0] >= end)
        return replace(self, queues=queues, unassigned=unassigned)

    def _split_reserved(self, rank: int, samples: int) -> tuple[Ranges, Ranges]:
        """Splits a rank's queue after `samples`, rounded up to whole steps of their last epoch."""
        reserved, _ = split(self.queue(rank), samples)
        padding = 0
        if reserved:
            last_end = self.epoch_end(reserved[-1][0])
            in_last_epoch = count(span for span in reserved if self.epoch_end(span[0]) == last_end)
            batch_size, _ = self.speeds[rank]
            padding = -in_last_epoch % batch_size
        return split(self.queue(rank), samples + padding)

    def find_defect(self) -> str | None:
        """Returns why a schedule from another rank is inconsistent, or None."""
        if self.limit is not None and self.frontier > self.limit:
            return "it has divided more samples than the run has"
        ranges = self._untrained_ranges()
        for begin, end in ranges:
            if not begin < end <= min(self.frontier, self.epoch_end(begin)):
                return "a range of samples is empty or too long"
        if count(union(ranges)) != count(ranges):
            return "a sample is assigned twice"
        return None

    def state_dict(self) -> dict[str, Any]:
        """Returns the schedule in a JSON-serializable form, for a joining rank."""
        state = {member.name: getattr(self, member.name) for member in fields(self)}
        return state | {"speeds": list(self.speeds.items()), "queues": list(self.queues.items())}

    @classmethod
    def from_state_dict(cls, state: Mapping[str, Any]) -> SampleSchedule:
        """Returns the schedule whose `state_dict` is `state`."""
        values: Any = {name: _to_tuples(value) for name, value in state.items()}
        values["speeds"] = dict(values["speeds"])
        values["queues"] = dict(values["queues"])
        return cls(**values)


def check_datasets(datasets: Mapping[str, tuple[int, int]]) -> None:
    """Raises DataError unless all owners have the same dataset.

    A dataset is given as its size and a key of its order. (0, 0) means that it is not shared.
    """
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
            problem = f"{first} and {owner} have different seeds or numbers of epochs"
        raise DataError(
            f"{problem}. Ranks that divide one dataset need the same data in the same order. If "
            "each machine has its own data, use no ElasticSampler and pass "
            'weighting="shard"'
        )


def _divide(
    samples: int, starts_s: Mapping[int, float], speeds: Mapping[int, tuple[int, float]]
) -> dict[int, int]:
    """Divides `samples` so that ranks that start at `starts_s` finish as early as possible.

    All shares but one are multiples of the rank's batch size. Floats are added one by one, because
    the result of `sum` depends on the version of Python.
    """
    # The time at which all would finish if samples were divisible. Ranks that start later than
    # that get nothing.
    rate = 0.0
    head_start = 0.0
    finish_s = math.inf
    for rank in sorted(starts_s, key=starts_s.__getitem__):
        if starts_s[rank] < finish_s:
            size, step_s = speeds[rank]
            rate = rate + size / step_s
            head_start = head_start + size / step_s * starts_s[rank]
            finish_s = (samples + head_start) / rate

    # Each rank gets the whole steps that it completes until then.
    shares = {}
    next_ends = []
    for rank, start_s in starts_s.items():
        size, step_s = speeds[rank]
        # One step fewer, so that rounding errors cannot assign too many samples.
        steps = max(0, math.floor((finish_s - start_s) / step_s) - 1)
        shares[rank] = steps * size
        heapq.heappush(next_ends, (start_s + (steps + 1) * step_s, rank))

    # The rest goes, one step at a time, to the rank that would complete that step first.
    samples -= sum(shares.values())
    while samples:
        end_s, rank = next_ends[0]
        size = min(samples, speeds[rank][0])
        shares[rank] += size
        samples -= size
        heapq.heapreplace(next_ends, (end_s + speeds[rank][1], rank))
    return shares


def _to_tuples(value: Any) -> Any:
    """Converts nested lists, as JSON has them, to nested tuples."""
    if isinstance(value, list | tuple):
        return tuple(map(_to_tuples, value))
    return value


_REPORT_COLUMN = OWNER_COLUMN + 2  # after the size and the hash of the dataset


def shared_datasets(table: np.ndarray, members: Sequence[int]) -> dict[str, tuple[int, int]]:
    """Returns each rank's dataset for `check_datasets`; empty if no rank shares its dataset."""
    columns = table[:, OWNER_COLUMN:_REPORT_COLUMN]
    if not columns.any():
        return {}
    datasets = {}
    for rank, (size, order_hash) in zip(members, columns.tolist(), strict=True):
        datasets[f"rank {rank}"] = (int(size), int(order_hash))
    return datasets


def sampler_reports(table: np.ndarray, members: Sequence[int]) -> dict[int, SamplerReport]:
    """Returns each rank's input to the sample schedule."""
    reports = {}
    for rank, row in zip(members, table[:, _REPORT_COLUMN:].tolist(), strict=True):
        trained, reserved, size, step_s, paused_s = row
        reports[rank] = SamplerReport(int(trained), int(reserved), int(size), step_s, paused_s)
    return reports
