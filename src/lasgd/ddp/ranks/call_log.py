"""Counts the collectives of a rank, and finds two ranks that call them in another order.

The ranks of a correct program pass through one sequence of collectives and backward passes. One
rank may be further along than another, but it is never ahead in one kind of call and behind in
another. That holds whenever the two positions were taken, so a comparison needs no timing.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Annotated, NamedTuple

import torch.distributed as dist
from msgspec import Meta

from lasgd.ddp.interception.program_calls import Call
from lasgd.network.messaging.protocol import Count, Label
from lasgd.system.threads import TrainingThread


class Position(NamedTuple):
    """How far one rank has come."""

    epoch: Count
    """How often the counting has begun. Only positions of the same epoch can be compared."""
    points: Count
    """The passes and the new wrappers."""
    groups: dict[Label, tuple[Count, Annotated[str, Meta(pattern="^[a-z_]{1,32}$")]]]
    """The number of collectives on each process group, and the name of the latest."""

    def count(self, group: str) -> int:
        """Returns the number of collectives on a process group."""
        return self.groups.get(group, (0, ""))[0]


class CallLog:
    """Counts the collectives of the training thread. Any thread may read `position`."""

    def __init__(self, node: Collection[int], thread: TrainingThread) -> None:
        """`node` has the ranks of this rank's machine."""
        self.position = Position(0, 0, {})
        self.between_machines = 0
        """The collectives so far on groups that have a rank of another machine."""
        self._node = set(node)
        self._thread = thread

    def restart(self) -> None:
        """Begins to count again. All ranks must call it at the same point."""
        self.position = Position(self.position.epoch + 1, 0, {})

    def add_point(self) -> None:
        """Counts a point at which the ranks compare their statuses."""
        self.position = self.position._replace(points=self.position.points + 1)

    def is_counted(self) -> bool:
        """Returns whether a collective that is called now has the same place on all ranks."""
        return self._thread.is_calling

    def spans_machines(self, group: object) -> bool:
        """Returns whether a process group has a rank of another machine."""
        return not self._node.issuperset(ranks_of(group))

    def add_call(self, call: Call) -> None:
        """Counts a collective."""
        if self.is_counted() and (name := group_name(call.group)):
            self.between_machines += self.spans_machines(call.group)
            latest = {name: (self.position.count(name) + 1, call.name)}
            self.position = self.position._replace(groups=self.position.groups | latest)


def group_name(group: object) -> str:
    """Returns the name that a process group has on all its ranks, or "" if it has none."""
    return dist.distributed_c10d._world.pg_names.get(group, "")  # pyright: ignore


def ranks_of(group: object) -> Collection[int]:
    """Returns the global ranks of a process group, or none if PyTorch does not know it."""
    return dist.distributed_c10d._world.pg_group_ranks.get(group, ())  # pyright: ignore


def groups_with(rank: int) -> list[str]:
    """Returns the names of this rank's process groups to which `rank` belongs too."""
    members = dist.distributed_c10d._world.pg_group_ranks.copy()
    return [group_name(group) for group, ranks in members.items() if rank in ranks]


def has_overtaken(own: Position, other: Position, groups: list[str]) -> bool:
    """Returns whether a rank has gone on training past a collective that the other has called."""
    is_behind = any(own.count(group) < other.count(group) for group in groups)
    return own.epoch == other.epoch and is_behind and own.points > other.points


def find_conflict(positions: dict[int, Position], groups: list[str]) -> str:
    """Describes how two ranks that share the `groups` differ in their order, or returns ""."""
    (rank, own), (other_rank, other) = sorted(positions.items())
    if own.epoch != other.epoch:
        return ""
    is_ahead = any(own.count(group) > other.count(group) for group in groups)
    is_behind = any(own.count(group) < other.count(group) for group in groups)
    if is_ahead and is_behind:
        return f"ranks {rank} and {other_rank} wait for each other in different process groups"
    for group in own.groups.keys() & other.groups.keys() & set(groups):
        count, name = own.groups[group]
        other_count, other_name = other.groups[group]
        if count == other_count and name != other_name:
            return f"rank {rank} has called {name} where rank {other_rank} has called {other_name}"
    return ""
