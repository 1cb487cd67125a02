"""The state that the simulator keeps for each rank and for each of its algorithm coroutines."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any, Protocol

from lasgd.averaging.interface.requests import (
    AllReduceMean,
    Answer,
    Receive,
    ReceivedMessage,
    Request,
)
from lasgd.averaging.interface.status import IntervalCallback, RankCounters, StepTimer
from lasgd.averaging.model.replica import Replica
from lasgd.elastic.progress.shared_state import SharedRunState
from lasgd.lab.simulator.virtual_clock import ScheduledCall

TimelineCallback = Callable[[int, str, float, float], None]
"""Records an interval (rank, kind, begin_s, end_s). The kinds are `compute`, `round`, `wait`,
`update`, `exchange`."""

PENDING: Any = object()
"""The value that a request handler returns instead of an answer, if the coroutine stays suspended
until a later event resumes it."""


class SimulatedTrainer(Protocol):
    """Computes a simulated rank's real gradients and optimizer steps."""

    def begin(self) -> None:
        """Begins a local step, and may start computing its gradient in the background.

        The parameters do not change until `gradient` is called.
        """
        ...

    def gradient(self) -> None:
        """Completes the forward and backward passes on the next batch."""
        ...

    def update(self, progress: float) -> None:
        """Takes an optimizer step.

        `progress`, from 0 to 1, is the position in the learning-rate schedule.
        """
        ...


@dataclass(slots=True)
class SimulatedRank:
    """One simulated rank: its replica, its step times, and the totals of its run."""

    replica: Replica
    durations: Iterator[float]
    """The durations of the rank's local steps in seconds."""
    work: SimulatedTrainer
    stall_s: Callable[[int], float] = lambda local_step: 0.0
    """Maps the index of a local step to the seconds for which the rank stalls before computing."""
    delay_s: float = 0.0
    """The CPU time of communication in the background, which lengthens the next local step."""
    bytes_sent: int = 0
    compute_s: float = 0.0
    left_s: float | None = None
    """The virtual time at which the rank stopped taking local steps."""

    @property
    def counters(self) -> RankCounters:
        """The rank's counts of steps, samples and waiting time."""
        return self.replica.counters

    @property
    def has_stepped(self) -> bool:
        """Whether the rank has completed a local step."""
        return self.counters.local_steps > 0


@dataclass(slots=True, eq=False, kw_only=True)
class RankCoroutine:
    """A rank's `compute`, `communicate` or `exchange` coroutine, and what it waits for."""

    send: Callable[[Answer], Request]
    index: int  # the rank's number
    rank: SimulatedRank
    run_state: SharedRunState
    is_compute: bool
    timer: StepTimer
    record: IntervalCallback | None
    has_ended: bool = False
    duration_s: float = 0.0  # of the current or latest local step
    # The events that wait for the rank's first gradient, each with its delay after that gradient.
    gradient_waiters: tuple[tuple[ScheduledCall, float], ...] = ()
    wait_start_s: float | None = None
    # All-reduces
    request: AllReduceMean | None = None
    joined_s: float = 0.0
    arrived_s: float | None = None  # when the latest all-reduce finished
    round_s: float = 0.0
    is_round_typical: bool = False
    # Point-to-point messages
    inbox: deque[ReceivedMessage] = field(default_factory=deque)
    pending_receive: Receive | None = None
    next_exchange: ScheduledCall | None = None
    exchange_start_s: float | None = None  # of the latest exchange

    def end_wait(self, now_s: float, drops_step: bool = False) -> None:
        """Records that training was blocked on a message until `now_s`.

        `drops_step` discards the unfinished step.
        """
        start_s = self.wait_start_s
        self.wait_start_s = None
        if start_s is not None and self.rank.left_s is None:
            self.timer.record_wait(start_s, now_s, drops_step=drops_step)
