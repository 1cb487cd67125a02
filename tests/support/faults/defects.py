"""Mistakes that the library once had.

Putting one back must break an invariant, or the checks are too weak.
"""

import contextlib
from collections import Counter
from collections.abc import Callable, Sequence
from unittest import mock

from lasgd.averaging.model.replica import Replica
from lasgd.elastic.loop.training_run import TrainingRun
from lasgd.elastic.membership.manager import Departure
from lasgd.elastic.progress import members
from lasgd.elastic.progress.members import MemberSyncState, RunMembership

Patch = contextlib.AbstractContextManager


def majority_wins() -> Patch:
    """After a membership change, the largest set of ranks with equal state overrules ranks with
    more training.
    """
    choose_source = members._choose_source

    def choose_by_size(candidates: Sequence[MemberSyncState]) -> MemberSyncState:
        sizes = Counter((member.generation, member.round) for member in candidates)
        ended = [member for member in candidates if member.has_ended]
        largest = [
            member
            for member in candidates
            if sizes[member.generation, member.round] == max(sizes.values())
        ]
        return choose_source(ended or largest)

    return mock.patch.object(members, "_choose_source", choose_by_size)


@contextlib.contextmanager
def leaves_after_one_cycle():
    """A rank leaves after one cycle of rounds, even if they are sparse."""
    has_sent_a_cycle = property(lambda self: self._rounds >= len(self._replica.fragments))
    with (
        mock.patch.object(Departure, "is_complete", has_sent_a_cycle),
        mock.patch.object(RunMembership, "_find_leaving", lambda self, table: frozenset()),
    ):
        yield


def joins_before_merge() -> Patch:
    """A joining rank stops waiting once all fragments have arrived, even if their merge has been
    deferred.
    """
    wait_joined, merge, is_healthy = TrainingRun.wait_joined, Replica.merge, Replica.is_healthy.fget
    waiting: set[Replica] = set()

    def wait_arrived(runtime: TrainingRun, timeout_s: float) -> None:
        waiting.add(runtime.replica)
        try:
            wait_joined(runtime, timeout_s)
        finally:
            waiting.remove(runtime.replica)
        runtime.replica.merge()

    def merge_unless_waiting(replica: Replica, *arguments: bool, **options: bool) -> None:
        if replica not in waiting:
            merge(replica, *arguments, **options)

    def seems_healthy(replica: Replica) -> bool:
        return not replica.is_recovering if replica in waiting else is_healthy(replica)

    patches = contextlib.ExitStack()
    patches.enter_context(mock.patch.object(TrainingRun, "wait_joined", wait_arrived))
    patches.enter_context(
        mock.patch.multiple(Replica, is_healthy=property(seems_healthy), merge=merge_unless_waiting)
    )
    return patches


DEFECTS: dict[str, Callable[[], Patch]] = {
    "majority-wins": majority_wins,
    "leaves-after-one-cycle": leaves_after_one_cycle,
    "joins-before-merge": joins_before_merge,
}
