"""Live statistics of a run and its ranks, as returned by `averaging.stats()`.

They are derived from the status header that every round already all-reduces, so they need no extra
communication.
"""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, fields
from typing import Literal

import numpy as np
from torch import Tensor

from lasgd.library.communication.network.messenger import LinkStatus
from lasgd.library.core.replica import Replica
from lasgd.library.core.run_state import SharedRunState
from lasgd.library.core.status_header import (
    HEADER_COLUMNS,
    RankMetricField,
    RankStatusField,
    full_row,
)
from lasgd.library.runtime.monitoring.checksum import ChecksumVerifier
from lasgd.library.runtime.monitoring.stall_detector import StallDetector

WINDOW_S = 10.0
"""Throughput is measured over the last one to two windows of this many seconds."""

MAX_FLAT_RANKS = 32
"""The maximum number of ranks in `TrainingStats.flat`, because trackers plot one curve per value.
"""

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
    stalled_s: float = 0.0
    """Seconds since this rank's last local step if it is stalled, and 0 otherwise."""
    route: str | None = None
    """How the calling rank reaches this one: "direct", "relay" or "none". It is None for itself,
    and with Gloo."""
    bytes_per_s: float | None = None
    """The recent rate from the calling rank to this one while there was data to send. Peers share
    one uplink."""
    round_trip_s: float | None = None
    """The recent round-trip time between the calling rank and this one, including queueing."""


@dataclass(frozen=True)
class LostRank:
    """A former member of an elastic run, which has failed, is unreachable or has left."""

    rank: int
    round: int
    """The number of rounds that were complete when it was dropped."""
    samples: int
    """Samples that it had processed until then."""


@dataclass(frozen=True)
class TrainingStats:
    """The live statistics of a run and all its ranks. Values that are not known yet are None."""

    samples: int
    """Samples that all ranks together had processed at the latest round."""
    budget: int
    """The total samples of the run. For a time budget this is an extrapolation, and 0 at the start.
    """
    progress: float
    """The fraction of the budget that has been used, from 0 to 1."""
    samples_per_s: float | None
    """Samples per second of all ranks together, over the latest 10 to 20 seconds."""
    rounds: int
    """The number of completed averaging rounds."""
    round_s: float | None
    """Seconds that the latest round took."""
    round_limit_s: float | None
    """The current round timeout in seconds, after which an unresponsive rank is considered lost."""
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
    the others."""
    per_node: bool = False
    """True if the ranks of a node train synchronously. `ranks` then has one entry per node."""
    lost: Sequence[LostRank] = ()
    """The former members that have not returned, in the order in which they were lost. They are not
    in `ranks`."""

    @property
    def own(self) -> RankStats:
        """The statistics of the calling rank."""
        return next(row for row in self.ranks if row.rank == self.rank)

    def flat(self) -> dict[str, float]:
        """Returns all known values as a flat dict for loggers, with keys like `run/loss` and `rank 0/steps_per_s`.

        `state` is replaced by `is_training`, which is 1 or 0. Only the first 32 ranks are included.
        """
        values = {f"run/{name}": getattr(self, name) for name in _RUN_FIELDS}
        values["run/lost_ranks"] = len(self.lost)
        for row in self.ranks[:MAX_FLAT_RANKS]:
            values |= {f"rank {row.rank}/{name}": getattr(row, name) for name in _RANK_FIELDS}
            values[f"rank {row.rank}/is_training"] = int(row.state == "training")
        return {name: value for name, value in values.items() if value is not None}


_RUN_FIELDS = tuple(
    field.name
    for field in fields(TrainingStats)
    if field.name not in ("wire", "rank", "ranks", "per_node", "lost")
)
_RANK_FIELDS = tuple(
    field.name for field in fields(RankStats) if field.name not in ("rank", "state", "route")
)


_EMPTY_HEADER = np.zeros((0, HEADER_COLUMNS))


class RankStatusHistory:
    """Stores all ranks' status rows from the latest round and from an earlier one, to compute their throughput.

    The communicator updates it after each round. Any thread may read it, because stored tables are
    never modified.
    """

    def __init__(self, members: Sequence[int]) -> None:
        self.round_limit_s: float | None = None
        """The timeout of the latest round in seconds."""
        self.stall_detector = StallDetector()
        self.checksum_verifier = ChecksumVerifier()
        # the last row of every rank that was a member, should it return
        self._last_rows: dict[int, np.ndarray] = {}
        self.headers: tuple[Sequence[int], np.ndarray, np.ndarray] = (
            (),
            _EMPTY_HEADER,
            _EMPTY_HEADER,
        )
        """The members, their header from 10 to 20 seconds ago, and their latest header. Initially
        all zeros."""
        self.set_members(members)

    def begin_round(self, timeout_s: float) -> None:
        """Records the timeout of the round that begins."""
        self.round_limit_s = timeout_s

    def set_members(self, members: Sequence[int]) -> None:
        """Sets the ranks that participate from the next round on.

        New ranks start at zero steps and samples.
        """
        old_members, _, latest = self.headers
        self._last_rows.update(zip(old_members, latest, strict=True))
        new = np.zeros(HEADER_COLUMNS)
        new[RankMetricField.LOSS], new[RankStatusField.ELAPSED_S] = (
            math.nan,
            latest[:, RankStatusField.ELAPSED_S].max(initial=0.0),
        )
        table = np.stack([self._last_rows.get(rank, new) for rank in members])
        self._history = deque([(time.monotonic(), table)], maxlen=2)
        self.headers = (members, table, table)

    @property
    def latest(self) -> np.ndarray:
        """The status table of the latest round, with one row (steps, samples, timings) per member rank."""
        return self.headers[2]

    def update(self, header: Tensor) -> None:
        """Stores a copy of one round's per-rank status table, and checks for stalled ranks and checksum mismatches."""
        latest = header.numpy().copy()
        now_s = time.monotonic()
        if now_s - self._history[-1][0] >= WINDOW_S:
            self._history.append((now_s, latest))
        self.headers = (self.headers[0], self._history[0][1], latest)
        self.stall_detector.update(self.headers[0], latest, now_s)
        self.checksum_verifier.update(self.headers[0], latest)


def stats(
    rank: int,
    replica: Replica,
    run_state: SharedRunState,
    peer_stats: RankStatusHistory,
    links: Mapping[int, LinkStatus],
    per_node: bool = False,
) -> TrainingStats:
    """Builds the run's statistics from all ranks' latest status and this rank's live values, on any thread."""
    (members, earlier, latest), counters = peer_stats.headers, replica.counters
    latest = latest.copy()
    rounds_s = [seconds for seconds in latest[:, RankStatusField.ROUND_S].tolist() if seconds]
    # This rank's own counters are newer than the latest round.
    if rank in members:
        latest[members.index(rank)] = full_row(
            counters, weight=0.0, health=replica.health, round_s=0.0, num_fragments=0
        )
    if run_state.end is not None:
        latest[:, RankStatusField.LEFT] = 1
    row_pairs = list(zip(earlier.tolist(), latest.tolist(), strict=True))
    stalled = peer_stats.stall_detector.stalled
    rows = [
        _rank_stats(member, *row, stalled.get(member, 0.0), links.get(member))
        for member, row in zip(members, row_pairs, strict=False)
    ]
    speeds = [_speed(*pair, RankStatusField.SAMPLES) for pair in row_pairs]
    known = [speed for speed in speeds if speed is not None]
    # Ranks without a measurement are assumed to be as fast as the others.
    samples_per_s = len(rows) * sum(known) / len(known) if any(known) else None
    elapsed_s = max(run_state.elapsed_s, counters.elapsed_s)
    losses = [row.loss for row in rows if row.loss is not None]
    lost_rounds = {
        lost: change.round
        for change in run_state.changes
        for lost in change.lost
        if lost not in members
    }
    samples_by_rank = run_state.samples_by_rank
    left_s = None
    lost = [
        LostRank(each, round_, samples_by_rank.get(each, 0)) for each, round_ in lost_rounds.items()
    ]
    if run_state.budget_s is not None:
        left_s = max(0.0, run_state.budget_s - elapsed_s)
    elif samples_per_s is not None and run_state.expected_samples:
        left_s = max(0, run_state.expected_samples - run_state.samples) / samples_per_s
    return TrainingStats(
        samples=run_state.samples,
        budget=run_state.expected_samples,
        progress=run_state.progress,
        samples_per_s=samples_per_s,
        rounds=run_state.round,
        round_s=min(rounds_s, default=None),  # the last rank to enter the round did not wait
        round_limit_s=peer_stats.round_limit_s,
        fragments=len(replica.fragments),
        wire=run_state.wire,
        elapsed_s=elapsed_s,
        left_s=0.0 if run_state.end is not None else left_s,
        loss=sum(losses) / len(losses) if losses else None,
        rank=rank,
        ranks=rows,
        per_node=per_node,
        lost=sorted(lost, key=lambda each: each.round),
    )


def _rank_stats(
    rank: int,
    earlier: Sequence[float],
    latest: Sequence[float],
    stalled_s: float = 0.0,
    link: LinkStatus | None = None,
) -> RankStats:
    loss = latest[RankMetricField.LOSS]
    state: State = "stalled" if stalled_s else "training"
    return RankStats(
        rank=rank,
        state="recovering"
        if latest[RankStatusField.UNHEALTHY]
        else "left"
        if latest[RankStatusField.LEFT]
        else state,
        local_steps=int(latest[RankStatusField.LOCAL_STEPS]),
        steps_per_s=_speed(earlier, latest, RankStatusField.LOCAL_STEPS),
        samples=int(latest[RankStatusField.SAMPLES]),
        staleness_steps=latest[RankMetricField.STALENESS_STEPS],
        waited_s=latest[RankMetricField.WAITED_S],
        loss=loss if math.isfinite(loss) else None,
        stalled_s=stalled_s,
        route=link.route if link else None,
        bytes_per_s=(link and link.bytes_per_s) or None,
        round_trip_s=(link and link.round_trip_s) or None,
    )


def _speed(
    earlier: Sequence[float], latest: Sequence[float], column: RankStatusField
) -> float | None:
    """Returns the steps or samples per second between two status reports of a rank, or None while the count is 0."""
    if not latest[column]:
        return None
    seconds = latest[RankStatusField.ELAPSED_S] - earlier[RankStatusField.ELAPSED_S]
    return (latest[column] - earlier[column]) / seconds if seconds > 0 else 0.0
