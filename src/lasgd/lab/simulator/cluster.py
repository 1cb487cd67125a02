"""The virtual-time driver: runs an algorithm's own text on every rank of a cluster, on a clock of its own.

    cluster = Cluster(registry.find("lasgd"), ranks, [pace], Links(all_reduce_s, vector_bytes))
    cluster.run()

Each rank is two or three processes, the algorithm's `compute`, `communicate` and `exchange` generators; what they ask
for takes virtual time, and the clock jumps from one moment to the next. `clock.py` keeps what is to come: things at the
same moment happen in the order in which they were foreseen, so the same input gives the same run.

    request          answered
    Gradient         after the rank's next duration
    Update           at once; the optimizer's own time is part of the duration
    NextRound        not_before_s after the latest mean arrived here, but not before the rank's first gradient
    AllReduceMean    all_reduce_s after the last rank has joined, on all ranks at the same time; gradients sooner, by
                     what their buckets overlap with the backward pass
    Begin            at once; what it has begun goes on as AllReduceMean does
    Join             when that is over, at once if it is
    WaitExchangeEnd    when the rank's `exchange` is over
    messages         see mailboxes.py

All ranks share one agreement (`RunState`): its conclusions are equal on all ranks by construction, and it takes in each
round once. Ranks that agree on nothing have one each. Where ranks write to each other the local steps that would begin
after the agreed end are not taken, and what `compute` does instead of them takes no time.
"""

from __future__ import annotations

import gc
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from struct import Struct
from typing import Any, Protocol

import torch
from torch import Tensor

from lasgd.algorithms.registry import Algorithm, CoroutineFactory
from lasgd.core.codec import Codec
from lasgd.core.header import Column, header_row
from lasgd.core.requests import (
    AllReduceMean,
    Answer,
    Gradient,
    Mean,
    NextRound,
    StartAllReduce,
    Update,
    WaitAllReduce,
    WaitExchangeEnd,
)
from lasgd.core.run_state import RunState
from lasgd.errors import ConfigurationError, ProtocolError
from lasgd.lab.cluster.network_model import NetworkModel
from lasgd.lab.simulator.ddp_buckets import NO_OVERLAP, GradientBuckets
from lasgd.lab.simulator.point_to_point import WAITING, Mailboxes, Waiting
from lasgd.lab.simulator.rank_state import Arrival, OwnPace, Process, ScheduledCall, SimulatedRank, Trace
from lasgd.lab.simulator.replica_means import Averages, mean_replica
from lasgd.lab.simulator.virtual_clock import EventClock
from lasgd.transport.cost import ring_bytes_sent

AllReduceSeconds = Callable[[int, float], float]
"""(bytes, share of the whole vector) -> seconds, from when the last rank has joined."""


class Means(Protocol):
    """Who keeps means of the replicas, for evaluation: lasgd.core.mean_collector.MeanCollector."""

    def is_wanted(self, run_state: RunState) -> bool:
        """Somebody would use a mean of this moment."""
        ...

    def take(self, begin: int, values: Tensor, run_state: RunState) -> None:
        """One round's mean of the elements from `begin` on. Copies what it needs."""
        ...


@dataclass(frozen=True)
class CommunicationModel:
    """How long it takes the ranks to tell each other something."""

    all_reduce_s: AllReduceSeconds
    vector_bytes: int
    """Bytes of the whole vector."""
    network: NetworkModel | None = None
    """What carries the messages that ranks write to each other, for algorithms that have some."""
    buckets: GradientBuckets = NO_OVERLAP
    """How gradients are cut for their all-reduce, which then overlaps with the backward pass."""
    wire: Codec | None = None
    """The format in which means travel while the ranks' pace says so, unless they are asked for exactly."""


_ROW = Struct(f"{len(Column)}d")


class SimulatedCluster:
    """Runs one algorithm on all ranks, once."""

    def __init__(
        self,
        algorithm: Algorithm,
        ranks: Sequence[SimulatedRank],
        run_states: Sequence[RunState],
        links: CommunicationModel,
        record: Trace | None = None,
        recorded_ranks: int | None = None,
        means: Means | None = None,
    ):
        """`run_states` has one agreement, for all ranks, or one for each. Raises ConfigurationError without any rank.

        `record` is told of the first `recorded_ranks` ranks only (None: of all).
        """
        if not ranks:
            raise ConfigurationError("a cluster needs at least one rank")
        self.clock = EventClock()
        self.ended_s: float | None = None
        """When the end was agreed, or `stop` asked for it; on ranks that agree on nothing, when the first one ended."""
        self.average_s = 0.0
        """Seconds from then until the last exact average had arrived."""
        self.was_stopped = False
        """`stop` came before the end."""
        self.rounds = 0
        self.ranks = ranks
        self._algorithm, self._run_states, self._links = algorithm, run_states, links
        self._record, self._means = record, means
        self._recorded_ranks = len(ranks) if recorded_ranks is None else recorded_ranks
        self._processes: list[Process] = []  # of compute, by rank
        self._communicating: list[Process] = []  # of communicate, by rank; empty where there is none
        self._exchanging: list[Process] = []  # of exchange, by rank; empty where there is none
        self._mailboxes: Mailboxes | None = None
        if algorithm.uses_p2p:
            assert links.network is not None, "messages need a network"
            self._mailboxes = Mailboxes(self.clock, links.network, links.vector_bytes, driver=self)
        self._averages = Averages(links.wire, ranks, run_states[0])
        self._joining: list[Process | None] = [None] * len(ranks)  # by rank
        self._n_joined = 0
        self._under_way: Arrival | None = None  # the latest all-reduce
        self._bytes_sent = 0  # by each rank, in all-reduces
        self._ready_s = 0.0  # when the last rank had the first bucket of its gradients
        self._seat(len(ranks))

    @property
    def now_s(self) -> float:
        """Virtual seconds since the start."""
        return self.clock.now_s

    @property
    def present(self) -> Sequence[SimulatedRank]:
        """The ranks that take part at present."""
        return self.ranks

    def _seat(self, members: int) -> None:
        """Makes room in the header for so many ranks."""
        self._table = torch.zeros(members, len(Column), dtype=torch.float64)
        self._rows: Any = self._table.numpy().data.cast("B")

    def run(self) -> None:
        """Until every rank has ended, or `stop`. Raises ProtocolError where ranks wait for each other for ever."""
        with _collecting_nothing(all(rank.work is None for rank in self.ranks)):
            self._begin()
            self.clock.run()
        if self.clock.is_stopped:
            self._leave_all()
            return
        waiting = [process.index for process in self._processes if process.first_gradient is not None]
        receiving = [] if self._mailboxes is None else self._mailboxes.waiting()
        if self._n_joined or waiting or receiving:
            raise ProtocolError(self._deadlock(waiting, receiving))
        self._forget_processes()
        for rank in self.ranks:
            rank.replica.apply_final_average()  # where the text has left one to be shown

    def stop(self) -> None:
        """Ends `run` at the present moment, without a last exact average. A signal handler may call it.

        Not by the ranks' agreement, as in real runs: the next round may be hours of computing away.
        """
        self.clock.stop()

    def _leave_all(self) -> None:
        self.was_stopped = True
        self.ended_s = self.clock.now_s
        for process in self._processes:
            if process.rank.left_s is None:
                self._close(process)
        self._forget_processes()

    def _forget_processes(self) -> None:
        """They know this cluster, and a cycle would keep all ranks until somebody looks for it."""
        if self._mailboxes is not None:
            self._mailboxes.close()
        self._processes, self._communicating, self._exchanging, self._mailboxes = [], [], [], None
        self._under_way = None
        for rank in self.ranks:
            rank.bytes_sent += self._bytes_sent

    def _begin(self) -> None:
        for rank in self.ranks:
            rank.counters.start_clock(0.0)
        computing = self._processes = self._processes_of(self._algorithm.compute, self._gradient_is_there)
        communicating = self._communicating = self._processes_of(self._algorithm.communicate, self.advance)
        exchanging = self._exchanging = self._processes_of(self._algorithm.exchange, self.advance)
        if self._mailboxes is not None:
            self._mailboxes.open(computing, exchanging)
        for process in (*computing, *communicating, *exchanging):
            self._start(process)

    def _start(self, process: Process) -> None:
        self.advance(process)

    def _processes_of(self, text: CoroutineFactory | None, act: Callable[[Process], None]) -> list[Process]:
        return [] if text is None else [self._process(index, text, act) for index in range(len(self.ranks))]

    def _process(self, index: int, text: CoroutineFactory, act: Callable[[Process], None]) -> Process:
        rank, run_state = self.ranks[index], self._run_states[index % len(self._run_states)]
        if self._algorithm.communicate is None:
            run_state = OwnPace(run_state)
        record = self._record if index < self._recorded_ranks else None
        return Process(
            index,
            rank,
            run_state,
            is_compute=text is self._algorithm.compute,
            text=text(rank.replica, run_state),
            act=act,
            record=record,
        )

    # Processes

    def _gradient_is_there(self, process: Process) -> None:
        """The end of a gradient's duration."""
        if process.work is not None:
            process.work.gradient()
        process.stopwatch.has_gradient = True
        if process.first_gradient is not None:
            waiting, process.first_gradient = process.first_gradient, None
            for actor, after_s in waiting:
                self.clock.at(self.clock.now_s + after_s, actor)
        self.advance(process)

    def advance(self, process: Process, answer: Answer = None) -> None:
        """Resumes a process, and answers at once what takes no time."""
        send = process.send
        try:
            request = send(answer)
            while True:
                if type(request) is Gradient:
                    if process.run_state.end is None:
                        break
                    if not self._algorithm.uses_p2p:
                        self._close(process)
                        return
                    self._leave(process)
                    answer = None
                elif type(request) is Update:
                    self._update(process)
                    answer = None
                else:
                    answer = self._ask(process, request)
                    if answer is WAITING:
                        return
                request = send(answer)
        except StopIteration:
            self._close(process)
            return
        if process.work is not None:
            process.work.begin()
        process.duration_s = duration_s = process.next_duration()
        self.clock.at(self.clock.now_s + duration_s, process)

    def _ask(self, process: Process, request: Any) -> Answer | Waiting:
        if isinstance(request, NextRound):
            return self._wait_due(process, request)
        if isinstance(request, AllReduceMean):
            return self._join(process, request)
        if isinstance(request, StartAllReduce):
            process.is_travelling = True
            self._join(process, request.request)
            return None
        if isinstance(request, WaitAllReduce):
            return self._wait_arrival(process)
        if isinstance(request, WaitExchangeEnd):
            return self._wait_exchange_ended(process)
        if self._mailboxes is not None:
            with suppress(LookupError):
                return self._mailboxes.ask(process, request)
        raise ProtocolError(f"rank {process.index}: nobody can answer {type(request).__name__} in virtual time")

    def _update(self, process: Process) -> None:
        if process.rank.left_s is not None:
            return  # of a step that was not taken
        if process.work is not None:
            process.work.update(process.run_state.progress)
        process.stopwatch.step_done(self.clock.now_s)

    def _wait_exchange_ended(self, process: Process) -> Waiting | None:
        """`compute` asks for it when it takes no more local steps."""
        self._leave(process)
        if not self._exchanging or self._exchanging[process.index].has_ended:
            return None
        process.waits_since_s = self.clock.now_s
        return WAITING

    def _leave(self, process: Process) -> None:
        """Takes no more local steps."""
        rank, counters = process.rank, process.counters
        if rank.left_s is None:
            rank.left_s, rank.compute_s = self.clock.now_s, counters.boundary_s - counters.waited_s
            counters.has_left = True

    def _close(self, process: Process) -> None:
        process.has_ended = True
        if process.is_compute:
            self._leave(process)
        elif self._exchanging and process is self._exchanging[process.index]:
            self._exchange_has_ended(process)
        self._note_end(process.run_state)

    def _exchange_has_ended(self, process: Process) -> None:
        computing = self._processes[process.index]
        if computing.rank.left_s is not None and computing.waits_since_s is not None:
            computing.waits_since_s = None
            self.advance(computing)

    def _note_end(self, run_state: RunState) -> None:
        if self.ended_s is None and run_state.end is not None:
            self.ended_s = self.clock.now_s
            if self._mailboxes is not None:
                self.clock.at(self.clock.now_s, ScheduledCall(self._end_waiting))

    def _end_waiting(self, moment: ScheduledCall) -> None:
        if self._mailboxes is not None:
            self._mailboxes.end()

    # Rounds

    def _wait_due(self, process: Process, request: NextRound) -> Waiting:
        now_s = self.clock.now_s
        if process.arrived_s is not None:
            self.clock.at(max(process.arrived_s + request.not_before_s, now_s), process)
        elif process.counters.local_steps or process.rank.left_s is not None:
            self.clock.at(now_s + request.not_before_s, process)
        else:
            computing = self._processes[process.index]
            computing.first_gradient = [*(computing.first_gradient or ()), (process, request.not_before_s)]
        return WAITING

    def _join(self, process: Process, request: AllReduceMean) -> Waiting:
        index, now_s, replica, sent = process.index, self.clock.now_s, process.rank.replica, request.sent
        row = header_row(
            process.counters, sent.weight, replica.health, round_s=process.round_s, parts=process.round_parts
        )
        _ROW.pack_into(self._rows, process.seat * _ROW.size, *row)
        process.round_parts = len(replica.fragments)
        process.request, process.joined_s = request, now_s
        if request.exact and process.is_compute:
            self._leave(process)
        if sent.is_gradient:
            computed_s = process.duration_s - process.rank.stall_s(process.counters.local_steps)
            before_s = self._links.buckets.ready_before_end_s(sent.values.nbytes, computed_s)
            self._ready_s = max(self._ready_s, now_s - before_s)
        self._joining[index] = process
        self._n_joined += 1
        if self._n_joined == len(self._table):
            self._all_have_joined()
        return WAITING

    def _clear_round(self) -> None:
        self._joining = [None] * len(self.ranks)
        self._n_joined = 0

    def _all_have_joined(self) -> None:
        joined: list[Any] = [process for process in self._joining if process is not None]
        self._clear_round()
        sizes = {process.request.sent.values.nbytes for process in joined}
        if len(sizes) > 1:
            raise ProtocolError(f"round {self.rounds + 1}: ranks contribute vectors of {sorted(sizes)} bytes")
        n_bytes = self._averages.travelling_bytes(joined[0].request)
        now_s = self.clock.now_s
        if joined[0].request.exact:
            self._note_end(joined[0].run_state)
        end_s = now_s + self._seconds(n_bytes)
        if joined[0].request.sent.is_gradient:
            last_bytes = self._links.buckets.last_bytes(n_bytes)
            end_s = min(end_s, max(now_s + self._seconds(last_bytes), self._ready_s + end_s - now_s))
            self._ready_s = 0.0
        self._under_way = Arrival(self._deliver, joined)
        self.clock.at(end_s, self._under_way)

    def _seconds(self, n_bytes: int) -> float:
        return self._links.all_reduce_s(n_bytes + self._table.nbytes, n_bytes / self._links.vector_bytes)

    def _deliver(self, arrival: Arrival) -> None:
        joined = arrival.joined
        now_s = self.clock.now_s
        self.rounds += 1
        requests: list[Any] = [process.request for process in joined]
        first, is_travelling = requests[0], joined[0].is_travelling
        mean = self._averages.mean(requests, self._table)
        waits = joined[0].is_compute and not first.exact and not is_travelling
        if first.exact and self.ended_s is not None:
            self.average_s = now_s - self.ended_s
        if not waits and not first.exact:
            self._keep_mean(first, mean)
        self._bytes_sent += ring_bytes_sent(self._averages.travelling_bytes(first) + self._table.nbytes, len(joined))
        for process in joined:
            process.arrived_s, process.round_s = now_s, now_s - process.joined_s
            if process.record is not None:
                process.record("round", process.joined_s, now_s)
            if is_travelling:
                self._has_travelled(process, mean)
                continue
            if waits:
                process.stopwatch.record_wait(process.joined_s, now_s)
            self.advance(process, mean)
        if is_travelling:
            return  # who reads it later knows the end later
        self._note_end(joined[0].run_state)
        if not first.exact and (waits or self._algorithm.uses_p2p):
            self._keep_replica()

    def _wait_arrival(self, process: Process) -> Mean | Waiting:
        """The end of the round that this process has begun."""
        outcome, process.outcome = process.outcome, None
        if outcome is None:
            process.waits_since_s = self.clock.now_s
            return WAITING
        return outcome

    def _has_travelled(self, process: Process, mean: Mean) -> None:
        process.is_travelling = False
        since_s, process.waits_since_s = process.waits_since_s, None
        if since_s is None:
            process.outcome = mean
        else:
            process.stopwatch.record_wait(since_s, self.clock.now_s)
            self.advance(process, mean)

    def end_to_wait(self, process: Process, is_stopped: bool = False) -> None:
        """The message is there; or it never will be, and what is done of the local step is dropped."""
        since_s, process.waits_since_s = process.waits_since_s, None
        if since_s is not None and process.rank.left_s is None:
            process.stopwatch.record_wait(since_s, self.clock.now_s, drops_step=is_stopped)

    # Means, for evaluation

    def _keep_mean(self, request: AllReduceMean, mean: Mean) -> None:
        """Keeps the mean of a round that no rank waited for: replicas were equal to it at no moment."""
        if self._means is not None and isinstance(mean.values, Tensor) and mean.values.numel():
            self._means.take(request.sent.begin, mean.values, self._run_states[0])

    def _keep_replica(self) -> None:
        """After a round: the replica, where all are equal now; else their mean."""
        if self._means is None or not self._means.is_wanted(self._run_states[0]):
            return
        replicas = [rank.replica for rank in self.ranks]
        vector = mean_replica(replicas) if self._algorithm.uses_p2p else replicas[0].parameters()
        self._means.take(0, vector, self._run_states[0])

    def _deadlock(self, waiting_for_gradient: Sequence[int], receiving: Sequence[tuple[int, int | None]] = ()) -> str:
        joined = [process.index for process in self._joining if process is not None]
        missing = [index for index, process in enumerate(self._joining) if process is None]
        lines = [f"virtual time {self.now_s:g} s: nothing can happen any more."]
        if joined:
            lines.append(f"{_ranks(joined)} in round {self.rounds + 1} wait for {_ranks(missing)}.")
        if waiting_for_gradient:
            lines.append(f"{_ranks(waiting_for_gradient)} wait for their own first gradient.")
        for rank, peer in receiving[:8]:
            lines.append(f"rank {rank} waits for a message from {'anybody' if peer is None else f'rank {peer}'}.")
        return " ".join(lines)


@contextmanager
def _collecting_nothing(is_wanted: bool) -> Iterator[None]:
    """Python's search for cycles visits every process again and again, and here are none to find."""
    was_enabled = gc.isenabled()
    if is_wanted:
        gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


def _ranks(ranks: Sequence[int], most: int = 8) -> str:
    shown = ", ".join(map(str, ranks[:most]))
    more = f" and {len(ranks) - most} more" if len(ranks) > most else ""
    return ("rank " if len(ranks) == 1 else "ranks ") + shown + more
