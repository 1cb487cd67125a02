"""What a replica remembers of one fragment: where its elements lie, and what the residual r holds for them.

              correct                 show
    empty ──────────────> correction ──────> empty, or `rest` where the parameters are too coarse to show all of r
    rest  ──────────────> correction
    any   ─replace──────> replacement ─show─> empty

x are the rank's parameters, z is what the rank contributes to a mean. The communicator corrects and replaces, the
training thread shows, and each holds the replica's lock while it does.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum

from lasgd.core.fragment_views import FragmentViews
from lasgd.errors import ProtocolError


class ResidualState(Enum):
    """What r holds in a fragment."""

    EMPTY = "r counts as 0, whatever its memory contains"
    CORRECTION = "z = x + r, and x does not show the latest correction yet"
    REST = "z = x + r, and x shows as much of r as its precision allows"
    REPLACEMENT = "z = r, and x will become r"


MOVES: dict[tuple[ResidualState, str], ResidualState] = {
    (ResidualState.EMPTY, "correct"): ResidualState.CORRECTION,
    (ResidualState.CORRECTION, "correct"): ResidualState.CORRECTION,
    (ResidualState.REST, "correct"): ResidualState.CORRECTION,
    (ResidualState.REPLACEMENT, "correct"): ResidualState.REPLACEMENT,
    **{(holds, "replace"): ResidualState.REPLACEMENT for holds in ResidualState},
    (ResidualState.CORRECTION, "show"): ResidualState.EMPTY,
    (ResidualState.CORRECTION, "show in part"): ResidualState.REST,
    (ResidualState.REPLACEMENT, "show"): ResidualState.EMPTY,
    (ResidualState.EMPTY, "load"): ResidualState.REST,
    (ResidualState.REST, "load"): ResidualState.REST,
}
"""Every legal move. Any other raises ProtocolError."""

_UNSEEN = (ResidualState.CORRECTION, ResidualState.REPLACEMENT)


@dataclass(slots=True)
class FragmentState:
    """One fragment of one replica."""

    window: FragmentViews
    holds: ResidualState = ResidualState.EMPTY
    sent_step: int = 0
    """Local steps when the latest snapshot was taken."""
    unseen_since_step: int = 0
    """Local steps at the snapshot of the oldest correction that x does not show yet."""
    awaits_mean: bool = False
    """The rank sits out, and has not taken the others' mean of this fragment yet."""

    @property
    def is_unseen(self) -> bool:
        """The residual holds something that the next step boundary can show."""
        return self.holds in _UNSEEN

    def move(self, event: str) -> None:
        """Makes a legal move. Raises ProtocolError for any other, and changes nothing then."""
        after = MOVES.get((self.holds, event))
        if after is None:
            where = self.window.fragment.index
            raise ProtocolError(f"fragment {where}: {event!r} cannot happen when its residual is {self.holds.name}")
        if after in _UNSEEN and not self.is_unseen:
            self.unseen_since_step = self.sent_step
        self.holds = after

    def continue_from(self, before: Sequence[FragmentState]) -> None:
        """Takes over the state of the fragments that covered these elements before the vector was cut anew."""
        found = {record.holds for record in before}
        # If only some fragments hold a replacement, the rank is sitting out, and takes the others' mean of every new
        # fragment anyway. An empty one may be joined with others, because its r has been set to 0.
        order = (ResidualState.REPLACEMENT, ResidualState.CORRECTION, ResidualState.REST, ResidualState.EMPTY)
        self.holds = next(holds for holds in order if holds in found)
        self.unseen_since_step = min((record.unseen_since_step for record in before if record.is_unseen), default=0)
