"""Measures how long the iterations of a rank take, and how long they wait.

An iteration is one synchronized backward pass or, if several wrappers take turns, their passes
until each has had one.
"""

from __future__ import annotations

import contextlib
from collections import defaultdict, deque
from collections.abc import Iterator
from typing import Any, Literal

import torch
from torch.autograd import Variable

from lasgd.ddp.ranks.reports import IterationTimes, Kind, Overheads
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

    def restart(self, device: torch.device) -> None:
        """Begins the first iteration of a training, whose models are on `device`."""
        self._device = device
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
