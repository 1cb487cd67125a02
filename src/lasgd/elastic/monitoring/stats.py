"""Live statistics of a run and its ranks, as returned by `averaging.stats()`.

They are derived from the status header that every round already all-reduces, so they need no extra
communication.

To add a statistic, give `TrainingStats` or `RankStats` a field. It then appears in progress.jsonl,
and in the trackers if it is a number. Compute it in `stats` or in `_rank_stats`, unless other ranks
cannot derive its value. In that case, count it in `RankCounters` and add it to `SHARED_STATISTICS`,
both in averaging/interface/status.py.
"""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, fields
from numbers import Real
from typing import Any, Literal, NamedTuple

import numpy as np
from torch import Tensor

from lasgd.averaging.interface.status import (
    HEADER_COLUMNS,
    SHARED_STATISTICS,
    STATISTIC_COLUMNS,
    RankStatusField,
    full_row,
)
from lasgd.averaging.model.replica import Replica
from lasgd.elastic.monitoring.watchdogs import StallDetector
from lasgd.elastic.progress.shared_state import SharedRunState
from lasgd.network.messaging.messenger import LinkStatus

WINDOW_S = 10.0
"""Throughput is measured over the last one to two windows of this many seconds."""


State = Literal["training", "stalled", "recovering", "left"]


@dataclass(frozen=True)
class RankStats:
    """The live statistics of one rank. Values that are not known yet are None."""

    rank: int
    state: State
    """`stalled`: no local step for far longer than usual. `recovering`: the rank has diverged or
    just joined, and is collecting the other ranks' mean. `left`: its training loop has ended."""
    local_steps: int
    """Optimizer steps since the start of the run."""
    steps_per_s: float | None
    """Local steps per second, waiting included, over the latest 10 to 20 seconds."""
    samples: int
    """Samples that this rank has processed since the start of the run."""
    staleness_steps: float
    """Local steps between taking a snapshot and applying its correction, averaged over about ten
    merges."""
    waited_s: float
    """Seconds for which this rank's training was blocked by the network, a lock or another rank."""
    loss: float | None
    """The mean of the `loss` values that this rank recently passed to `averaging.log`."""

    route: str | None = None
    """How the calling rank reaches this rank: "direct", "relay" or "none". It is None for the
    calling rank itself, and with Gloo."""

    bytes_per_s: float | None = None
    """The recent throughput from the calling rank to this rank while there was data to send. Peers
    share one uplink."""

    round_trip_s: float | None = None
    """The recent round-trip time between the calling rank and this rank, including queueing."""


@dataclass(frozen=True)
class TrainingStats:
    """The live statistics of a run and all its ranks. Values that are not known yet are None."""

    samples: int
    """Samples that all ranks together had processed at the latest round."""
    budget: int
    """The total samples of the run. For a time budget, it is extrapolated, and 0 at the start."""
    progress: float
    """The fraction of the budget that has been used, from 0 to 1."""
    samples_per_s: float | None
    """Samples per second of all ranks together, over the latest 10 to 20 seconds."""
    rounds: int
    """The number of completed averaging rounds."""
    fragments: int
    """The number of fragments that the model is split into. Each round averages one."""
    wire: str
    """The current wire format, such as "fp32" or "sparse"."""
    elapsed_s: float
    """Seconds since the start of the run, including the time before it was resumed from a
    checkpoint."""
    left_s: float | None
    """The estimated seconds until the run ends, at its current throughput."""
    loss: float | None
    """Mean of the ranks' `loss`."""
    rank: int
    """The rank on which these statistics were collected."""
    ranks: Sequence[RankStats]
    """The statistics of each rank, in rank order: current for this rank, as of the latest round for
    the other ranks."""
    lost: Sequence[int] = ()
    """The former members of an elastic run that have failed, are unreachable or have left."""

    @property
    def own(self) -> RankStats:
        """The statistics of the calling rank."""
        return next(row for row in self.ranks if row.rank == self.rank)

    def flat(self) -> dict[str, float]:
        """Returns all known numbers by keys like `run/loss` and `rank 0/steps_per_s`, for loggers.

        `state` is replaced by `is_training`, which is 1 or 0.
        """
        values = _numeric_fields(self, "run")
        values["run/lost_ranks"] = len(self.lost)
        for row in self.ranks:
            values |= _numeric_fields(row, f"rank {row.rank}")
            values[f"rank {row.rank}/is_training"] = int(row.state == "training")
        return values


def _numeric_fields(record: TrainingStats | RankStats, prefix: str) -> dict[str, float]:
    """Returns the fields of `record` that a tracker can plot."""
    values = {}
    for field in fields(record):
        value = getattr(record, field.name)
        is_number = isinstance(value, Real) and not isinstance(value, bool)
        if is_number and field.name != "rank":
            values[f"{prefix}/{field.name}"] = value
    return values


class StatusHeaders(NamedTuple):
    """The latest status table and an earlier table. Each has one row per member."""

    members: Sequence[int]
    earlier: np.ndarray  # from one to two windows ago
    latest: np.ndarray


class RankStatusHistory:
    """Stores all ranks' status from the latest round and from an earlier round, to compute speeds.

    The communicator updates it after each round. Any thread may read it, because `headers` is
    replaced in one assignment and its tables are never modified.
    """

    def __init__(self, members: Sequence[int], rank: int, warn: Callable[[str], None]) -> None:
        self.stall_detector = StallDetector(rank, warn)
        empty = np.zeros((0, HEADER_COLUMNS))
        self.headers = StatusHeaders((), empty, empty)
        # The last row of every rank that has been a member, in case it returns.
        self._last_rows: dict[int, np.ndarray] = {}
        # The time and the table at the start of the previous window and of the current one.
        self._window_starts: deque[tuple[float, np.ndarray]] = deque(maxlen=2)
        self.set_members(members)

    def set_members(self, members: Sequence[int]) -> None:
        """Sets the ranks that participate from the next round on.

        New ranks start at zero steps and samples.
        """
        old_members, _, latest = self.headers
        self._last_rows.update(zip(old_members, latest, strict=True))
        new_row = np.zeros(HEADER_COLUMNS)
        for name, statistic in SHARED_STATISTICS.items():
            new_row[STATISTIC_COLUMNS[name]] = statistic.initial
        # A new rank's speed is measured from now, not from the start of the run.
        new_row[RankStatusField.ELAPSED_S] = latest[:, RankStatusField.ELAPSED_S].max(initial=0.0)
        table = np.stack([self._last_rows.get(rank, new_row) for rank in members])
        self._window_starts.clear()
        self._window_starts.append((time.perf_counter(), table))
        self.headers = StatusHeaders(members, table, table)

    def update(self, header: Tensor) -> None:
        """Stores a copy of a round's status table, and checks it for stalls."""
        members = self.headers.members
        latest = header.numpy().copy()
        now_s = time.perf_counter()
        window_start_s, _ = self._window_starts[-1]
        if now_s - window_start_s >= WINDOW_S:
            self._window_starts.append((now_s, latest))
        _, earlier = self._window_starts[0]
        self.headers = StatusHeaders(members, earlier, latest)
        self.stall_detector.update(members, latest, now_s)


def stats(
    rank: int,
    replica: Replica,
    run_state: SharedRunState,
    peer_stats: RankStatusHistory,
    links: Mapping[int, LinkStatus],
) -> TrainingStats:
    """Builds the statistics from the latest round and this rank's live values, on any thread."""
    headers = peer_stats.headers  # read once, because the communicator replaces it
    earlier_rows = headers.earlier.tolist()
    latest_rows = _current_table(headers, rank, replica, run_state).tolist()
    stalled = peer_stats.stall_detector.stalled

    ranks = []
    speeds = []
    for member, earlier, latest in zip(headers.members, earlier_rows, latest_rows, strict=True):
        ranks.append(_rank_stats(member, earlier, latest, member in stalled, links.get(member)))
        speeds.append(_speed(earlier, latest, RankStatusField.SAMPLES))

    samples_per_s = _total_speed(speeds)
    elapsed_s = max(run_state.elapsed_s, replica.counters.elapsed_s)
    return TrainingStats(
        samples=run_state.samples,
        budget=run_state.expected_samples,
        progress=run_state.progress,
        samples_per_s=samples_per_s,
        rounds=run_state.round,
        fragments=len(replica.fragments),
        wire=run_state.wire,
        elapsed_s=elapsed_s,
        left_s=_left_s(run_state, elapsed_s, samples_per_s),
        loss=_mean_loss(ranks),
        rank=rank,
        ranks=ranks,
        lost=sorted(run_state.membership.samples_by_rank.keys() - set(headers.members)),
    )


def _rank_stats(
    rank: int,
    earlier: Sequence[float],
    latest: Sequence[float],
    is_stalled: bool,
    link: LinkStatus | None = None,
) -> RankStats:
    """Builds the statistics of one rank from two of its status rows."""
    shared: dict[str, Any] = {}
    for name, column in STATISTIC_COLUMNS.items():
        shared[name] = latest[column] if math.isfinite(latest[column]) else None
    if link is not None:
        shared["route"] = link.route
        # A link reports 0 until it has a measurement.
        shared["bytes_per_s"] = link.bytes_per_s or None
        shared["round_trip_s"] = link.round_trip_s or None
    return RankStats(
        rank=rank,
        state=_state(latest, is_stalled),
        local_steps=int(latest[RankStatusField.LOCAL_STEPS]),
        steps_per_s=_speed(earlier, latest, RankStatusField.LOCAL_STEPS),
        samples=int(latest[RankStatusField.SAMPLES]),
        **shared,
    )


def _current_table(
    headers: StatusHeaders, rank: int, replica: Replica, run_state: SharedRunState
) -> np.ndarray:
    """Returns a copy of the latest status table, updated with what this rank has learned since."""
    table = headers.latest.copy()
    if rank in headers.members:
        table[headers.members.index(rank)] = full_row(
            replica.counters, weight=0.0, health=replica.health, round_s=0.0, is_typical=False
        )
    if run_state.end is not None:
        table[:, RankStatusField.LEFT] = 1
    return table


def _state(row: Sequence[float], is_stalled: bool) -> State:
    if row[RankStatusField.UNHEALTHY]:
        return "recovering"
    if row[RankStatusField.LEFT]:
        return "left"
    if is_stalled:
        return "stalled"
    return "training"


def _speed(
    earlier: Sequence[float], latest: Sequence[float], column: RankStatusField
) -> float | None:
    """Returns the rate of a counter between two status rows of a rank, or None if it is still 0."""
    if not latest[column]:
        return None
    seconds = latest[RankStatusField.ELAPSED_S] - earlier[RankStatusField.ELAPSED_S]
    if seconds > 0:
        return (latest[column] - earlier[column]) / seconds
    return 0.0  # a rank's clock advances only at its steps


def _total_speed(speeds: Sequence[float | None]) -> float | None:
    known = [speed for speed in speeds if speed is not None]
    if not any(known):
        return None
    # Ranks without a measurement are assumed to be as fast as the others.
    return len(speeds) * sum(known) / len(known)


def _left_s(
    run_state: SharedRunState, elapsed_s: float, samples_per_s: float | None
) -> float | None:
    if run_state.end is not None:
        return 0.0
    if run_state.budget.seconds is not None:
        return max(0.0, run_state.budget.seconds - elapsed_s)
    if samples_per_s is None or not run_state.expected_samples:
        return None
    return max(0, run_state.expected_samples - run_state.samples) / samples_per_s


def _mean_loss(ranks: Sequence[RankStats]) -> float | None:
    losses = [row.loss for row in ranks if row.loss is not None]
    if not losses:
        return None
    return sum(losses) / len(losses)
