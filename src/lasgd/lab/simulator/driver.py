"""Runs an algorithm's coroutines on every rank of a simulated cluster, in virtual time.

Each rank runs the same `compute`, `communicate` and `exchange` coroutines as a real rank. The
simulator answers their requests after the modeled delay. Simultaneous events run in scheduling
order, so simulations are deterministic.

    request           answered
    ComputeGradient   after the rank's next step time, plus the CPU time of its communication in
                      the background since the previous step began
    StepOptimizer     immediately; the optimizer's time is included in the step time
    WaitNextRound     `not_before_s` after the latest all-reduce finished, but not before the
                      rank's first gradient
    WaitLastStep      immediately; the local step in progress is discarded
    AllReduceMean     `all_reduce_s` after the last rank has joined, minus any overlap with the
                      backward pass, but not before the all-reduce's CPU time has passed
    WaitGossipEnd     when the rank's `exchange` coroutine has returned

Real ranks compute the same progress and schedule, so simulated ranks share one run state, which
processes each round once. With point-to-point algorithms, steps that would start after the end of
the run are skipped and take no time.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import torch

from lasgd.algorithms.registry import Algorithm, CoroutineFactory
from lasgd.averaging.interface import requests
from lasgd.averaging.interface.requests import (
    AllReduceMean,
    Answer,
    ComputeGradient,
    RoundPurpose,
    StepOptimizer,
    WaitNextRound,
)
from lasgd.averaging.interface.status import RankStatusField, StepTimer, header_row
from lasgd.elastic.progress.shared_state import SharedRunState
from lasgd.errors import InternalError, format_ranks
from lasgd.lab.emulation.cluster.network_model import NetworkModel
from lasgd.lab.simulator.all_reduce import InMemoryAllReduce
from lasgd.lab.simulator.costs import (
    COMMUNICATOR_SHARE,
    NO_OVERLAP,
    PLAIN,
    CpuCost,
    DDPOverlapModel,
)
from lasgd.lab.simulator.messages import P2PRequestHandler
from lasgd.lab.simulator.rank_state import (
    PENDING,
    RankCoroutine,
    SimulatedRank,
    TimelineCallback,
)
from lasgd.lab.simulator.virtual_clock import EventClock, ScheduledCall
from lasgd.network.transport.peers import ring_bytes_sent

STATUS_ROW_BYTES = 88
"""The simulated size of each rank's row in the status header. It is fixed, so that stored
simulations can be repeated bit for bit after a column has been added or removed."""


@dataclass(frozen=True)
class CommunicationModel:
    """Everything that determines how long the all-reduces and messages of a simulation take."""

    all_reduce_s: Callable[[int, int], float]
    """Maps the bytes of the tensor and of the header to the duration of an all-reduce, from the
    moment at which the last rank has joined."""
    network: NetworkModel | None = None
    """The network for point-to-point messages. Required if the algorithm sends any."""
    buckets: DDPOverlapModel = NO_OVERLAP
    """The DDP buckets in which gradients are all-reduced during the backward pass."""
    cpu_cost: CpuCost = field(default_factory=CpuCost)


class SimulatedCluster:
    """Runs one training algorithm on a set of simulated ranks in virtual time.

    An instance can run only once.
    """

    def __init__(
        self,
        algorithm: Algorithm,
        ranks: Sequence[SimulatedRank],
        run_state: SharedRunState,
        communication: CommunicationModel,
        record: TimelineCallback | None = None,
        on_round: Callable[[], None] | None = None,
    ):
        """Creates a cluster whose virtual time starts at 0.

        `run_state` tracks the progress and the schedule of all ranks.

        `record` receives the timeline, and `on_round` is called after each round during training.
        """
        self.clock = EventClock()
        self.ranks = ranks
        self.rounds = 0
        self.ended_s: float | None = None
        """The virtual time at which training ended."""
        self.average_s = 0.0
        """The virtual time from the end of training until the final average was complete."""
        self._algorithm = algorithm
        self._run_state = run_state
        self._communication = communication
        self._record = record
        self._on_round = on_round
        # Coroutines by rank. A list is empty if the algorithm has no such coroutine.
        self._compute: list[RankCoroutine] = []
        self._communicate: list[RankCoroutine] = []
        self._exchange: list[RankCoroutine] = []
        self._p2p: P2PRequestHandler | None = None
        self._all_reduce = InMemoryAllReduce(ranks, run_state)
        # The coroutines that have joined the next all-reduce, by rank.
        self._joined: dict[int, RankCoroutine] = {}
        self._first_bucket_s = 0.0  # when the slowest rank had filled its first gradient bucket
        self._header = torch.zeros(len(ranks), len(RankStatusField), dtype=torch.float64)
        self._header_bytes = len(ranks) * STATUS_ROW_BYTES

    @property
    def now_s(self) -> float:
        """The virtual time in seconds since the start of the simulation."""
        return self.clock.now_s

    def run(self) -> None:
        """Simulates until all ranks have finished. Raises InternalError on a deadlock."""
        self._start()
        self.clock.run()
        self._check_deadlock()
        for rank in self.ranks:
            rank.replica.final.apply()
        # These attributes form reference cycles with the cluster, which would keep all replicas
        # alive until the next garbage collection.
        self._compute = []
        self._communicate = []
        self._exchange = []
        self._p2p = None

    def _start(self) -> None:
        for rank in self.ranks:
            rank.counters.start_clock(0.0)
        self._compute = self._create_coroutines(self._algorithm.compute)
        self._communicate = self._create_coroutines(self._algorithm.communicate)
        self._exchange = self._create_coroutines(self._algorithm.exchange)
        if self._algorithm.uses_p2p:
            network = self._communication.network
            assert network is not None, "messages need a network"
            self._p2p = P2PRequestHandler(
                self.clock,
                network,
                (self._compute, self._exchange),
                self._resume,
                self._communication.cpu_cost,
            )
        for coroutine in (*self._compute, *self._communicate, *self._exchange):
            self._resume(coroutine)

    def _create_coroutines(self, factory: CoroutineFactory | None) -> list[RankCoroutine]:
        if factory is None:
            return []
        coroutines = []
        for index, rank in enumerate(self.ranks):
            record = None
            if self._record is not None:
                record = partial(self._record, index)
            coroutine = RankCoroutine(
                send=factory(rank.replica, self._run_state).send,
                index=index,
                rank=rank,
                run_state=self._run_state,
                is_compute=factory is self._algorithm.compute,
                timer=StepTimer(rank.counters, record),
                record=record,
            )
            coroutines.append(coroutine)
        return coroutines

    # Coroutines

    def _resume(self, coroutine: RankCoroutine, answer: Answer = None) -> None:
        """Runs a coroutine and answers its requests, until it returns or has to wait."""
        rank = coroutine.rank
        clock = self.clock
        try:
            while answer is not PENDING:
                request = coroutine.send(answer)
                answer = None
                if type(request) is StepOptimizer:
                    if rank.left_s is None:  # otherwise the step was skipped
                        rank.work.update(coroutine.run_state.progress)
                        coroutine.timer.step_done(clock.now_s)
                elif type(request) is not ComputeGradient:
                    answer = self._handle(coroutine, request)
                elif coroutine.run_state.end is None:
                    rank.work.begin()
                    duration_s = next(rank.durations) + rank.delay_s
                    rank.delay_s = 0.0
                    coroutine.duration_s = duration_s
                    gradient = ScheduledCall(self._finish_gradient, coroutine)
                    clock.at(clock.now_s + duration_s, gradient)
                    return
                elif self._algorithm.uses_p2p:
                    # The run has ended. The step is skipped, but the coroutine continues, because
                    # its peers may still wait for its messages.
                    self._stop_training(coroutine)
                else:
                    self._close(coroutine)
                    return
        except StopIteration:
            self._close(coroutine)

    def _finish_gradient(self, coroutine: RankCoroutine) -> None:
        """Completes a gradient whose step time has passed, and resumes the `compute` coroutine."""
        coroutine.rank.work.gradient()
        coroutine.timer.gradient_done()
        for event, delay_s in coroutine.gradient_waiters:
            self.clock.at(self.clock.now_s + delay_s, event)
        coroutine.gradient_waiters = ()
        self._resume(coroutine)

    def _handle(self, coroutine: RankCoroutine, request: object) -> Answer:
        """Executes a coroutine's communication request.

        Returns the answer, or PENDING if the coroutine has to wait.
        """
        match request:
            case WaitNextRound():
                self._schedule_round(coroutine, request)
                return PENDING
            case requests.WaitLastStep():
                coroutine.rank.replica.final.release()
                return None
            case AllReduceMean():
                return self._join(coroutine, request)
            case requests.WaitGossipEnd():
                self._stop_training(coroutine)
                if not self._exchange or self._exchange[coroutine.index].has_ended:
                    return None
                coroutine.wait_start_s = self.clock.now_s
                return PENDING  # `_close` resumes it
            case requests.Send() if self._p2p is not None:
                return self._p2p.send(coroutine, request)
            case requests.Receive() if self._p2p is not None:
                return self._p2p.receive(coroutine, request)
            case requests.WaitNextGossip() if self._p2p is not None:
                return self._p2p.schedule_exchange(coroutine, request)
            case _:
                raise InternalError(
                    f"rank {coroutine.index}: the simulator cannot answer {type(request).__name__}"
                )

    def _stop_training(self, coroutine: RankCoroutine) -> None:
        """Records that a rank takes no more local steps. Only the first call has an effect."""
        rank = coroutine.rank
        counters = rank.counters
        if rank.left_s is None:
            rank.left_s = self.clock.now_s
            rank.compute_s = counters.boundary_s - counters.waited_s
            counters.record_loop_end()

    def _close(self, coroutine: RankCoroutine) -> None:
        """Marks a coroutine as ended, and resumes any coroutine that waits for its end."""
        coroutine.has_ended = True
        if coroutine.is_compute:
            self._stop_training(coroutine)
        elif self._exchange and coroutine is self._exchange[coroutine.index]:
            compute = self._compute[coroutine.index]
            waits_for_gossip_end = (
                compute.rank.left_s is not None and compute.wait_start_s is not None
            )
            if waits_for_gossip_end:
                compute.wait_start_s = None
                self._resume(compute)
        self._check_end()

    def _check_end(self) -> None:
        """Records the time at which the run ended, and cancels the waits that end with it."""
        if self.ended_s is None and self._run_state.end is not None:
            self.ended_s = self.clock.now_s
            if self._p2p is not None:
                self.clock.at(self.clock.now_s, ScheduledCall(self._p2p.cancel_waits))

    # Rounds

    def _schedule_round(self, coroutine: RankCoroutine, request: WaitNextRound) -> None:
        resume = ScheduledCall(self._resume, coroutine)
        if coroutine.arrived_s is not None:
            due_s = coroutine.arrived_s + request.not_before_s
            self.clock.at(max(due_s, self.clock.now_s), resume)
        elif coroutine.rank.has_stepped or coroutine.rank.left_s is not None:
            self.clock.at(self.clock.now_s + request.not_before_s, resume)
        else:
            # The first round waits for the rank's first gradient.
            self._compute[coroutine.index].gradient_waiters += ((resume, request.not_before_s),)

    def _join(self, coroutine: RankCoroutine, request: AllReduceMean) -> Answer:
        """Adds a rank to the next all-reduce, which starts once all members have joined."""
        now_s = self.clock.now_s
        replica = coroutine.rank.replica
        sent = request.sent
        row = header_row(
            replica.counters,
            sent.weight,
            replica.health,
            coroutine.round_s,
            coroutine.is_round_typical,
        )
        self._header.numpy()[coroutine.index] = row
        coroutine.request = request
        coroutine.joined_s = now_s
        coroutine.is_round_typical = sent.purpose is RoundPurpose.ORDINARY
        if request.exact and coroutine.is_compute:
            self._stop_training(coroutine)
        if sent.is_gradient:
            # A stall precedes the computation, so it does not lengthen the backward pass.
            compute_s = coroutine.duration_s - coroutine.rank.stall_s(replica.counters.local_steps)
            overlap_s = self._communication.buckets.overlap_s(sent.values.nbytes, compute_s)
            self._first_bucket_s = max(self._first_bucket_s, now_s - overlap_s)
        self._joined[coroutine.index] = coroutine
        if len(self._joined) == len(self.ranks):
            self._start_all_reduce()
        return PENDING

    def _start_all_reduce(self) -> None:
        """Schedules the end of the all-reduce that all members have joined."""
        joined: list[Any] = [self._joined[rank] for rank in sorted(self._joined)]
        self._joined = {}
        sizes = {coroutine.request.sent.values.nbytes for coroutine in joined}
        if len(sizes) > 1:
            raise InternalError(
                f"round {self.rounds + 1}: ranks contribute vectors of {sorted(sizes)} bytes"
            )
        request = joined[0].request
        now_s = self.clock.now_s
        n_bytes = self._all_reduce.wire_bytes(request)
        if request.exact:
            self._check_end()
        all_reduce_s = self._communication.all_reduce_s
        end_s = now_s + all_reduce_s(n_bytes, self._header_bytes)
        if request.sent.is_gradient:
            # DDP begins during the backward pass. It finishes with the last bucket or with the
            # whole vector, whichever is later (see costs.py).
            last_bucket_bytes = self._communication.buckets.last_bytes(n_bytes)
            last_bucket_end_s = now_s + all_reduce_s(last_bucket_bytes, self._header_bytes)
            whole_vector_end_s = self._first_bucket_s + end_s - now_s
            end_s = min(end_s, max(last_bucket_end_s, whole_vector_end_s))
            self._first_bucket_s = 0.0
        end_s = max(end_s, now_s + self._charge_cpu_time(joined))
        self.clock.at(end_s, ScheduledCall(self._finish_all_reduce, joined))

    def _charge_cpu_time(self, joined: Sequence[Any]) -> float:
        """Returns the CPU time of an all-reduce, and adds it to the steps that it overlaps."""
        first = joined[0]
        cost = self._communication.cpu_cost
        kind = first.run_state.wire
        # Only baselines request all-reduces from their `compute` coroutine.
        if first.is_compute and kind == "fp32":
            kind = PLAIN
        cpu_s = cost.seconds(kind, first.request.sent.values.numel())
        if not first.is_compute:
            for coroutine in joined:
                coroutine.rank.delay_s += min(cpu_s, cost.max_delay_s)
                measured_s = min(COMMUNICATOR_SHARE * cpu_s, cost.max_delay_s)
                coroutine.rank.counters.add_round_cpu(measured_s)
        return cpu_s

    def _finish_all_reduce(self, joined: Sequence[RankCoroutine]) -> None:
        """Computes the result of the all-reduce that ends now, and delivers it to the ranks."""
        self.rounds += 1
        all_requests: list[Any] = [coroutine.request for coroutine in joined]
        request = all_requests[0]
        now_s = self.clock.now_s
        mean = self._all_reduce.mean(all_requests, self._header)
        blocks_training = joined[0].is_compute and not request.exact
        if request.exact and self.ended_s is not None:
            self.average_s = now_s - self.ended_s
        n_bytes = self._all_reduce.wire_bytes(request) + self._header_bytes
        bytes_sent = ring_bytes_sent(n_bytes, len(joined))
        for coroutine in joined:
            coroutine.rank.bytes_sent += bytes_sent
            coroutine.arrived_s = now_s
            coroutine.round_s = now_s - coroutine.joined_s
            if coroutine.record is not None:
                coroutine.record("round", coroutine.joined_s, now_s)
            if blocks_training:
                coroutine.timer.record_wait(coroutine.joined_s, now_s)
            self._resume(coroutine, mean)
        self._check_end()
        if self._on_round is not None and self.ended_s is None:
            self._on_round()

    def _check_deadlock(self) -> None:
        """Raises an InternalError if any rank is still waiting after the last event."""
        waits = []
        if self._joined:
            joined = format_ranks(sorted(self._joined))
            missing = format_ranks(sorted(set(range(len(self.ranks))) - set(self._joined)))
            waits.append(f"{joined} in round {self.rounds + 1} wait for {missing}.")
        for coroutine in (*self._compute, *self._exchange):
            if coroutine.gradient_waiters:
                waits.append(f"rank {coroutine.index} waits for its first gradient.")
            receive = coroutine.pending_receive
            if receive is not None:
                source = "any rank" if receive.peer is None else f"rank {receive.peer}"
                waits.append(f"rank {coroutine.index} waits for a message from {source}.")
        if waits:
            raise InternalError(f"deadlock at virtual time {self.now_s:g} s: {' '.join(waits)}")
