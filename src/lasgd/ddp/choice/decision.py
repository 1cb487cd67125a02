"""Measures how long the steps wait, and from that chooses between the safe state and averaging.

An iteration is one pass or, if several wrappers take turns, their passes until each has had one.
`IterationTimer` measures it on each rank. `Choice` has no I/O: all ranks feed it the same
measurements at the same pass, so they all choose the same. docs/explanation/drop-in.md has the
reasons.
"""

from __future__ import annotations

import contextlib
import math
from collections import defaultdict, deque
from collections.abc import Collection, Iterator, Sequence
from enum import StrEnum, auto
from statistics import fmean, pvariance
from typing import Any, Literal

import torch
from torch.autograd import Variable

from lasgd.ddp.checks.lockstep import IterationTimes, Kind, Overheads
from lasgd.errors import InternalError
from lasgd.system.devices import Timestamp, has_streams, use_stream

MAX_PASSES = 16
"""An iteration ends after this many passes, even if a wrapper has had none."""


class IterationTimer:
    """Takes timestamps around the waits. On a GPU they are events, and nothing synchronizes."""

    def __init__(self, device: torch.device):
        self._device = device
        self._previous = Timestamp(device)
        self._marks: list[Timestamp] = []  # the beginnings and ends of the waits, alternately
        self._overlapping: Timestamp | None = None  # the end of the latest such block
        self._pending: deque[tuple[Timestamp, list[Timestamp], Kind]] = deque()
        self._spans: deque[tuple[str, Timestamp, Timestamp]] = deque()  # of `spending`
        self._spent_s: dict[str, float] = defaultdict(float)  # by the spans that are complete
        self._backwards: set[int] = set()  # the calls that are being watched
        self._wrappers: list[int] = []  # of the passes of the current iteration
        self.wrapper_count = 1
        """The number of wrappers in the previous iteration."""

    @contextlib.contextmanager
    def waiting(self) -> Iterator[None]:
        """Counts the block as waiting."""
        self._mark()
        yield
        self._mark()

    @property
    def is_waiting(self) -> bool:
        """Whether a wait has begun, and not ended yet."""
        return len(self._marks) % 2 == 1

    @contextlib.contextmanager
    def spending(self, name: Literal["rounds_s", "pauses_s", "collectives_s"]) -> Iterator[None]:
        """Adds the block to a field of `Overheads`."""
        begin = Timestamp(self._device)
        yield
        self._spans.append((name, begin, Timestamp(self._device)))
        self._add_spans()  # or a long evaluation would pile them up

    def _add_spans(self) -> None:
        while self._spans and self._spans[0][2].is_complete:
            name, begin, end = self._spans.popleft()
            self._spent_s[name] += begin.seconds_until(end)

    @contextlib.contextmanager
    def overlapping(self, training_stream: Any) -> Iterator[None]:
        """Counts the block as waiting, unless a GPU overlaps it with further computation.

        The block runs on another stream. Only the last of a series keeps `training_stream` waiting.
        """
        if has_streams(self._device) and self._marks[-1:] == [self._overlapping]:
            del self._marks[-2:]
        with use_stream(self._device, training_stream):
            self._mark()
        yield
        self._mark()
        self._overlapping = self._marks[-1]

    def watch_backward(self) -> None:
        """Counts the end of the current call of `backward` as waiting. Call it from a hook.

        Autograd runs its callbacks in order, once all gradients have been computed. DDP waits for
        its all-reduces in such a callback, which it queues after the first of ours.
        """
        engine: Any = Variable._execution_engine
        # Reentrant checkpointing nests several calls.
        if (backward := torch._C._current_graph_task_id()) not in self._backwards:
            self._backwards.add(backward)
            engine.queue_callback(self._mark)
            engine.queue_callback(lambda: engine.queue_callback(self._mark))

    def _mark(self) -> None:
        self._marks.append(Timestamp(self._device))

    def begins_iteration(self, wrapper_id: int) -> bool:
        """Counts a pass of a wrapper, and returns whether it is the first of another iteration."""
        count = len(set(self._wrappers))
        is_complete = count >= self.wrapper_count or len(self._wrappers) >= MAX_PASSES
        is_first = is_complete and wrapper_id in self._wrappers
        if is_first:
            self.wrapper_count = count
            self._wrappers.clear()
        self._wrappers.append(wrapper_id)
        return is_first

    def restart(self) -> None:
        """Begins the first iteration of another training, which has other wrappers."""
        self._previous = Timestamp(self._device)
        self._marks = []
        self._wrappers.clear()
        self.wrapper_count = 1

    def end_iteration(self, kind: Kind) -> list[IterationTimes]:
        """Ends the previous iteration. Returns those that the device has completed since."""
        if self._marks:
            self._pending.append((self._previous, self._marks, kind))
            self._previous = self._marks[-1]
            self._marks = []
            self._backwards.clear()
        completed = []
        self._add_spans()
        while self._pending and self._pending[0][1][-1].is_complete:
            previous, marks, kind = self._pending.popleft()
            wait_s = sum(map(Timestamp.seconds_until, marks[::2], marks[1::2]))
            duration_s = previous.seconds_until(marks[-1])
            spent = Overheads(**{name: round(each, 5) for name, each in self._spent_s.items()})
            self._spent_s.clear()
            completed.append(IterationTimes(round(duration_s, 5), round(wait_s, 5), kind, spent))
        return completed


MIN_SHARE = 0.1
"""Averaging is tried if it would save this share of the time, which is about the statistical
efficiency that it loses on eight machines (docs/results/census.md). It is given up below half."""
MIN_EVIDENCE_S = 0.25
"""The time that averaging must have been able to save beyond MIN_SHARE, if steps are shorter."""
TRIAL_ITERATIONS = 32
"""The averaged iterations that are compared with the exact iterations before them."""
FIRST_PASS_S = 1.0
FIRST_PASS_FACTOR = 6
"""Averaging begins without any exact pass if the link's probe predicts an all-reduce of more than
FIRST_PASS_S, and of FIRST_PASS_FACTOR forward passes, which no backward pass could hide."""


class State(StrEnum):
    """How the ranks synchronize."""

    SAFE = auto()  # exact or compressed (bits.py), while the waits are measured
    CHECKING = auto()  # whether the program can be averaged, within one pass
    TRIAL = auto()  # averaging, while the iterations are compared with the safe ones
    AVERAGING = auto()
    UNLIKE_DATA = auto()  # safe, while the gradients of the ranks are compared
    FIXED = auto()  # exact, and the ranks no longer compare anything


class Event(StrEnum):
    """What all ranks have learned at the same pass."""

    WAITS = auto()  # averaging would pay, or it is forced
    SUITABLE = auto()
    OBSTACLE = auto()  # the program cannot be averaged, or no longer
    FASTER = auto()
    NO_FASTER = auto()
    UNLIKE = auto()  # the gradients of the ranks keep differing in the same direction
    ALIKE = auto()
    CHANGE = auto()  # the program has other wrappers or optimizers
    FIRST_PASS = auto()  # of a wrapper whose waits are still unknown
    NEVER = auto()  # as with the program's own hook, or on a single machine


_WHILE_AVERAGING = {
    Event.OBSTACLE: State.SAFE,
    Event.NO_FASTER: State.SAFE,
    Event.UNLIKE: State.UNLIKE_DATA,
    Event.CHANGE: State.CHECKING,
    Event.NEVER: State.FIXED,
}
_WHILE_SAFE = {Event.CHANGE: State.SAFE, Event.FIRST_PASS: State.SAFE, Event.NEVER: State.FIXED}
TRANSITIONS = {
    State.SAFE: _WHILE_SAFE | {Event.WAITS: State.CHECKING},
    State.CHECKING: {
        Event.SUITABLE: State.TRIAL,
        Event.OBSTACLE: State.SAFE,
        Event.CHANGE: State.CHECKING,
        Event.FIRST_PASS: State.SAFE,
        Event.NEVER: State.FIXED,
    },
    State.TRIAL: _WHILE_AVERAGING | {Event.FASTER: State.AVERAGING},
    State.AVERAGING: _WHILE_AVERAGING,
    State.UNLIKE_DATA: _WHILE_SAFE | {Event.ALIKE: State.SAFE},
    State.FIXED: {Event.CHANGE: State.SAFE, Event.NEVER: State.FIXED},
}


class Choice:
    """The state of a run, and the measurements that decide on its next event."""

    def __init__(self) -> None:
        self.state = State.SAFE
        self.fallbacks = 0
        """How often averaging has ended. Each time doubles the evidence that it needs to begin."""
        self.wait_s = 0.0
        """The part of an exact iteration that an averaged one does not wait."""
        self._next_pause = 1
        self._pause = 0  # the passes until the program may be checked again
        self._measured_cost_s = 0.0  # of averaging, if a trial has failed
        self._cost_lifetime = 0  # the iterations for which that cost still counts
        self._evidence = 0.0  # as a share of the evidence that is needed
        # The duration and the wait of the safe iterations that have given the current evidence.
        self._safe = deque[tuple[float, float]](maxlen=TRIAL_ITERATIONS)
        self._averaged_s: list[float] = []

    @property
    def is_averaging(self) -> bool:
        """Whether the ranks take local steps."""
        return self.state in (State.TRIAL, State.AVERAGING)

    @property
    def is_waiting(self) -> bool:
        """Whether the safe iterations have been shown to wait so long that averaging would pay."""
        return self._evidence == 1

    def restart_evidence(self, is_waiting: bool = False) -> None:
        """Forgets the safe iterations so far, because the next ones have other bits."""
        self._evidence = float(is_waiting)
        self._safe.clear()

    def end_pause(self) -> None:
        """Lets the program be checked at the next pass, because an obstacle may have gone."""
        self._pause = 0
        self._next_pause = 1

    def move(self, event: Event) -> None:
        """Changes the state. Raises InternalError if the table does not allow the event."""
        if event not in TRANSITIONS[self.state]:
            raise InternalError(f"the DDP wrapper cannot handle {event} in the state {self.state}")
        was_averaging = self.is_averaging
        safe_wait_s = fmean(wait_s for _, wait_s in self._safe) if self._safe else self.wait_s
        self.state = TRANSITIONS[self.state][event]
        if event is Event.CHANGE:  # an obstacle may have gone, and steps may take another time
            self.end_pause()
            self._safe.clear()
        elif event is Event.FIRST_PASS:
            self._evidence = 0.0
            self._cost_lifetime = 0
        elif was_averaging and not self.is_averaging:
            self.fallbacks += 1
            self._pause = 2**self.fallbacks
            self.restart_evidence()
        elif event is Event.OBSTACLE:
            self._pause = self._next_pause
            self._next_pause *= 2
        if event is Event.NO_FASTER:
            self._measured_cost_s = safe_wait_s
            # The cause may go unnoticed, as when a data loader that was as slow has a warm cache.
            self._cost_lifetime = TRIAL_ITERATIONS * 4**self.fallbacks
        self._averaged_s.clear()

    def add_estimate(self, all_reduce_s: float, forward_s: float) -> None:
        """Adds the expected all-reduce of a first pass, which may be too slow to be measured."""
        self._safe.clear()  # those iterations lacked a wrapper
        if self.is_averaging or all_reduce_s > max(FIRST_PASS_S, FIRST_PASS_FACTOR * forward_s):
            self.wait_s = all_reduce_s
            self._evidence = 1.0

    def add_iteration(self, times: Sequence[IterationTimes], cost_s: float) -> None:
        """Adds one iteration of all nodes. Averaging is expected to add `cost_s` to it."""
        duration_s = fmean(each.duration_s for each in times)
        if times[0].kind in ("exact", "compressed") and not self.is_averaging:
            self._cost_lifetime -= 1
            if self._cost_lifetime > 0:
                cost_s = max(cost_s, self._measured_cost_s)
            self._add_safe(times, duration_s, cost_s)
        elif times[0].kind == "averaged" and self.state is State.TRIAL:
            self._averaged_s.append(duration_s)

    def _add_safe(self, times: Sequence[IterationTimes], duration_s: float, cost_s: float) -> None:
        # The run gains only what all ranks gain, so a rank that is slow gives nothing.
        compute_s = max(0.0, min(each.duration_s - each.wait_s for each in times))
        gain_s = min(each.wait_s for each in times)

        # A cumulative sum test (E. S. Page, 1954) finds large waits soon, and small ones later.
        # One iteration gives at most half of the evidence, because it may have met an outage.
        needed_s = max(MIN_EVIDENCE_S, compute_s) * 2**self.fallbacks
        evidence = (gain_s - cost_s - MIN_SHARE * duration_s) / needed_s
        if self._evidence:  # the first of a series is untypical: DDP's first overlaps nothing
            self._safe.append((duration_s, gain_s))
            if times[0].kind == "exact":
                self.wait_s = fmean(wait_s for _, wait_s in self._safe)
        else:
            self._safe.clear()
        total = self._evidence + min(0.5, evidence)
        self._evidence = min(1.0, max(0.0, total))

    def next_event(self, is_forced: bool) -> Event | None:
        """Counts a pass, and returns the event that follows from the measurements, if any."""
        self._pause -= 1
        if self.state is State.SAFE and self._pause <= 0 and (is_forced or self.is_waiting):
            return Event.WAITS
        if self.state is State.TRIAL and len(self._averaged_s) >= TRIAL_ITERATIONS:
            safe_s = [duration_s for duration_s, _ in self._safe]
            is_faster = is_forced or may_be_faster(self._averaged_s, safe_s)
            return Event.FASTER if is_faster else Event.NO_FASTER
        return None


def may_be_faster(new_s: Collection[float], old_s: Collection[float]) -> bool:
    """Returns False only if noise and pauses cannot explain why the new iterations were slow."""
    if not old_s:
        return True
    variance = sum(pvariance(series) / len(series) for series in (old_s, new_s))
    return fmean(new_s) - 2 * math.sqrt(variance) < (1 - MIN_SHARE / 2) * fmean(old_s)
