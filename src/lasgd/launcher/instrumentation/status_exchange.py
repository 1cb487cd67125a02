"""Exchanges the programs' progress in every round, and agrees on the snapshots of the mean that they evaluate and save.

Nothing tells whether a checkpoint is a program's last, so every one holds a snapshot that all ranks
have:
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
from lasgd.library.runtime.engine.rank_context import RankContext

MAX_LEARNING_RATES = 4
"""The learning rates of this many parameter groups are sent."""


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
            return self.epochs >= other.epochs or (
                not self.is_epoch_end and self.steps == other.steps
            )
        return self.steps >= other.steps


class ProgramStatus(NamedTuple):
    """The state of one rank's program."""

    position: Position = Position()
    wants_snapshot: bool = False
    has_ended: bool = False
    exceeds_length: bool = False
    snapshot_round: int = 0
    """Identifies the snapshot that the program has used since one of its last steps, or is 0."""
    learning_rates: Sequence[float] = ()

    def encode(self) -> list[float]:
        """Returns the rank's additional columns of the status header."""
        rates = [*self.learning_rates, *[0.0] * MAX_LEARNING_RATES][:MAX_LEARNING_RATES]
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
        is_valid = all(math.isfinite(value) and 0 <= value <= 2**53 for value in row)
        require(is_valid, f"rank {rank}", "the status of its program", "a value is out of range")
        epochs, steps, wants_snapshot, has_ended, exceeds_length, snapshot_round, *rates = row
        flags = bool(wants_snapshot), bool(has_ended), bool(exceeds_length)
        return ProgramStatus(Position(epochs, int(steps)), *flags, int(snapshot_round), rates)


@dataclass(frozen=True, eq=False)
class Snapshot:
    """A copy of the mean of all replicas."""

    position: Position
    layout: FlatLayout
    vector: Tensor  # (D,) on the CPU
    round: int
    """The number of rounds that precede it."""


class StatusExchange:
    """A `HeaderExtension`.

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
        self._in_use: dict[int, Snapshot] = {}  # by round
        self._rounds_left = 0
        self._layout = context.replica.layout

    @property
    def is_urgent(self) -> bool:
        """Whether a program waits for the next rounds, which then follow each other without a pause."""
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
        vector = replica.latest_mean.values.to("cpu", copy=True)
        return Snapshot(position, replica.layout.of(vector), vector, self._context.run_state.round)

    def row(self) -> list[float]:
        """Takes a snapshot if one is due, and returns this rank's columns for the round that begins."""
        if self._requested is not None and self._rounds_left == 0:
            if not self._context.replica.health.is_joining:
                if self.snapshot is not None:
                    self._in_use[self.snapshot.round] = self.snapshot
                self.snapshot = self.copy_mean(self._requested)
                self.changed.set()
            self._requested = None
        status = self._own_status()
        is_waiting = status.wants_snapshot and not self.has_snapshot(status.position)
        return status._replace(wants_snapshot=is_waiting).encode()

    def update(self, members: Sequence[int], table: np.ndarray) -> None:
        """Processes the columns of all `members` after a round."""
        rows = zip(members, table.tolist(), strict=True)
        self.statuses = {rank: ProgramStatus.decode(row, rank) for rank, row in rows}
        self.is_flexible |= any(status.exceeds_length for status in self.statuses.values())
        ended = [rank for rank, status in self.statuses.items() if status.has_ended]
        requests = [status.position for status in self.statuses.values() if status.wants_snapshot]
        used = {status.snapshot_round for status in self.statuses.values()}
        self._in_use = {number: each for number, each in self._in_use.items() if number in used}
        replica = self._context.replica
        if self.ended_by is not None:
            # one round later, when every rank knows of the end
            self._context.replica.counters.wants_stop = True
        elif ended:
            self.snapshot = self._in_use.get(self.statuses[ended[0]].snapshot_round, self.snapshot)
            self.ended_by = ended[0]
            self._requested = None
            self.changed.set()
        elif self._requested is not None and replica.layout is self._layout:
            self._rounds_left -= 1
        elif requests:
            self._requested, self._rounds_left, self._layout = (
                max(requests),
                len(replica.fragments),
                replica.layout,
            )

    def set_members(self, members: Sequence[int]) -> None:
        """Starts a snapshot in progress again, because some members may have missed its request."""
        self._requested = None
