"""A virtual cluster whose ranks die, stand still, are cut off and join, as faults say (see lab/cluster/faults.py).

It does what real ranks do with a lighthouse (rendezvous/membership_service.py, runtime/membership/manager.py), by the same rules of core:

    a rank falls silent    the round under way never ends. After HEARTBEAT_TIMEOUT_S the others go on without it
    it is back             it enters with the next epoch, sits out a cycle, and keeps what it has learnt alone
    a rank joins           it enters in the same way, takes the others' mean, and then begins to train
    the end is agreed      whoever is away then comes too late

Two things are simpler than in reality: to form a new group takes no time, and a rank that is away for less than
HEARTBEAT_TIMEOUT_S only makes the round later.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Sequence
from typing import Any

import torch

from lasgd.core.health import Health
from lasgd.core.membership import MAX_STEPS_ALONE
from lasgd.core.requests import AllReduceMean, Failure, NextRound
from lasgd.core.run_state import RunState
from lasgd.errors import ConfigurationError, LasgdError, PeerError
from lasgd.lab.cluster.faults import Fault, FaultPlan
from lasgd.lab.simulator.cluster import SimulatedCluster
from lasgd.lab.simulator.point_to_point import WAITING, Waiting
from lasgd.lab.simulator.rank_state import Arrival, Process, ScheduledCall, SimulatedRank
from lasgd.rendezvous.membership_service import HEARTBEAT_TIMEOUT_S
from lasgd.run_folder.records import FaultRecord


class ElasticCluster(SimulatedCluster):
    """Runs one algorithm on ranks upon which faults come. `ranks` has the founders first, and then those who will join.

    The agreement, `run_states[0]`, begins with the founders.
    """

    def __init__(self, *arguments: Any, faults: FaultPlan, **options: Any):
        """Raises ConfigurationError for an algorithm whose members cannot change."""
        super().__init__(*arguments, **options)
        if not self._algorithm.supports_elastic:
            raise ConfigurationError(
                f"--faults: the ranks of {self._algorithm.name} cannot come and go in virtual time. Only lasgd's can."
            )
        self._run_state = self._run_states[0]
        self._members: list[int] = list(self._run_state.members)
        self._dead: set[int] = set()
        self._away: dict[int, int] = {}  # the local steps that each had taken when it was lost
        self._entering: dict[int, Health] = {}  # with the next epoch
        self._sits_out: set[int] = set()  # joiners that have not begun to train
        self._held: set[int] = set()  # those that will ask for their next round when they have entered an epoch
        self._next_rank = len(self._members)
        self._is_broken = False  # the epoch has lost a member, and nobody has noticed yet
        self._by_round = [fault for fault in faults.planned if fault.at.round is not None]
        self._faults = faults
        self._late: list[Fault] = []  # those that the plan's `keep` puts off, and those after them
        self.happened: list[FaultRecord] = []
        """The faults that have happened, or could not."""
        self._seat(len(self._members))
        self._averages.set_members(self._members)
        for fault in faults.planned:
            if fault.at.seconds is not None:
                self._after(fault.at.seconds, lambda fault=fault: self._befall(fault))

    @property
    def present(self) -> Sequence[SimulatedRank]:
        """The ranks that take part at present."""
        return [self.ranks[rank] for rank in self._members]

    def run(self) -> None:
        """Until every rank has ended, or `stop`. Raises LasgdError if none was left to agree on the end."""
        super().run()
        if not self._members and self._run_state.end is None and not self.was_stopped:
            raise LasgdError(
                f"virtual time {self.now_s:.6g} s, round {self._run_state.round}: no rank is left, because --faults has "
                "killed all of them. Let one live, or let another join before the last one dies."
            )

    def _after(self, seconds: float, act: Callable[[], None]) -> None:
        self.clock.at(self.clock.now_s + seconds, ScheduledCall(lambda moment: act()))

    # Faults

    def _befall(self, fault: Fault) -> None:
        self._late.append(fault)
        self._befall_in_turn()

    def _befall_in_turn(self) -> None:
        while self._late and self._run_state.end is None and not self._has_to_wait(self._late[0]):
            self._note(self._late.pop(0))

    def _has_to_wait(self, fault: Fault) -> bool:
        return self._faults.has_to_wait(fault, self._going_on()) and not self._dead.intersection(fault.lost)

    def _note(self, fault: Fault) -> None:
        why_not = self._happen(fault)
        happened_s = None if why_not else self.clock.now_s
        self.happened.append(
            FaultRecord(fault=str(fault), happened_s=happened_s, round=self._run_state.round, why_not=why_not)
        )

    def _happen(self, fault: Fault) -> str | None:
        """Why it cannot happen; None if it has."""
        if fault.kind == "join":
            self._sits_out.add(self._next_rank)
            self._held.add(self._next_rank)
            self._enter(self._next_rank, Health.JOINING)
            self._next_rank += 1
            return None
        lost = [rank for side in fault.sides[1:] for rank in side] if fault.rank is None else [fault.rank]
        gone = [rank for rank in lost if rank in self._dead or rank in self._away or rank >= self._next_rank]
        if gone:
            return f"rank {gone[0]} was not there"
        if fault.kind == "nan":
            self._poison(lost[0])
        elif fault.kind == "kill":
            self._kill(lost[0])
        else:
            assert fault.lasts_s is not None
            if fault.kind == "hang" and lost[0] not in self._sits_out:
                self._delay(self._processes[lost[0]], fault.lasts_s)
            self._lose_for(lost, fault.lasts_s)
        return None

    @torch.no_grad()
    def _poison(self, rank: int) -> None:
        layout = getattr(self.ranks[rank].replica, "layout", None)
        for place in () if layout is None else layout.slots:
            place.tensor().fill_(float("nan"))

    def _kill(self, rank: int) -> None:
        for process in (self._processes[rank], self._communicating[rank]):
            process.act, process.first_gradient = _nothing, None
        self._leave(self._processes[rank])
        self._dead.add(rank)
        self._entering.pop(rank, None)
        self._sits_out.discard(rank)
        self._lose(rank)

    def _lose_for(self, ranks: Sequence[int], seconds: float) -> None:
        if seconds < HEARTBEAT_TIMEOUT_S:
            if self._under_way is not None:
                self._delay(self._under_way, seconds)
            else:
                for rank in ranks:
                    if self._joining[rank] is None:
                        self._delay(self._communicating[rank], seconds)
            return
        for rank in ranks:
            computing = self._processes[rank]
            computing.run_state = copy.copy(self._run_state)  # it hears no more of what the others agree on
            self._away[rank] = computing.counters.local_steps
            self._lose(rank)
        self._after(seconds, lambda: self._return(ranks))

    def _delay(self, actor: Any, seconds: float) -> None:
        """What the actor is scheduled for happens so much later."""
        act = actor.act

        def later(actor: Any) -> None:
            actor.act = act
            self.clock.at(self.clock.now_s + seconds, actor)

        actor.act = later

    def _return(self, ranks: Sequence[int]) -> None:
        for rank in ranks:
            if rank in self._dead:
                continue
            steps, process = self._away.pop(rank), self._processes[rank]
            process.run_state = self._run_state
            alone = process.counters.local_steps - steps
            self._enter(rank, Health.RETURNING if alone <= MAX_STEPS_ALONE else Health.JOINING)

    # Epochs

    def _lose(self, rank: int) -> None:
        self._entering.pop(rank, None)
        if rank in self._members and not self._is_broken:
            self._is_broken = True
            self._after(HEARTBEAT_TIMEOUT_S, self._begin_epoch)

    def _enter(self, rank: int, health: Health) -> None:
        self._entering[rank] = health
        if not self._is_broken and not self._going_on():
            self._begin_epoch()

    def _going_on(self) -> list[int]:
        lost = self._dead | self._away.keys() | self._entering.keys()
        return [rank for rank in self._members if rank not in lost]

    def _begin_epoch(self) -> None:
        """The members of the next epoch are those who are there. What the present one had under way has failed."""
        going_on, entering = self._going_on(), {} if self._run_state.end is not None else self._entering
        failed = [process for process in self._joining if process is not None]
        if self._under_way is not None:
            failed = list(self._under_way.joined)
        self._is_broken, self._entering, self._under_way = False, {}, None
        self._clear_round()
        self._members = sorted([*going_on, *entering])
        if self._members:
            self._seat(len(self._members))
            self._averages.set_members(self._members)
        for seat, rank in enumerate(self._members):
            self._communicating[rank].seat = seat
        again = []
        for process in failed:
            if process.index in self._dead:
                continue
            if process.request is not None and process.request.exact:
                again.append(process)
            else:
                self.advance(process, Failure(PeerError("the group's members are changing")))
        if not self._members:
            return  # until one of them is back
        self._align(going_on, entering)
        for process in again:
            if process.index in self._members:
                assert process.request is not None
                self._join(process, process.request)

    def _align(self, going_on: Sequence[int], entering: dict[int, Health]) -> None:
        """All go on from the same fragment and with the same agreement."""
        if self._run_state.end is None:
            turn = self.ranks[(going_on or self._members)[0]].replica.cycle_position
            for rank in self._members:
                replica = self.ranks[rank].replica
                if going_on and rank in entering:
                    replica.rejoin(turn, entering[rank])
                else:
                    replica.resume_from(turn)
        self._run_state.set_members(tuple(self._members), has_joining_ranks=bool(entering))
        for rank in self._held.intersection(self._members):
            self._held.remove(rank)
            self._communicating[rank].arrived_s = self.clock.now_s
            self.clock.at(self.clock.now_s, self._communicating[rank])

    # What the others of a round ask for

    def _start(self, process: Process) -> None:
        if process.index < self._next_rank:
            super()._start(process)

    def _wait_due(self, process: Process, request: NextRound) -> Waiting:
        if process.index not in self._members or process.index in self._away:
            self._held.add(process.index)
            return WAITING
        return super()._wait_due(process, request)

    def _join(self, process: Process, request: AllReduceMean) -> Any:
        if process.index in self._members:
            return super()._join(process, request)
        return WAITING if request.exact else Failure(PeerError("this rank is not a member at present"))

    def _all_have_joined(self) -> None:
        if not self._is_broken:
            super()._all_have_joined()

    def _deliver(self, arrival: Arrival) -> None:
        if arrival is not self._under_way or self._is_broken:
            return  # it has failed
        self._under_way = None
        super()._deliver(arrival)
        self._begin_training()
        for fault in [fault for fault in self._by_round if fault.at.has_come(self._run_state.round, 0.0)]:
            self._by_round.remove(fault)
            self._befall(fault)
        self._befall_in_turn()
        if self._entering and not self._is_broken and self._run_state.end is None:
            self._begin_epoch()

    def _begin_training(self) -> None:
        """Joiners that have the others' model take their first local step."""
        for rank in [rank for rank in self._sits_out if rank in self._members]:
            replica = self.ranks[rank].replica
            if not replica.is_recovering:
                self._sits_out.remove(rank)
                replica.merge()
                self.ranks[rank].counters.start_clock(self.clock.now_s)
                self.advance(self._processes[rank])

    def _note_end(self, run_state: RunState) -> None:
        super()._note_end(run_state)
        if self.ended_s is not None:
            for rank in self._away:
                self._processes[rank].run_state = self._run_state  # so that it ends, too


def happened(faults: FaultPlan, cluster: SimulatedCluster) -> list[FaultRecord]:
    """A record for every fault of a run that is over, in the order of the plan."""
    noted = list(cluster.happened) if isinstance(cluster, ElasticCluster) else []
    records = []
    for fault in faults.planned:
        found = next((record for record in noted if record.fault == str(fault)), None)
        if found is not None:
            noted.remove(found)
        records.append(found or FaultRecord(fault=str(fault), why_not="the run ended before its moment"))
    return records


def _nothing(process: Process) -> None:
    """Does nothing, as a rank that is dead."""
