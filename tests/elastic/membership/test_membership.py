"""Members that are lost in the middle of a round, which some of the others have finished and some
have not.
"""

import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
import torch
from torch import nn

from lasgd.averaging.agreement.run_state import EndReason
from lasgd.averaging.interface.requests import AllReduceMean, AllReduceResult
from lasgd.averaging.interface.status import Health, RankCounters, RankStatusField
from lasgd.averaging.lasgd import final_average
from lasgd.averaging.model.replica import Replica
from lasgd.elastic.membership.manager import MembershipManager
from lasgd.elastic.progress.shared_state import SharedRunState
from lasgd.errors import PeerError

WAIT_S = 20.0


class Hub:
    """Where the members, each on a thread, meet: a collective ends when everybody who is in has
    joined.
    """

    def __init__(self, members: tuple[int, ...]):
        self.members, self.generation, self.is_broken = members, 0, False
        self.changed = threading.Condition()
        self.joined: dict[Any, dict[int, Any]] = {}
        self.entering: dict[int, bool] = {}
        self.alive = set(members)

    def all(self, rank: int, collective: Any, value: Any) -> list[Any]:
        """What every member has brought, in their order.

        Raises PeerError if one of them is lost before it joins.
        """
        generation = self.generation
        with self.changed:
            there = self.joined.setdefault((generation, collective), {})
            there[rank] = value
            self.changed.notify_all()
            assert self.changed.wait_for(
                lambda: len(there) == len(self.members) or self.is_broken, WAIT_S
            )
            if len(there) < len(self.members):
                raise PeerError("a member is lost")
            return [there[member] for member in self.members]

    def lose(self, rank: int) -> None:
        with self.changed:
            self.alive.discard(rank)
            self.is_broken = True
            self.changed.notify_all()

    def enter_next(self, rank: int) -> None:
        with self.changed:
            self.entering[rank] = True
            generation = self.generation
            if set(self.entering) == self.alive:
                self.members, self.generation, self.is_broken = (
                    tuple(sorted(self.alive)),
                    generation + 1,
                    False,
                )
                self.entering = {}
                self.changed.notify_all()
            assert self.changed.wait_for(lambda: self.generation > generation, WAIT_S)


class FakeGroup:
    """One member's side, as far as Membership uses it."""

    def __init__(self, hub: Hub, rank: int, is_joining: bool):
        self.hub, self.rank, self.is_joining = hub, rank, is_joining
        self.generation = "" if is_joining else "the first"
        self.has_failed = self.is_change_requested = self.is_complete = self.is_local = False
        self.rendezvous, self.is_elastic = self, True
        self.rounds = 0  # of this generation: like Gloo, the hub matches them by their order

    is_connected = property(lambda self: not self.has_failed)
    members = property(lambda self: self.hub.members)
    world_size = property(lambda self: len(self.hub.members))

    def handle_failure(self, error: PeerError) -> None:
        pass

    def wait_next_generation(self) -> None:
        self.hub.enter_next(self.rank)
        self.has_failed, self.rounds, self.generation = (
            False,
            0,
            f"generation {self.hub.generation}",
        )

    def wait_exchange(self, topic: str, value: bytes, timeout_s: float) -> list[bytes]:
        return self.hub.all(self.rank, topic, value)

    def wait_all_to_all(self, header: Any, sent: list, received: list, timeout_s: float) -> None:
        self.rounds += 1
        everything = self.hub.all(self.rank, f"rows {self.rounds}", [row.clone() for row in sent])
        for row, rows_of_peer in zip(received, everything, strict=True):
            row.copy_(rows_of_peer[self.members.index(self.rank)])

    def links(self) -> dict:
        return {}

    def claim_leadership(self) -> None:
        pass

    def announce_end(self) -> None: ...

    def stop_waiting_when(self, is_leaving: Any) -> None: ...

    def mark_synchronized(self) -> None: ...

    def mark_complete(self) -> None:
        self.is_complete = True


class Member:
    """A replica whose values are its rank, about to take the last exact average with the others."""

    def __init__(
        self,
        hub: Hub,
        rank: int,
        fragments: int,
        values: torch.Tensor | None = None,
        is_joining: bool = False,
    ):
        self.hub, self.rank = hub, rank
        model = nn.Linear(1, fragments, bias=False)
        nn.init.constant_(model.weight, float(rank))
        model.late = nn.Parameter(torch.zeros(3), requires_grad=False)
        if values is not None:
            model.weight = nn.Parameter(values)
        self.replica = Replica(model, RankCounters(1, rank), fragments)
        self.run_state = SharedRunState(len(hub.members), samples=10)
        self.run_state.end = EndReason.SAMPLES
        self.group = FakeGroup(hub, rank, is_joining)
        self.membership = MembershipManager(self.group, self.replica, self.run_state, 120.0)  # pyright: ignore
        self.rounds = 0

    def run_round(self, request: AllReduceMean) -> AllReduceResult:
        """One round; the members' faults come before it or after it."""
        self.rounds += 1
        self.fault(self.rounds)
        self.group.rounds += 1
        sent = request.sent
        try:
            gathered = self.hub.all(
                self.rank, self.group.rounds, (sent.begin, sent.weight, sent.values.clone())
            )
            self.fault_after(self.rounds)
        except PeerError:
            self.group.has_failed = True
            raise
        assert len({begin for begin, _, _ in gathered}) == 1, "all average the same fragment"
        weight = sum(weight for _, weight, _ in gathered)
        header = torch.zeros(len(gathered), len(RankStatusField), dtype=torch.float64)
        return AllReduceResult(
            sum(weight * values for _, weight, values in gathered) / weight, header
        )

    def fault(self, round_: int) -> None: ...

    def fault_after(self, round_: int) -> None: ...

    def run(self) -> list[float]:
        """Takes the last average; returns the replica's values after it."""
        coroutine, answer = final_average(self.replica, self.run_state), None
        try:
            while True:
                answer = self.membership.wait_mean(coroutine.send(answer), self.run_round)
        except StopIteration:
            self.membership.wait_final_confirmed(self.run_round)
        self.replica.final.apply()
        return self.replica.parameters().tolist()


def ended(members: list[Member]) -> list[list[float]]:
    with ThreadPoolExecutor(len(members)) as threads:
        running = [threads.submit(member.run) for member in members]
        return [
            each.result(WAIT_S)
            for each in running
            if not isinstance(each.exception(WAIT_S), SystemError)
        ]


def test_without_faults_everybody_has_the_mean():
    hub = Hub((0, 1, 2))
    assert ended([Member(hub, rank, fragments=3) for rank in hub.members]) == [[1.0] * 3] * 3


@pytest.mark.parametrize("round_", [1, 2, 3])
def test_all_end_alike_if_one_is_lost_before_a_round_of_the_last_average(round_):
    hub = Hub((0, 1, 2))

    class Lost(Member):
        def fault(self, now: int) -> None:
            if now == round_:
                hub.lose(self.rank)
                raise SystemError("killed")

    first, second = ended([Member(hub, 0, 3), Member(hub, 1, 3), Lost(hub, 2, 3)])
    assert first == second
    assert first == [1.0] * (round_ - 1) + [0.5] * (4 - round_)


@pytest.mark.parametrize("round_", [1, 2, 3])
def test_all_end_alike_if_one_is_lost_in_a_round_that_only_some_have_finished(round_):
    hub = Hub((0, 1, 2))

    class Lost(Member):
        def fault_after(self, now: int) -> None:
            if now == round_:
                hub.lose(self.rank)
                raise SystemError("killed")

    class Unlucky(Member):
        def fault_after(self, now: int) -> None:
            if now == round_:
                raise PeerError("the connection broke before the mean was here")

    first, second = ended([Member(hub, 0, 3), Unlucky(hub, 1, 3), Lost(hub, 2, 3)])
    assert first == second == [1.0] * round_ + [0.5] * (3 - round_)


def test_many_that_have_finished_a_round_give_the_others_exactly_what_they_have():
    hub = Hub((0, 1, 2, 3, 4))

    class Random(Member):
        def __init__(self, hub: Hub, rank: int):
            values = torch.randn(4, 500, generator=torch.Generator().manual_seed(rank))
            super().__init__(hub, rank, fragments=4, values=values)

    class Lost(Random):
        def fault_after(self, now: int) -> None:
            if now == 1:
                hub.lose(self.rank)
                raise SystemError("killed")

    class Unlucky(Random):
        def fault_after(self, now: int) -> None:
            if now == 1:
                raise PeerError("the connection broke before the mean was here")

    found = ended([Random(hub, 0), Unlucky(hub, 1), Random(hub, 2), Random(hub, 3), Lost(hub, 4)])
    assert found == [found[0]] * 4, (
        "the mean of three equal numbers may differ from them in the last bit"
    )


def test_nobody_takes_the_model_of_one_that_is_only_joining():
    hub = Hub((0, 1))
    members = [Member(hub, rank, fragments=1) for rank in hub.members]
    for member in members:
        member.replica.cycle.rejoin(0, Health.JOINING)
        member.group.has_failed = True

    def change(member: Member) -> None:
        with pytest.raises(PeerError, match="all ranks that had the run's model are lost"):
            member.membership.wait_reconfigured()

    with ThreadPoolExecutor(2) as threads:
        list(threads.map(change, members))


@pytest.mark.parametrize("extended", [{0, 1}, {0}, {1}])
def test_after_a_membership_change_all_average_the_parameters_that_the_source_has_added(extended):
    hub = Hub((0, 1, 2))
    members = [Member(hub, rank, fragments=2, is_joining=rank == 2) for rank in hub.members]
    for member in members:
        member.run_state.end = None
        if member.rank in extended:
            member.replica.cycle.extend({"late": True})
    with ThreadPoolExecutor(3) as threads:
        list(threads.map(lambda member: member.membership.wait_reconfigured(), members))
    assert {member.replica.layout.size for member in members} == {5 if 0 in extended else 2}
    assert len({member.replica.cycle.position for member in members}) == 1
    assert members[2].replica.health is Health.JOINING
