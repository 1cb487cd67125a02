"""Plans how ranks resynchronize after a membership change.

The source is the rank whose model holds the most training, however many ranks have another one. A
rank that has completed the same rounds as the source continues unchanged. Any other rank adopts the
source's state and receives the average of the whole model before it contributes again. A returning
rank keeps the progress that it made while disconnected. A joining rank, which is new or was away
for too long, replaces its model by the mean.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from lasgd.library.common.protocol import Count, Label, Rank
from lasgd.library.core.status.replica_health import Health

MAX_STEPS_ALONE = 300
"""A rank that took more local steps while disconnected discards them. Progress this stale is of
little use, and after a thousand steps it harms the model."""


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
    """The samples of its `steps_alone`."""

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
    """The same, plus the ranks that were catching up already. These start again, unless one of them
    is the source."""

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
    # A source that was catching up has the run state of the others, but not their latest mean.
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
