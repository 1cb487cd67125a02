"""Decides which of the two rules for external writes applies, as a part of `SharedRunState`.

external_writes.py describes the rules, and carries them out on each rank.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from lasgd.averaging.interface.rank_counters import RankRequestFlags
from lasgd.averaging.interface.status import RankStatusField, flags_by_rank, is_requested


class WritePlan:
    """The response to the external writes that the ranks have reported in the latest round."""

    def __init__(self) -> None:
        self.leader: int | None = None
        """The lowest healthy rank, whose values count, or None if no rank has reported a write."""
        self.has_leader_written = False
        """Whether the leader has reported a write, so that all ranks take its values now."""
        self.are_recurring = False
        """Whether writes keep replacing the whole model. Outer momentum then stays off."""

    def update(self, table: np.ndarray, members: Sequence[int]) -> None:
        """Reads the status `table` of a round."""
        self.are_recurring |= is_requested(table, RankRequestFlags.RECURRING_WRITES)
        self.leader = None
        self.has_leader_written = False
        if not is_requested(table, RankRequestFlags.WRITES):
            return
        row = int(table[:, RankStatusField.UNHEALTHY].argmin())
        self.leader = members[row]
        self.has_leader_written = bool(flags_by_rank(table, RankRequestFlags.WRITES)[row])

    def state_dict(self) -> dict[str, Any]:
        """Returns this part's entries of a `RunStateDict`."""
        return {"has_recurring_writes": self.are_recurring}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Loads this part's entries of a `RunStateDict`."""
        self.are_recurring = state["has_recurring_writes"]
