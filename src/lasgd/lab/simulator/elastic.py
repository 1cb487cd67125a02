"""Simulates elastic training, in which ranks are killed, hang, are partitioned and join.

    a rank is lost   the current round never finishes; after HEARTBEAT_TIMEOUT_S the others
                     continue without it
    a rank returns   it rejoins the group and receives the mean of the whole model, keeping its
                     local progress
    a rank joins     it enters the group, adopts the mean of the others, and then starts training
    the run ends     ranks that are disconnected at that time are excluded from the final average

As on real ranks, `plan_transition` decides how the members resynchronize. Unlike there, forming a
group takes no time, an absence shorter than HEARTBEAT_TIMEOUT_S only delays the round, and the
shared progress is never rolled back.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from lasgd.emulation.cluster.faults import Fault, FaultPlan
from lasgd.lab.simulator.cluster import SimulatedCluster
from lasgd.lab.simulator.rank_state import PENDING, PerRankRunState, RankCoroutine
from lasgd.lab.simulator.virtual_clock import ScheduledCall
from lasgd.library.common.errors import ConfigurationError, LasgdError, PeerError
from lasgd.library.communication.rendezvous.membership_service import HEARTBEAT_TIMEOUT_S
from lasgd.library.core.algorithm_requests import (
    AllReduceMean,
    Answer,
    FailedResponse,
    WaitNextRound,
)
from lasgd.library.core.membership_transition import (
    MembershipTransition,
    MemberSyncState,
    plan_transition,
)
from lasgd.library.core.run_state import SharedRunState
from lasgd.library.run_folder.records import FaultRecord


class ElasticCluster(SimulatedCluster):
    """A simulated cluster with fault injection.

    `ranks` lists the initial members first, then the ranks that join.
    """

    def __init__(self, *arguments: Any, faults: FaultPlan, **options: Any):
        """Raises ConfigurationError if the algorithm does not support membership changes."""
        super().__init__(*arguments, **options)
        if not self._algorithm.supports_elastic:
            raise ConfigurationError(
                f"--faults: {self._algorithm.name} does not support elastic training. Use lasgd."
            )
        self._faults = faults
        self._run_state = self._run_states[0]
        self._dead: set[int] = set()
        self._disconnected: set[int] = set()
        self._entering: set[int] = set()  # the ranks that wait for the next generation
        self._not_training: set[int] = set()  # joining ranks that do not have the model yet
        # The ranks whose next round is scheduled when they enter a generation.
        self._suspended: set[int] = set()
        self._latest_round = dict.fromkeys(self._members, 0)  # by rank; new ranks have no entry
        self._steps_at_round = [0] * len(self.ranks)
        self._next_rank = len(self._members)
        self._has_lost_member = False  # true from the loss of a member until the heartbeat timeout
        self._round_faults = [fault for fault in faults.planned if fault.at.round is not None]
        self._due_faults: list[Fault] = []  # postponed by the plan's `keep`
        for fault in faults.planned:
            if fault.at.seconds is not None:
                self._call_later(fault.at.seconds, self._inject_due, [fault])

    def run(self) -> None:
        """Simulates until all ranks have finished or `stop` is called.

        Raises LasgdError if all ranks were killed.
        """
        super().run()
        if not self._members and self._run_state.end is None and not self.was_stopped:
            raise LasgdError(
                f"virtual time {self.now_s:.6g} s, round {self._run_state.round}: no rank is left "
                "that has the model, because --faults has killed them all. Keep one alive, or let "
                "another rank join earlier."
            )

    def _call_later(self, delay_s: float, function: Callable[..., None], *arguments: Any) -> None:
        self.clock.at(self.clock.now_s + delay_s, ScheduledCall(function, *arguments))

    # Faults

    def _inject_due(self, faults: Sequence[Fault]) -> None:
        """Queues faults that are due, and injects them in order until one has to be postponed."""
        self._due_faults += faults
        while self._due_faults and self._run_state.end is None:
            fault = self._due_faults[0]
            must_postpone = self._faults.must_postpone(fault, self._surviving_members())
            # A fault that targets a dead rank can never happen, so it must not block the queue.
            if must_postpone and self._dead.isdisjoint(fault.lost):
                return
            why_not = self._inject(self._due_faults.pop(0))
            happened_s = None if why_not else self.clock.now_s
            record = FaultRecord(
                fault=str(fault),
                happened_s=happened_s,
                round=self._run_state.round,
                why_not=why_not,
            )
            self.fault_records.append(record)

    def _inject(self, fault: Fault) -> str | None:
        """Injects one fault into the simulation.

        Returns None on success, or the reason why it was impossible.
        """
        targets = fault.lost or fault.ranks
        for rank in targets:
            if rank in self._dead or rank in self._disconnected or rank >= self._next_rank:
                return f"rank {rank} was not a member"
        if fault.kind == "join":
            self._not_training.add(self._next_rank)
            self._suspended.add(self._next_rank)
            self._admit(self._next_rank)
            self._next_rank += 1
        elif fault.kind == "nan":
            self._fill_with_nan(targets[0])
        elif fault.kind == "kill":
            self._kill(targets[0])
        else:
            assert fault.duration_s is not None
            if fault.kind == "hang" and targets[0] not in self._not_training:
                self.clock.postpone(self._compute[targets[0]], fault.duration_s)
            self._disconnect(targets, fault.duration_s)
        return None

    def _fill_with_nan(self, rank: int) -> None:
        layout = getattr(self.ranks[rank].replica, "layout", None)
        if layout is None:
            return  # a SizeOnlyReplica has no values
        for slot in layout.slots:
            slot.tensor().detach().fill_(float("nan"))

    def _kill(self, rank: int) -> None:
        # The clock cannot remove events, so those of this rank become no-ops.
        for coroutine in (self._compute[rank], self._communicate[rank]):
            coroutine.callback = lambda _: None
            coroutine.gradient_waiters = ()
        self._stop_training(self._compute[rank])
        self._dead.add(rank)
        self._not_training.discard(rank)
        self._evict(rank)

    def _disconnect(self, ranks: Sequence[int], duration_s: float) -> None:
        if duration_s < HEARTBEAT_TIMEOUT_S:
            self._delay_round(ranks, duration_s)
            return
        for rank in ranks:
            # With a copy of the run state, the rank misses all further updates.
            self._compute[rank].run_state = PerRankRunState(self._run_state)
            self._disconnected.add(rank)
            self._evict(rank)
        self._call_later(duration_s, self._reconnect, ranks)

    def _delay_round(self, ranks: Sequence[int], delay_s: float) -> None:
        """Delays the running all-reduce, or else the moment at which `ranks` join the next one."""
        if self._in_flight is not None:
            self.clock.postpone(self._in_flight, delay_s)
            return
        for rank in ranks:
            if rank not in self._joined:
                self.clock.postpone(self._communicate[rank], delay_s)

    def _reconnect(self, ranks: Sequence[int]) -> None:
        for rank in ranks:
            self._compute[rank].run_state = self._run_state
            self._disconnected.remove(rank)
            self._admit(rank)

    # Generations

    def _evict(self, rank: int) -> None:
        self._entering.discard(rank)
        if rank in self._members and not self._has_lost_member:
            self._has_lost_member = True
            self._call_later(HEARTBEAT_TIMEOUT_S, self._start_generation)

    def _admit(self, rank: int) -> None:
        self._entering.add(rank)
        # A generation normally starts after the next round, or at the heartbeat timeout. Without
        # members, neither will come.
        if not self._has_lost_member and not self._surviving_members():
            self._start_generation()

    def _surviving_members(self) -> list[int]:
        lost = self._dead | self._disconnected | self._entering
        return [rank for rank in self._members if rank not in lost]

    def _start_generation(self) -> None:
        """Forms a new group of the reachable ranks.

        An unfinished round fails, but the final average is retried.
        """
        members = self._surviving_members()
        if self._run_state.end is None:
            members += self._entering
        members.sort()
        transition = plan_transition([self._member_status(rank) for rank in members])
        interrupted = self._abort_round()
        self._has_lost_member = False
        if transition is None:
            # None of these ranks has the model, so they wait for the next generation.
            self._entering = set(members)
            self._set_members([])
        else:
            self._entering = set()
            self._set_members(members)
        for row, rank in enumerate(self._members):
            self._communicate[rank].row = row
        # The retries are listed first, because a resumed coroutine may replace its request.
        retries = [coroutine for coroutine in interrupted if coroutine.request.exact]
        for coroutine in interrupted:
            if coroutine.index not in self._dead and not coroutine.request.exact:
                self._resume(
                    coroutine, FailedResponse(PeerError("the group's members are changing"))
                )
        if transition is None:
            return  # until a rank that has the model returns
        self._apply_transition(transition)
        for rank in self._suspended.intersection(self._members):
            self._suspended.remove(rank)
            self._communicate[rank].arrived_s = self.clock.now_s
            self.clock.at(self.clock.now_s, self._communicate[rank])
        for coroutine in retries:
            self._join(coroutine, coroutine.request)

    def _abort_round(self) -> list[Any]:
        """Cancels the unfinished round, and returns the coroutines that had joined it."""
        interrupted = [self._joined[rank] for rank in sorted(self._joined)]
        if self._in_flight is not None:
            (interrupted,) = self._in_flight.arguments
            self._in_flight.cancel()
        self._in_flight = None
        self._joined = {}
        return interrupted

    def _member_status(self, rank: int) -> MemberSyncState:
        # The simulation has a single history, so the round alone identifies a rank's state.
        replica = self.ranks[rank].replica
        generation = "simulated" if rank in self._latest_round else ""
        steps_alone = replica.counters.local_steps - self._steps_at_round[rank]
        return MemberSyncState(
            rank, generation, self._latest_round.get(rank, 0), replica.health, steps_alone
        )

    def _apply_transition(self, transition: MembershipTransition) -> None:
        position = self.ranks[transition.source].replica.cycle_position
        for rank in self._members:
            self._latest_round[rank] = self._latest_round[transition.source]
            if rank in transition.health:
                self.ranks[rank].replica.rejoin(position, transition.health[rank])
            elif self._run_state.end is None:
                self.ranks[rank].replica.resume_from(position)
        self._run_state.set_members(self._members, transition.some_lack_mean)

    # Rounds

    def _schedule_round(self, coroutine: RankCoroutine, request: WaitNextRound) -> None:
        if coroutine.index not in self._members or coroutine.index in self._disconnected:
            self._suspended.add(coroutine.index)
        else:
            super()._schedule_round(coroutine, request)

    def _join(self, coroutine: RankCoroutine, request: AllReduceMean) -> Answer:
        if coroutine.index in self._members:
            return super()._join(coroutine, request)
        if request.exact:
            return PENDING  # the rank is excluded from the final average
        return FailedResponse(PeerError("this rank is currently not a member"))

    def _start_all_reduce(self) -> None:
        if not self._has_lost_member:
            super()._start_all_reduce()

    def _finish_all_reduce(self, joined: Sequence[RankCoroutine]) -> None:
        if self._has_lost_member:
            return  # the round fails at the heartbeat timeout
        super()._finish_all_reduce(joined)
        for rank in self._members:
            self._latest_round[rank] = self._run_state.round
            self._steps_at_round[rank] = self.ranks[rank].counters.local_steps
        self._start_joined_ranks()
        self._inject_round_faults()
        if self._has_lost_member or self._run_state.end is not None:
            return
        if self._entering or self._run_state.membership.change_due:
            self._start_generation()

    def _start_joined_ranks(self) -> None:
        """Starts training on the joining ranks that have received the whole model."""
        joining = [rank for rank in self._not_training if rank in self._members]
        for rank in joining:
            replica = self.ranks[rank].replica
            if replica.is_recovering:
                continue
            self._not_training.remove(rank)
            replica.merge()
            replica.counters.start_clock(self.clock.now_s)
            self._resume(self._compute[rank])

    def _inject_round_faults(self) -> None:
        """Injects the faults that were planned for the round that has just ended."""
        due = [fault for fault in self._round_faults if fault.at.is_due(self._run_state.round, 0.0)]
        self._round_faults = [fault for fault in self._round_faults if fault not in due]
        # This is needed even if none is due, because a postponed fault may now be possible.
        self._inject_due(due)

    def _check_end(self, run_state: SharedRunState) -> None:
        super()._check_end(run_state)
        if self.ended_s is not None:
            # Disconnected ranks would train forever on their outdated copies of the run state.
            for rank in self._disconnected:
                self._compute[rank].run_state = self._run_state
