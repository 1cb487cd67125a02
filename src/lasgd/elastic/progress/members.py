"""Tracks the members of a run, and plans how they resynchronize after a membership change.

`RunMembership`, a part of `SharedRunState`, records the members, their health and their samples.

After a change, `plan_transition` chooses the source: the rank whose model holds the most training,
however many ranks have another model. A rank that has completed the same rounds as the source
continues unchanged. Any other rank adopts the source's state and receives the average of the whole
model before it contributes again. A returning rank keeps the progress that it made while
disconnected. A joining rank, which is new or was away for too long, replaces its model by the mean.

elastic/membership/manager.py carries out the change.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import astuple, dataclass
from typing import Any

import numpy as np

from lasgd.averaging.agreement.round_plan import Members
from lasgd.averaging.interface.status import (
    Health,
    RankRequestFlags,
    RankStatusField,
    flags_by_rank,
    has_health,
    has_mean,
    is_requested,
    unhealthy_ranks,
)
from lasgd.network.messaging.protocol import Count, Label, Rank


@dataclass(frozen=True)
class HealthIncident:
    """Records that `rank` became unhealthy in `round`, and began to recover from the mean."""

    rank: int
    round: int
    health: Health = Health.NOT_FINITE


@dataclass(frozen=True)
class MembershipChange:
    """Records which ranks joined the run and which were lost after `round`."""

    round: int
    joined: tuple[int, ...]
    lost: tuple[int, ...]


class RunMembership(Members):
    """The current and former members of a run, as of the latest round."""

    def __init__(self, members: Sequence[int]):
        super().__init__(members)
        self.change_due = False
        """True if the group must be reconfigured before the next round, as ranks join or leave."""
        self.extension_due = False
        """True if unfrozen parameters must be added to the flat vector before the next round."""
        self.changes: list[MembershipChange] = []
        self.health_incidents: list[HealthIncident] = []
        self.departed_samples = 0
        """The total samples processed by ranks that are no longer members."""
        self._member_samples: Any = ()  # in the order of `members`
        self._departed: dict[int, int] = {}  # the samples of former members, by rank

    @property
    def samples_by_rank(self) -> dict[int, int]:
        """The samples that each current or former member has processed, including repeated ones."""
        # There are no counts before the first round, so the lengths may differ.
        current = dict(zip(self.members, map(int, self._member_samples), strict=False))
        return self._departed | current

    @property
    def needs_leaving_ranks(self) -> bool:
        """Whether some ranks stay, and all of them still need the model from the leaving ranks."""
        staying = set(self.members) - self.leaving
        return bool(staying) and staying <= self.unhealthy

    # After a round

    def count_samples(self, table: np.ndarray) -> int:
        """Records each member's samples, and returns the total of current and former members."""
        # A copy, because the table's memory is reused in the next round.
        self._member_samples = table[:, RankStatusField.SAMPLES].copy()
        return self.departed_samples + int(self._member_samples.sum())

    def update_health(self, table: np.ndarray, round_: int) -> None:
        """Also records an incident for each member that has begun to recover."""
        for rank, health in unhealthy_ranks(table, self.members).items():
            if rank not in self.unhealthy and health is not Health.WRITTEN:
                self.health_incidents.append(HealthIncident(rank, round_, health))
        super().update_health(table, round_)

    def plan_changes(self, table: np.ndarray, has_ended: bool) -> None:
        """Decides what changes before the next round. Nothing changes once the run `has_ended`."""
        if has_ended:
            self.leaving = frozenset()
            self.extension_due = False
            self.change_due = False
            return
        self.leaving = self._find_leaving(table)
        self.extension_due = is_requested(table, RankRequestFlags.EXTEND)
        # Without a mean, a membership change makes a returning rank the source of the model.
        needs_source = not has_mean(table) and has_health(table, Health.RETURNING)
        self.change_due = needs_source or is_requested(table, RankRequestFlags.CHANGE)

    def _find_leaving(self, table: np.ndarray) -> frozenset[int]:
        if not is_requested(table, RankRequestFlags.LEAVING):
            return frozenset()
        has_taken_last_step = table[:, RankStatusField.LEFT] != 0
        is_leaving = flags_by_rank(table, RankRequestFlags.LEAVING)
        rows = (has_taken_last_step & is_leaving).nonzero()[0].tolist()
        return frozenset(self.members[row] for row in rows)

    # Between rounds

    def finish_extension(self) -> None:
        """Records that all members have added the unfrozen parameters to the flat vector."""
        self.extension_due = False
        # No rank has a latest mean of the new parameters, so all have to catch up as after a join.
        self.some_lack_mean = True

    def set_members(self, members: Sequence[int], some_lack_mean: bool, round_: int) -> None:
        """Records a membership change after `round_`."""
        # The samples of lost ranks remain counted.
        counts = self.samples_by_rank
        self._departed = {rank: samples for rank, samples in counts.items() if rank not in members}
        self.departed_samples = sum(self._departed.values())

        joined = tuple(sorted(set(members) - set(self.members)))
        lost = tuple(sorted(set(self.members) - set(members)))
        if joined or lost:
            self.changes.append(MembershipChange(round_, joined, lost))

        # Other threads pair these two by position, so both are computed before either changes.
        new_members = tuple(members)
        member_samples = [counts.get(rank, 0) for rank in members]
        self.members = new_members
        self._member_samples = member_samples

        self.some_lack_mean = some_lack_mean
        self.leaving = self.leaving.intersection(members)
        self.change_due = False
        self.extension_due = False

    def state_dict(self) -> dict[str, Any]:
        """Returns this part's entries of a `RunStateDict`."""
        # The flags are left out, because `set_members` follows and sets them.
        return {
            "members": list(self.members),
            "counted": list(self.samples_by_rank.items()),
            "changes": [astuple(change) for change in self.changes],
            "unhealthy": sorted(self.unhealthy),
            "leaving": sorted(self.leaving),
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Loads this part's entries of a `RunStateDict`."""
        # This includes the members until `set_members` separates them from the former ones.
        self._departed = dict(map(tuple, state["counted"]))
        self.members = tuple(state["members"])
        self._member_samples = [self._departed.get(rank, 0) for rank in self.members]
        self.changes = [
            MembershipChange(round_, tuple(joined), tuple(lost))
            for round_, joined, lost in state["changes"]
        ]
        self.unhealthy = frozenset(state["unhealthy"])
        self.leaving = frozenset(state["leaving"])


# Resynchronization after a membership change


MAX_STEPS_ALONE = 300
"""A rank that took more local steps than this while disconnected discards them. Progress this stale
is of little use, and after a thousand steps it harms the model."""


@dataclass(frozen=True)
class MemberSyncState:
    """The state that a rank reports to the other ranks after a membership change."""

    rank: Rank
    generation: Label
    """The generation in which the rank completed its latest round. It is empty for a new rank."""
    round: Count
    """The number of completed rounds. Ranks with equal generation and round have the same run
    state."""
    health: Health = Health.HEALTHY
    steps_alone: Count = 0
    """The number of local steps since the rank's latest round."""
    has_ended: bool = False
    """Whether the rank knows that training has finished."""
    samples: Count = 0
    """The samples of all ranks in the latest mean that the rank has received completely."""
    samples_alone: Count = 0
    """The number of samples that the rank has trained on since its latest round."""

    @property
    def has_model(self) -> bool:
        """Whether the rank has received the run's model completely."""
        return bool(self.generation) and self.health != Health.JOINING

    @property
    def keeps_progress(self) -> bool:
        """Whether the rank adds its local steps to the mean if it has missed rounds."""
        return (
            self.has_model
            and self.health != Health.NOT_FINITE
            and self.steps_alone <= MAX_STEPS_ALONE
        )

    @property
    def samples_at_stake(self) -> int:
        """The samples of the model that this rank gives up if it has to adopt another rank's."""
        if self.keeps_progress:
            return self.samples
        return self.samples + self.samples_alone


@dataclass(frozen=True)
class MembershipTransition:
    """Describes how the ranks resynchronize after a membership change."""

    source: int
    """The rank whose run state and fragment position all members adopt."""
    rejoining: Mapping[int, Health]
    """RETURNING or JOINING for each rank that has missed rounds."""
    health: Mapping[int, Health]
    """The new health of the `rejoining` ranks, and of the ranks that were catching up already. The
    latter restart their recovery, except for the source, which becomes HEALTHY."""

    @property
    def some_lack_mean(self) -> bool:
        """Whether any member lacks the latest mean."""
        return bool(self.health)


def plan_transition(members: Sequence[MemberSyncState]) -> MembershipTransition | None:
    """Decides which rank the members synchronize with, and how.

    Returns None if no member has the model.
    """
    candidates = [member for member in members if member.has_model]
    if not candidates:
        return None
    source = _choose_source(candidates)
    # A source that was catching up has the other ranks' run state, but not their latest mean.
    shares_mean = source.health < Health.JOINING or source.has_ended
    rejoining = {}
    for member in members:
        has_same_rounds = (member.generation, member.round) == (source.generation, source.round)
        if member is source or (has_same_rounds and shares_mean):
            continue
        rejoining[member.rank] = Health.RETURNING if member.keeps_progress else Health.JOINING

    health = {}
    for member in members:
        if member.health >= Health.JOINING:
            health[member.rank] = Health(member.health)
    health.update(rejoining)
    if not shares_mean:
        # The run continues with the source's model, so the source has nothing to catch up on.
        health[source.rank] = Health.HEALTHY
    return MembershipTransition(source.rank, rejoining, health)


def _choose_source(candidates: Sequence[MemberSyncState]) -> MemberSyncState:
    """Returns the rank whose model the run continues with. Ties go to the first one listed."""
    set_sizes = Counter((member.generation, member.round) for member in candidates)

    # The criteria are in descending order of importance.
    def preference(member: MemberSyncState) -> tuple[int, ...]:
        return (
            member.has_ended,  # some ranks may have parts of the final average already
            member.health != Health.NOT_FINITE,
            member.samples_at_stake,
            member.health < Health.JOINING,
            member.round,  # a round can add earlier steps to the mean without counting new samples
            set_sizes[member.generation, member.round],  # the fewest ranks have to catch up
            -member.health,
        )

    return max(candidates, key=preference)
