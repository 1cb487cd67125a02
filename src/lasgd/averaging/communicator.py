"""The background thread that performs a rank's averaging rounds.

It runs the algorithm's `communicate` coroutine and answers its requests, so that the training
thread does not wait for the network:

    request         action                                     answer
    WaitNextRound   sleep until the round is due               None or StopResponse
    AllReduceMean   send the status and the values (`Rounds`)  the mean or FailedResponse
    WaitLastStep    wait for the end of the training loop      None

While the run lasts, only this thread uses the group, because collectives are matched by their
order. If the thread fails, it stores the error in the lifecycle, for the training thread.
"""

from __future__ import annotations

import queue
import threading
import time
from collections.abc import Callable, Generator, Sequence
from typing import Any

from torch import Tensor

from lasgd.averaging import spare_cores
from lasgd.averaging.agreement.lifecycle import RunLifecycle
from lasgd.averaging.agreement.run_state import EndReason, RunState
from lasgd.averaging.interface.requests import (
    AllReduceInput,
    AllReduceMean,
    AllReduceResult,
    Answer,
    FailedResponse,
    Request,
    Requests,
    RoundPurpose,
    StopResponse,
    WaitLastStep,
    WaitNextRound,
)
from lasgd.averaging.interface.status import (
    NO_OWNER_COLUMNS,
    Health,
    RankRequestFlags,
    full_row,
    own_header,
)
from lasgd.averaging.placement import Placement
from lasgd.averaging.reducer import Reducer
from lasgd.averaging.timetable import Timetable
from lasgd.errors import DivergenceError, InternalError, PeerError
from lasgd.system import graph_captures
from lasgd.system.timeouts import MAX_TIMEOUT_S

COMPUTATION_TIMEOUT_S = 600.0
"""How long a background thread may take for the rest of its round, once it has been closed."""
LOOP_END_TIMEOUT_S = 5.0
"""How long the final average waits for the training loop to end."""
MAX_INTERPRETER_S = 0.005
"""The longest time for which a round is assumed to hold the GIL. If the model is on a GPU, the rest
of the round's CPU time delays no step."""


class Rounds:
    """Runs and times the all-reduce of each round. The owner of an `Averager` may extend it."""

    def __init__(self, reducer: Reducer, run_state: RunState):
        self.reducer = reducer
        self.replica = reducer.replica
        self.timeout_s = MAX_TIMEOUT_S
        """By default a rank may pause for any time, and the owner detects a lost rank."""
        self.arrived_s: float | None = None
        """The `time.perf_counter()` at which the latest mean arrived."""
        self.timetable = Timetable()
        self._run_state = run_state
        self._due_s: float | None = None  # None if the next round has not been scheduled
        # The next header reports these two values of the previous round, to measure the link.
        self._round_s = 0.0
        self._is_typical = False
        self._thread_s: float | None = None  # the thread's CPU time when the latest round began

    @property
    def is_urgent(self) -> bool:
        """Whether the next round begins at once. Wake the timetable when that becomes true."""
        return False

    def wait_due(self, pause_s: float, closing: threading.Event) -> None:
        """Sleeps for about `pause_s` after the latest mean, unless `closing` is set."""
        interval_s = self._run_state.pace.round_interval_s if pause_s else 0.0
        previous_end_s = self.arrived_s or time.perf_counter()
        due_s = self.timetable.schedule(previous_end_s + pause_s, interval_s)
        self.replica.copy_schedule.expect_rounds(due_s, interval_s)
        # `schedule` has discarded any earlier call of `wake`, so its causes are checked afterwards.
        if closing.is_set() or self.is_urgent:
            self.timetable.wake()
        self._due_s = self.timetable.wait_due()
        # This round begins now, so step boundaries during it copy for the following one.
        self.replica.copy_schedule.expect_rounds(due_s + interval_s, interval_s)

    def wait_between_rounds(self) -> None:
        """Called before each snapshot. It may block, and use the group."""

    def wait_final_confirmed(self) -> None:
        """Called after the last round. It may block, and use the group."""

    def wait_mean(self, request: AllReduceMean) -> AllReduceResult | FailedResponse:
        """Runs one round. Raises PeerError if the run cannot continue."""
        return self._wait_all_reduce(request, NO_OWNER_COLUMNS, self.timeout_s)

    def _wait_all_reduce(
        self, request: AllReduceMean, owner_columns: Sequence[float], timeout_s: float
    ) -> AllReduceResult:
        self._measure_cpu_time()
        header = self._own_header(request.sent, owner_columns)
        begin_s = time.perf_counter()
        # This sums the header in place, which fills in the rows of the other ranks.
        mean, arrived_s = self.reducer.wait_mean(request, header, timeout_s)
        self._remember_duration(request.sent, mean, begin_s, arrived_s)
        return mean

    def _measure_cpu_time(self) -> None:
        """Records the CPU time of this thread since the previous round began."""
        previous_s = self._thread_s
        self._thread_s = time.thread_time()
        if previous_s is None:
            return
        cpu_s = max(0.0, self._thread_s - previous_s)
        if self.replica.layout.device.type != "cpu":
            cpu_s = min(cpu_s, MAX_INTERPRETER_S)
        self.replica.counters.add_round_cpu(cpu_s)

    def _own_header(self, sent: AllReduceInput, owner_columns: Sequence[float]) -> Tensor:
        """Returns the status header with this rank's row."""
        counters = self.replica.counters
        group = self.reducer.group
        health = self.replica.health
        if not sent.weight and health == Health.HEALTHY:
            # A healthy rank sends weight 0 if it has just found NaN or Inf in these values.
            health = Health.NOT_FINITE
        # Only the encrypted transport reports links.
        counters.request(RankRequestFlags.ENCRYPTED, bool(group.links()))
        counters.request(RankRequestFlags.FULL_PRECISION, self.replica.store.lacks_mean)
        row = full_row(
            counters, sent.weight, health, self._round_s, self._is_typical, owner_columns
        )
        return own_header(self._run_state.members, group.rank, row)

    def _remember_duration(
        self, sent: AllReduceInput, mean: AllReduceResult, begin_s: float, arrived_s: float
    ) -> None:
        """Stores this round's duration and whether it was typical, for the next round's header."""
        self.arrived_s = arrived_s
        # The duration includes waking up and taking the snapshot. Otherwise every round would start
        # late by that time.
        self._round_s = arrived_s - (self._due_s or begin_s)
        self._due_s = None

        # Sparse rounds omit buffers, so a fragment that consists mostly of them says little about
        # the link. The first fragment always counts, because it may be the only one.
        is_mostly_buffers = 2 * sent.buffers > sent.values.numel()
        is_too_small = mean.is_sparse and is_mostly_buffers and sent.begin > 0
        self._is_typical = sent.purpose is RoundPurpose.ORDINARY and not is_too_small


class BackgroundThread:
    """A thread that may run one of an algorithm's coroutines.

    An exception on that thread is raised on the training thread at the next step boundary.
    """

    def __init__(
        self, name: str, coroutine: Generator[Request, Answer] | None, lifecycle: RunLifecycle
    ):
        self.ended = threading.Event()
        """Set when the background thread has finished, with or without an error."""
        self._name = name
        self._coroutine = coroutine
        self._lifecycle = lifecycle
        self._thread = threading.Thread(target=self._run_guarded, name=f"lasgd-{name}", daemon=True)
        # A signal handler may call `begin` during another `begin`. SimpleQueue.put is reentrant,
        # whereas Event.set would deadlock on a lock held by the interrupted thread.
        self._wake: queue.SimpleQueue[None] = queue.SimpleQueue()
        self.has_begun = False
        """True once `begin` has been called, which releases the background thread."""
        self._closing = threading.Event()

    def start(self) -> None:
        """Starts the background thread."""
        self._thread.start()

    def begin(self) -> None:
        """Releases the background thread from `_wait_begun`, because the model may be read now."""
        if not self.has_begun:
            self.has_begun = True
            self._wake.put(None)

    def close(self) -> None:
        """Signals the background thread to exit."""
        # In this order, a thread that `begin` releases sees that it has to exit.
        self._closing.set()
        self.begin()

    def wait_closed(self, timeout_s: float) -> None:
        """Joins the background thread, for longer than `timeout_s` if it is still computing.

        Closing has ended its waits, but a round of a large model takes many seconds. If Python
        exits while any thread is within an operation of PyTorch, the process can crash.
        """
        if self._thread.ident is not None:
            self._thread.join(max(timeout_s, COMPUTATION_TIMEOUT_S))

    @property
    def is_alive(self) -> bool:
        """True while the background thread is running."""
        return self._thread.is_alive()

    def _run_guarded(self) -> None:
        try:
            with graph_captures.ignoring_other_threads():
                self._run()
        except BaseException as error:
            self._lifecycle.fail(error, f"the {self._name}")
        finally:
            if self._coroutine is not None:
                self._coroutine.close()
            # The event is set last, so that a thread that waits for it also sees the failure.
            self.ended.set()

    def _run(self) -> None:
        """Runs the main loop of the background thread. Subclasses implement it."""
        raise NotImplementedError

    def _drive(
        self, coroutine: Generator[Request, Answer], handler: Callable[[Any], Answer]
    ) -> None:
        """Runs `coroutine` to completion, and answers each of its requests with `handler`."""
        response: Answer = None
        while True:
            try:
                request = coroutine.send(response)
            except StopIteration:
                return
            response = handler(request)

    def _wait_begun(self) -> None:
        """Blocks the background thread until `begin` or `close` is called."""
        self._wake.get()

    def _is_active(self) -> bool:
        """Returns whether no thread of this rank has failed, and `close` has not been called."""
        return self._lifecycle.failure is None and not self._closing.is_set()


class Communicator(BackgroundThread):
    """The background thread that performs all averaging rounds of one rank."""

    def __init__(
        self,
        coroutine: Requests | None,
        rounds: Rounds,
        run_state: RunState,
        lifecycle: RunLifecycle,
        placement: Placement | None = None,
    ):
        super().__init__("communicator", coroutine, lifecycle)
        self.rounds = rounds
        self.end_agreed_s: float | None = None
        """The `time.perf_counter()` of the round in which the ranks agreed to finish."""
        self.has_loop_ended = threading.Event()
        """Set by the training thread when it will take no more local steps."""
        self._run_state = run_state
        self._placement = placement
        self._is_first_round = True

    def use(self, rounds: Rounds) -> None:
        """Replaces the rounds with the owner's extension. Call it before `start`."""
        self.rounds = rounds

    def close(self) -> None:
        """Asks the background thread to exit as soon as possible. The training thread calls it."""
        # Each of these calls ends a different wait of that thread.
        super().close()
        self.rounds.timetable.wake()
        self.has_loop_ended.set()

    # The background thread

    def _run(self) -> None:
        elements = self.rounds.replica.store.max_fragment_size
        spare_cores.use_threads(spare_cores.count_threads(elements))
        self._run_rounds()
        if self._is_active():
            self._enter_ending_if_agreed()
            # The final average itself may have found that no rank has finite values.
            self._raise_if_diverged()
            self.rounds.wait_final_confirmed()
            self._lifecycle.move("average")

    def _run_rounds(self) -> None:
        if self._coroutine is not None:
            self._drive(self._coroutine, self._handle)

    def _handle(self, request: Any) -> Answer:
        """Answers one request of the `communicate` coroutine."""
        self._enter_ending_if_agreed()
        if isinstance(request, WaitNextRound):
            return self._wait_between_rounds(request.not_before_s)
        if isinstance(request, AllReduceMean):
            return self._wait_mean(request)
        if isinstance(request, WaitLastStep):
            return self._wait_last_step()
        raise InternalError(
            f"{self._lifecycle.where}: the communicator cannot answer {type(request).__name__}"
        )

    def _wait_mean(self, request: AllReduceMean) -> AllReduceResult | FailedResponse:
        if self._lifecycle.failure is not None:
            return FailedResponse(self._lifecycle.failure)
        try:
            with self.rounds.replica.fences.side_stream():
                return self.rounds.wait_mean(request)
        except PeerError as error:
            self._lifecycle.fail_by_peer(error)
            return FailedResponse(error)

    def _wait_between_rounds(self, pause_s: float) -> StopResponse | None:
        """Sleeps until the next round is due, and then lets the owner act.

        A failure or `close` may occur during any wait, so each is followed by a check. The result
        is then StopResponse, which makes the coroutine return.
        """
        if self._is_first_round:
            # Until training begins, the script may still load weights into the model.
            self._wait_begun()
            self._is_first_round = False
        if self._lifecycle.failure is not None:  # `close` needs no check: it ends the sleep below
            return StopResponse()

        if self._placement is not None:
            self._placement.move_if_due()
        self.rounds.wait_due(pause_s, self._closing)
        if not self._is_active():
            return StopResponse()

        self.rounds.wait_between_rounds()
        self._enter_ending_if_agreed()
        if not self._is_active():
            return StopResponse()
        return None

    def _wait_last_step(self) -> None:
        """Waits for the training loop to end, so that the final average includes its last step."""
        replica = self.rounds.replica
        # The wait is short, because the other ranks must not time out while this rank's script is
        # busy with something else. The final average then uses the latest copies of the model.
        replica.copy_schedule.request_all()
        self.has_loop_ended.wait(min(LOOP_END_TIMEOUT_S, self.rounds.timeout_s / 3))

    def _enter_ending_if_agreed(self) -> None:
        """Moves the lifecycle to its ending phase, the first time that the run state has an end.

        The algorithm and the owner set that end without telling this class. So call this
        method whenever either has run, before the next round or wait.

        Raises DivergenceError, which ends the thread, if the reason is that all ranks diverged.
        """
        if self._run_state.end is None or self.end_agreed_s is not None:
            return
        self.end_agreed_s = time.perf_counter()
        self._lifecycle.move("agree_end")
        self._raise_if_diverged()

    def _raise_if_diverged(self) -> None:
        if self._run_state.end is EndReason.DIVERGED:
            raise DivergenceError(
                f"{self._lifecycle.where}: every rank holds NaN or Inf, so no mean is left to "
                "recover from. Lower the learning rate, lengthen the warm-up or clip gradients, "
                "and resume from an earlier checkpoint"
            )
