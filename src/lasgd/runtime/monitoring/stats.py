"""What a run can tell about itself at any moment: `averaging.stats()`.

The ranks' rows are in the header that every round sums over all ranks (core/run_state.py), so nothing travels for them.
"""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, fields
from typing import Literal

import numpy as np
from torch import Tensor

from lasgd.core.header import HEADER_COLUMNS, Column, StatsColumn, full_row
from lasgd.core.replica import Replica
from lasgd.core.run_state import RunState
from lasgd.runtime.monitoring.checksum import ChecksumVerifier
from lasgd.runtime.monitoring.stall_detector import StallDetector

WINDOW_S = 10.0
"""Speeds are those of the latest 10 to 20 seconds; of less where the run is younger."""

FLAT_RANKS = 32
"""Most ranks that `Stats.flat` has: a logger draws a curve for each of their numbers."""

State = Literal["training", "standing still", "sitting out", "left"]


@dataclass(frozen=True)
class RankStats:
    """What is known of one rank. None stands for what is not known yet."""

    rank: int
    state: State
    """`standing still`: it has taken no local step for far longer than its steps take. `sitting out`: it holds NaN or
    Inf or has run away, and takes the others' mean. `left`: its loop has ended."""
    local_steps: int
    """Optimizer steps since the start of the run."""
    steps_per_s: float | None
    """Local steps per second, waiting included, over the latest 10 to 20 seconds."""
    samples: int
    """Samples that it has processed since the start of the run."""
    staleness_steps: float
    """Local steps between a snapshot and the merge of its correction, average of about the latest ten merges."""
    waited_s: float
    """Seconds for which its training has stood still because of the network, a lock or another rank."""
    loss: float | None
    """Mean of the `loss` that it has lately given to `averaging.log`."""
    stalled_s: float = 0.0
    """Seconds since its latest local step, if it is standing still."""


@dataclass(frozen=True)
class Stats:
    """A run and its ranks. None stands for what is not known yet."""

    samples: int
    """Samples that all ranks together had processed at the latest round."""
    budget: int
    """Samples of the whole run; where the budget is in seconds, an estimate, and 0 at the start."""
    progress: float
    """Share of the budget that is used, 0 to 1."""
    samples_per_s: float | None
    """Samples per second of all ranks together, over the latest 10 to 20 seconds."""
    rounds: int
    """Finished rounds."""
    round_s: float | None
    """Seconds that the latest round took."""
    round_limit_s: float | None
    """Seconds that a round may take before a silent rank is taken for lost."""
    fragments: int
    """Parts of the model, of which each round averages one."""
    wire: str
    """The number format in which averages travel."""
    elapsed_s: float
    """Seconds since the start of the run, earlier parts of a resumed run included."""
    left_s: float | None
    """Seconds that the run will still take, at its present speed."""
    loss: float | None
    """Mean of the ranks' `loss`."""
    rank: int
    """The rank that asks."""
    ranks: Sequence[RankStats]
    """A row for every rank, in their order: the asking rank's as of now, the others' as of the latest round."""
    per_node: bool = False
    """Whether the ranks of a node train together. Then `ranks` has one row for each node, under one of its ranks."""

    @property
    def own(self) -> RankStats:
        """The row of the rank that asks."""
        return next(row for row in self.ranks if row.rank == self.rank)

    def flat(self) -> dict[str, float]:
        """All known numbers in one flat dict, for any logger: `run/samples_per_s`, `rank 0/steps_per_s` and so on.

        In place of `state`, ranks have `is_training`, which is 1 or 0. Only the first 32 ranks are in it.
        """
        found = {f"run/{name}": getattr(self, name) for name in _OF_RUN}
        for row in self.ranks[:FLAT_RANKS]:
            found |= {f"rank {row.rank}/{name}": getattr(row, name) for name in _OF_RANK}
            found[f"rank {row.rank}/is_training"] = int(row.state == "training")
        return {name: value for name, value in found.items() if value is not None}


_OF_RUN = tuple(field.name for field in fields(Stats) if field.name not in ("wire", "rank", "ranks", "per_node"))
_OF_RANK = tuple(field.name for field in fields(RankStats) if field.name not in ("rank", "state"))


_NOTHING = np.zeros((0, HEADER_COLUMNS))


class PeerStats:
    """What all ranks said of themselves in the latest round, and in one some seconds earlier, for their speeds.

    The communicator takes in each round. Any thread may read: a table never changes once it is here.
    """

    def __init__(self, members: Sequence[int]) -> None:
        self.round_limit_s: float | None = None
        """Seconds that the latest round was given."""
        self.stall_detector, self.checksum_verifier = StallDetector(), ChecksumVerifier()
        self._seen: dict[int, np.ndarray] = {}  # the last row of every rank that was a member, should it return
        self.told: tuple[Sequence[int], np.ndarray, np.ndarray] = ((), _NOTHING, _NOTHING)
        """Who takes part, their table of 10 to 20 seconds ago, and the latest one, both (members, columns).

        Before the first round, and soon after it, tables hold nothing but zeros."""
        self.set_members(members)

    def set_members(self, members: Sequence[int]) -> None:
        """From the next round on, the ranks `members` take part. Those who are new begin now, with zeros."""
        before, _, latest = self.told
        self._seen.update(zip(before, latest, strict=True))
        new = np.zeros(HEADER_COLUMNS)
        new[StatsColumn.LOSS], new[Column.ELAPSED_S] = math.nan, latest[:, Column.ELAPSED_S].max(initial=0.0)
        table = np.stack([self._seen.get(rank, new) for rank in members])
        self._marks = deque([(time.monotonic(), table)], maxlen=2)
        self.told = (members, table, table)

    @property
    def earlier(self) -> np.ndarray:
        """What all ranks said 10 to 20 seconds ago, (members, columns)."""
        return self.told[1]

    @property
    def latest(self) -> np.ndarray:
        """What all ranks said in the latest round, (members, columns)."""
        return self.told[2]

    def update(self, header: Tensor) -> None:
        """Copies the summed header of one round."""
        latest, now_s = header.numpy().copy(), time.monotonic()
        if now_s - self._marks[-1][0] >= WINDOW_S:
            self._marks.append((now_s, latest))
        self.told = (self.told[0], self._marks[0][1], latest)
        self.stall_detector.update(self.told[0], latest, now_s)
        self.checksum_verifier.update(self.told[0], latest)


def stats(rank: int, replica: Replica, run_state: RunState, peer_stats: PeerStats, per_node: bool = False) -> Stats:
    """Puts together what this rank knows. Any thread may call it. `per_node`: as in `Stats`."""
    (members, earlier, latest), counters = peer_stats.told, replica.counters
    latest = latest.copy()
    rounds_s = [seconds for seconds in latest[:, Column.ROUND_S].tolist() if seconds]
    # What this rank knows of itself is newer than the latest round.
    if rank in members:
        latest[members.index(rank)] = full_row(counters, weight=0.0, health=replica.health, round_s=0.0, parts=0)
    if run_state.end is not None:
        latest[:, Column.LEFT] = 1
    told = list(zip(earlier.tolist(), latest.tolist(), strict=True))
    standing = peer_stats.stall_detector.standing
    rows = [_rank(number, *row, standing.get(number, 0.0)) for number, row in zip(members, told, strict=False)]
    speeds = [_speed(*of_rank, Column.SAMPLES) for of_rank in told]
    known = [speed for speed in speeds if speed is not None]
    # A rank of which nothing is known yet is taken for as fast as the others.
    samples_per_s = len(rows) * sum(known) / len(known) if any(known) else None
    elapsed_s = max(run_state.elapsed_s, counters.elapsed_s)
    losses = [row.loss for row in rows if row.loss is not None]
    left_s = None
    if run_state.budget_s is not None:
        left_s = max(0.0, run_state.budget_s - elapsed_s)
    elif samples_per_s is not None:
        left_s = max(0, run_state.expected_samples - run_state.samples) / samples_per_s
    return Stats(
        samples=run_state.samples,
        budget=run_state.expected_samples,
        progress=run_state.progress,
        samples_per_s=samples_per_s,
        rounds=run_state.round,
        round_s=min(rounds_s, default=None),  # the rank that joined last waited for nobody
        round_limit_s=peer_stats.round_limit_s,
        fragments=len(replica.fragments),
        wire=run_state.wire,
        elapsed_s=elapsed_s,
        left_s=0.0 if run_state.end is not None else left_s,
        loss=sum(losses) / len(losses) if losses else None,
        rank=rank,
        ranks=rows,
        per_node=per_node,
    )


def _rank(rank: int, earlier: Sequence[float], latest: Sequence[float], stalled_s: float = 0.0) -> RankStats:
    loss = latest[StatsColumn.LOSS]
    state: State = "standing still" if stalled_s else "training"
    return RankStats(
        rank=rank,
        state="sitting out" if latest[Column.UNHEALTHY] else "left" if latest[Column.LEFT] else state,
        local_steps=int(latest[Column.LOCAL_STEPS]),
        steps_per_s=_speed(earlier, latest, Column.LOCAL_STEPS),
        samples=int(latest[Column.SAMPLES]),
        staleness_steps=latest[StatsColumn.STALENESS_STEPS],
        waited_s=latest[StatsColumn.WAITED_S],
        loss=loss if math.isfinite(loss) else None,
        stalled_s=stalled_s,
    )


def _speed(earlier: Sequence[float], latest: Sequence[float], column: Column) -> float | None:
    """How much is added to a rank's count per second; None before its first step, and 0 where it stands still."""
    if not latest[column]:
        return None
    seconds = latest[Column.ELAPSED_S] - earlier[Column.ELAPSED_S]
    return (latest[column] - earlier[column]) / seconds if seconds > 0 else 0.0
