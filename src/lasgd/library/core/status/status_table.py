"""Reads the status table: the summed status header of a round, with one row per member.

status_header.py defines the columns. All ranks receive the same table, so these functions return
the same values on all of them.
"""

from __future__ import annotations

import statistics
from collections.abc import Sequence

import numpy as np

from lasgd.library.core.samples.sample_schedule import SamplerReport
from lasgd.library.core.status.rank_counters import RankRequestFlags
from lasgd.library.core.status.replica_health import Health
from lasgd.library.core.status.status_header import SAMPLER_COLUMN, RankStatusField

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
    """Returns the duration of the round before this one, or 0 if no rank has measured it."""
    # The minimum, because the rank that entered the round last did not wait for any other.
    return min(_measured_values(table[:, RankStatusField.ROUND_S]), default=0.0)


def round_cpu_steps(table: np.ndarray) -> float:
    """Returns the CPU time of a round in local steps, for the typical rank that knows its step."""
    columns = table[:, [RankStatusField.ROUND_CPU_S, RankStatusField.STEP_S]].tolist()
    steps = [cpu_s / step_s for cpu_s, step_s in columns if step_s > 0]
    return statistics.median_high(steps) if steps else 0.0


def samples_per_s_by_rank(table: np.ndarray) -> np.ndarray:
    """Returns each rank's throughput during its steps, or 0 if it has not measured one."""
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
    """Returns the argument of `check_datasets`, or nothing if no rank shares its dataset."""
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
