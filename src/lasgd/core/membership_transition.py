"""The state transition at a membership change, as a pure function that real and simulated ranks share.

A rank that has completed the same rounds as the majority continues unchanged. Any other rank adopts the majority's
state and receives the average of the whole model before it contributes again. A returning rank keeps the progress that
it made while disconnected. A joining rank, which is new or was away for too long, replaces its model by the mean.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from lasgd.core.replica_health import Health
from lasgd.protocol import Count, Label, Rank

MAX_STEPS_ALONE = 300
"""A rank that took more local steps while disconnected discards them. Progress this stale is of little use, and after
a thousand steps it harms the model (docs/experiments.md)."""


@dataclass(frozen=True)
class MemberSyncState:
    """The state that a rank reports to the other ranks after a membership change."""

    rank: Rank
    generation: Label
    """The generation in which the rank completed its latest round. It is empty for a new rank."""
    round: Count
    """The number of completed rounds. Ranks with equal generation and round have the same run state."""
    health: Health = Health.HEALTHY
    steps_alone: Count = 0
    """The number of local steps since the rank's latest round."""
    has_ended: bool = False
    """Whether the rank knows that training has finished."""

    @property
    def has_model(self) -> bool:
        """Whether the rank has received the run's model completely."""
        return bool(self.generation) and self.health != Health.JOINING

    @property
    def keeps_progress(self) -> bool:
        """Whether the rank adds its local steps to the mean if it has missed rounds."""
        return self.has_model and self.health != Health.NOT_FINITE and self.steps_alone <= MAX_STEPS_ALONE


@dataclass(frozen=True)
class MembershipTransition:
    """Describes how the ranks resynchronize after a membership change."""

    source: int
    """The rank whose run state and fragment position all members adopt."""
    rejoining: Mapping[int, Health]
    """RETURNING or JOINING for each rank that has missed rounds."""
    health: Mapping[int, Health]
    """The same, plus the ranks that were catching up already. These start again, unless one of them is the source."""

    @property
    def has_joining_ranks(self) -> bool:
        """Whether any member lacks the latest mean."""
        return bool(self.health)


def plan_transition(members: Sequence[MemberSyncState], replays: bool = False) -> MembershipTransition | None:
    """Decides which rank the members synchronize with, and how. Returns None if no member has the model.

    The source is a rank that knows that training has finished, if there is one. Otherwise it belongs to the largest
    set of ranks with equal state, and has finite weights and is not catching up if that can be avoided. Ties go to the
    latest round, then to a healthy rank, then to the first one listed. If the run `replays` missed rounds, which is
    cheap, the ranks of a generation count as one set.
    """
    candidates = [member for member in members if member.has_model]
    if not candidates:
        return None
    votes = Counter((member.generation, replays or member.round) for member in candidates)
    source = min(
        candidates,
        key=lambda m: (
            not m.has_ended,
            m.health == Health.NOT_FINITE,
            m.health >= Health.JOINING,
            -votes[m.generation, replays or m.round],
            -m.round,
            m.health,
        ),
    )
    rejoining = {
        member.rank: Health.RETURNING if member.keeps_progress else Health.JOINING
        for member in members
        if (member.generation, member.round) != (source.generation, source.round)
    }
    health = {member.rank: Health(member.health) for member in members if member.health >= Health.JOINING} | rejoining
    if source.rank in health and not source.has_ended:  # no other rank is left from which it could get the mean
        health = {member.rank: Health.JOINING for member in members if member.health == Health.NOT_FINITE} | health
        health[source.rank] = Health.HEALTHY
    return MembershipTransition(source.rank, rejoining, health)
