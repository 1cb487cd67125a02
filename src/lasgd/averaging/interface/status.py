"""The status header, which every round all-reduces: its columns, and how to fill and read them.

The header is a table with one row per member. It is float64, because float32 cannot represent
sample counts above 2^24 exactly.

Each rank fills only its own row. The sum of all ranks' headers is the status table. All ranks
receive the same table, so the functions that read it return the same values on every rank.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Sequence
from enum import IntEnum, auto
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from lasgd.averaging.interface.rank_counters import (
    SHARED_STATISTICS,
    RankCounters,
    RankRequestFlags,
)
from lasgd.averaging.model.health import Health
from lasgd.elastic.state.schedule import SamplerReport
from lasgd.network.messaging.protocol import MAX_SECONDS, malformed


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


SAMPLER_COLUMN = max(RankMetricField) + 1
"""The first of the columns with the rank's `SampleSchedule.dataset` and its `SamplerReport`."""

NO_SAMPLER = (0, 0, *SamplerReport())

HEADER_COLUMNS = SAMPLER_COLUMN + len(NO_SAMPLER)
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
    sampler: tuple[float, ...] = NO_SAMPLER,
) -> tuple[float, ...]:
    """Returns a real rank's row: `header_row`, then the monitoring and sampler columns."""
    statistics = [statistic.read(counters) for statistic in SHARED_STATISTICS.values()]
    return (
        *header_row(counters, weight, health, round_s, is_typical),
        *statistics,
        counters.first_batch,
        counters.scheduled_lr,
        *sampler,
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

_REPORT_COLUMN = SAMPLER_COLUMN + 2  # after the size and the hash of the dataset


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


def shared_datasets(table: np.ndarray, members: Sequence[int]) -> dict[str, tuple[int, int]]:
    """Returns each rank's dataset for `check_datasets`; empty if no rank shares its dataset."""
    columns = table[:, SAMPLER_COLUMN:_REPORT_COLUMN]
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


def _measured_values(column: np.ndarray) -> list[float]:
    """Returns the positive values of a column in which 0 means "not measured yet"."""
    return [value for value in column.tolist() if value > 0]
