"""Exchanges the programs' progress in every round, and agrees on the model that they save.

Nothing tells whether a checkpoint is a program's last, so every one holds a snapshot of the mean
that all ranks have:
 1. A program that is about to evaluate or save asks for a snapshot at its position, unless the
    newest one covers that.
 2. All ranks see the request in the same round. After one more cycle, the mean contains the
    requester's last steps.
 3. All ranks copy the latest mean between the same two rounds. Only the requester has waited.
 4. A program reports the snapshot that it uses until shortly after its next step, and all ranks
    keep that one too.
 5. When the first program ends, the snapshot that it uses is the result of the run.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
from torch import Tensor

from lasgd.library.common.protocol import require
from lasgd.library.core.flat_layout import FlatLayout
from lasgd.library.core.rank_counters import RankRequestFlags
from lasgd.library.runtime.engine.rank_context import RankContext

MAX_LEARNING_RATES = 4
"""The learning rates of this many parameter groups are sent."""

MAX_EXACT_INTEGER = 2**53
"""The status header consists of float64 values, which represent all integers up to this one."""


class Position(NamedTuple):
    """How far a program has trained since it was started."""

    epochs: float = 0.0
    steps: int = 0

    @property
    def is_epoch_end(self) -> bool:
        """Whether the program has just completed a pass over its loader."""
        return self.epochs > 0 and self.epochs == int(self.epochs)

    def covers(self, other: Position) -> bool:
        """Returns whether a snapshot at this position also serves a program that is at `other`.

        Ranks reach the end of an epoch after different numbers of steps, and a given step in
        different epochs.
        """
        if self.is_epoch_end and self.epochs >= other.epochs:
            return True
        if other.is_epoch_end:
            if self.epochs >= other.epochs:
                return True
            # A program that saves every n steps may happen to complete an epoch in that step.
            return not self.is_epoch_end and self.steps == other.steps
        return self.steps >= other.steps


class ProgramStatus(NamedTuple):
    """The state of one rank's program."""

    position: Position = Position()
    wants_snapshot: bool = False
    has_ended: bool = False
    exceeds_length: bool = False
    """Whether the program has ever taken more batches in a pass than its loader's length."""
    snapshot_round: int = 0
    """Identifies the snapshot that the program has used since one of its last steps, or is 0."""
    learning_rates: Sequence[float] = ()

    def encode(self) -> list[float]:
        """Returns the rank's additional columns of the status header."""
        # All ranks must send equally many columns.
        rates = list(self.learning_rates[:MAX_LEARNING_RATES])
        rates += [0.0] * (MAX_LEARNING_RATES - len(rates))
        return [
            *self.position,
            self.wants_snapshot,
            self.has_ended,
            self.exceeds_length,
            self.snapshot_round,
            *rates,
        ]

    @staticmethod
    def decode(row: Sequence[float], rank: int) -> ProgramStatus:
        """Parses the result of `encode`. Raises MalformedMessageError."""
        is_valid = all(math.isfinite(value) and 0 <= value <= MAX_EXACT_INTEGER for value in row)
        require(is_valid, f"rank {rank}", "the status of its program", "a value is out of range")
        epochs, steps, wants_snapshot, has_ended, exceeds_length, snapshot_round, *rates = row
        return ProgramStatus(
            Position(epochs, int(steps)),
            wants_snapshot=bool(wants_snapshot),
            has_ended=bool(has_ended),
            exceeds_length=bool(exceeds_length),
            snapshot_round=int(snapshot_round),
            learning_rates=rates,
        )


@dataclass(frozen=True, eq=False)
class Snapshot:
    """A copy of the mean of all replicas."""

    position: Position
    layout: FlatLayout
    vector: Tensor  # (D,) on the CPU
    round: int
    """The number of rounds that precede it."""


class StatusExchange:
    """Adds the programs' status to the header of every round, as a `HeaderExtension`.

    The communicator calls its methods, and any thread may read its attributes.
    """

    def __init__(self, context: RankContext, own_status: Callable[[], ProgramStatus]):
        """`own_status` must be thread-safe."""
        self.statuses: dict[int, ProgramStatus] = {}
        """The status of every member in the latest round."""
        self.snapshot: Snapshot | None = None
        """The newest snapshot, or the result of the run."""
        self.ended_by: int | None = None
        """The rank whose program has ended first. No snapshot is taken after that."""
        self.is_flexible = False
        """Whether any rank has ever reported `exceeds_length`."""
        self.changed = threading.Event()
        """Set when `snapshot` or `ended_by` changes."""
        self._context = context
        self._own_status = own_status
        self._requested: Position | None = None
        self._in_use: dict[int, Snapshot] = {}  # older snapshots that a program uses, by round
        self._rounds_left = 0  # until the requested snapshot is taken
        self._layout = context.replica.layout  # at the time of the request

    @property
    def is_urgent(self) -> bool:
        """Whether a program waits for the next rounds, which then follow without a pause."""
        return self._requested is not None or self.ended_by is not None

    def has_snapshot(self, position: Position) -> bool:
        """Returns whether the newest snapshot covers `position`."""
        return self.snapshot is not None and self.snapshot.position.covers(position)

    def copy_mean(self, position: Position) -> Snapshot:
        """Returns a copy of this rank's latest mean.

        It is equal on all ranks only between the same two rounds.
        """
        replica = self._context.replica
        assert replica.latest_mean is not None
        vector = replica.store.wait_mean_on_host(replica.latest_mean.values)
        return Snapshot(position, replica.layout.of(vector), vector, self._context.run_state.round)

    def row(self) -> list[float]:
        """Takes a snapshot if one is due, and returns this rank's columns for the next round."""
        if self._requested is not None and self._rounds_left == 0:
            if not self._context.replica.health.is_joining:  # which has no complete mean yet
                self._take_snapshot(self._requested)
            self._requested = None
        status = self._own_status()
        # The training thread may not have noticed the new snapshot yet. Its request must not cause
        # another one.
        is_waiting = status.wants_snapshot and not self.has_snapshot(status.position)
        return status._replace(wants_snapshot=is_waiting).encode()

    def _take_snapshot(self, position: Position) -> None:
        if self.snapshot is not None:
            self._in_use[self.snapshot.round] = self.snapshot
        self.snapshot = self.copy_mean(position)
        self.changed.set()

    def update(self, members: Sequence[int], table: np.ndarray) -> None:
        """Processes the columns of all `members` after a round."""
        rows = zip(members, table.tolist(), strict=True)
        # The dict is replaced and never modified, because the training thread iterates over it.
        self.statuses = {rank: ProgramStatus.decode(row, rank) for rank, row in rows}
        statuses = self.statuses.values()
        self.is_flexible |= any(status.exceeds_length for status in statuses)
        used = {status.snapshot_round for status in statuses}
        self._in_use = {number: kept for number, kept in self._in_use.items() if number in used}

        ended = [rank for rank, status in self.statuses.items() if status.has_ended]
        requests = [status.position for status in statuses if status.wants_snapshot]
        replica = self._context.replica
        if self.ended_by is not None:
            # The run stops one round after the end, when every rank knows of it.
            self._context.replica.counters.request(RankRequestFlags.END)
        elif ended:
            self._end_run(ended[0])
        elif self._requested is not None and replica.layout is self._layout:
            self._rounds_left -= 1
        elif requests:
            # A cycle has one round per fragment. A new layout has other fragments, so the count
            # then starts again.
            self._requested = max(requests)
            self._rounds_left = len(replica.fragments)
            self._layout = replica.layout

    def _end_run(self, rank: int) -> None:
        # The snapshot is set first, because the training thread takes it for the result of the run
        # as soon as it sees `ended_by`.
        self.snapshot = self._in_use.get(self.statuses[rank].snapshot_round, self.snapshot)
        self.ended_by = rank
        self._requested = None
        self.changed.set()

    def set_members(self, members: Sequence[int]) -> None:
        """Restarts a snapshot in progress, because some members may have missed its request."""
        self._requested = None
