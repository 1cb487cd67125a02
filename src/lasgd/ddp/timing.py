"""Measures how long each pass takes, and how long it waits for the network and for other ranks."""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Iterator
from typing import Any, Literal, NamedTuple

import torch
from torch.autograd import Variable

from lasgd.common.devices import Timestamp
from lasgd.common.protocol import Seconds

Kind = Literal["exact", "averaged", "switch"]


class PassTimes(NamedTuple):
    """The time from the end of one pass to the end of the next, and the part that was waited."""

    duration_s: Seconds
    wait_s: Seconds
    kind: Kind


class PassTimer:
    """Takes timestamps around the waits of a pass. On a GPU they are events, and nothing waits."""

    def __init__(self, device: torch.device):
        self._device = device
        self._previous = Timestamp(device)
        self._marks: list[Timestamp] = []  # the beginnings and ends of the waits, alternately
        self._pending: deque[tuple[Timestamp, list[Timestamp], Kind]] = deque()
        self._backward = -1

    @contextlib.contextmanager
    def waiting(self) -> Iterator[None]:
        """Counts the block as waiting."""
        self._mark()
        yield
        self._mark()

    def watch_backward(self) -> None:
        """Counts the end of the current call of `backward` as waiting. Call it from a hook.

        Autograd runs its callbacks in order, once all gradients have been computed. DDP waits for
        its all-reduces in such a callback, which it queues after the first of ours.
        """
        engine: Any = Variable._execution_engine
        # Reentrant checkpointing nests several calls.
        if self._backward != (backward := torch._C._current_graph_task_id()):
            self._backward = backward
            engine.queue_callback(self._mark)
            engine.queue_callback(lambda: engine.queue_callback(self._mark))

    def _mark(self) -> None:
        self._marks.append(Timestamp(self._device))

    def end_pass(self, kind: Kind) -> list[PassTimes]:
        """Ends the previous pass. Returns the passes that the device has completed since."""
        if self._marks:
            self._pending.append((self._previous, self._marks, kind))
            self._previous = self._marks[-1]
            self._marks = []
        completed = []
        while self._pending and self._pending[0][1][-1].is_complete:
            previous, marks, kind = self._pending.popleft()
            wait_s = sum(map(Timestamp.seconds_until, marks[::2], marks[1::2]))
            duration_s = previous.seconds_until(marks[-1])
            completed.append(PassTimes(round(duration_s, 5), round(wait_s, 5), kind))
        return completed
