"""Decides which rank of `attach` acts for the whole run."""

from __future__ import annotations

from collections.abc import Sequence

from lasgd.elastic.progress.shared_state import SharedRunState
from lasgd.network.rendezvous.group import RankGroup


class Leadership:
    """Decides which rank is the leader, which acts for the whole run. Any thread may use it.

    The leader is the lowest member. All members have the same list of members, so no election is
    needed. Only a rank that has lost contact or has left can have an outdated list, and the
    lighthouse decides for that rank. See docs/explanation/membership.md#the-leader.
    """

    def __init__(self, group: RankGroup, run_state: SharedRunState, is_member: bool = True):
        self.was_asked_at_end = False
        """Whether the script has read `Averaging.is_leader` after training, and so does not depend
        on rank 0."""
        self._group = group
        self._run_state = run_state
        self._is_member = is_member

    def is_leader(self) -> bool:
        """Returns whether this rank is the leader of the run."""
        group = self._group
        rendezvous = group.rendezvous
        if not self._is_member:
            return False
        is_first = not self.preceding_ranks()
        are_members_final = rendezvous.is_complete or not group.is_elastic
        if are_members_final or len(self._run_state.members) == 1:
            return is_first and not rendezvous.has_other_leader
        if not group.is_open:
            return rendezvous.was_last_to_leave
        return is_first and rendezvous.is_member(group.is_connected)

    def answer_script(self) -> bool:
        """Returns `is_leader()`, and remembers whether the script has asked after training."""
        if self._run_state.end is not None:
            self.was_asked_at_end = True
        self._group.rendezvous.wait_membership_known()
        return self.is_leader()

    def preceding_ranks(self) -> Sequence[int]:
        """Returns the live ranks that come before this rank in the order of leadership.

        Checkpoints, records and trackers follow this order alone, so that they continue on a rank
        that is cut off.
        """
        group = self._group
        if not self._is_member:  # the node's leader represents this process, as `group.rank`
            return [group.rank]
        if group.is_joining and not group.rendezvous.has_model:
            return range(group.rank)  # it does not know the members yet, so assumes all are alive
        return [rank for rank in self._run_state.members if rank < group.rank]
