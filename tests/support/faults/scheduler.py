"""Runs the threads of several processes one at a time, in virtual time and in an order that a seed
determines.

Each thread is a greenlet, which runs until it blocks. Time then jumps to the next event. A process
can be frozen, like with SIGSTOP, and killed, like with SIGKILL. `virtual_modules` builds `time`,
`threading` and `queue` on top of this.
"""

from __future__ import annotations

import contextlib
import heapq
import itertools
import math
import random
from collections.abc import Callable
from dataclasses import dataclass, field

import greenlet
import torch

from lasgd.system import files
from simulated_device import callers, streams

MIN_WAIT_S = 0.04
"""Shorter timeouts expire late, as they do on a busy machine. Otherwise polling loops would take
most of the time."""
MAX_WAKE_UP_S = 1e-4
"""A thread starts to run up to this long after it has been woken, which shuffles the order of
threads."""
MAX_PREEMPTION_S = 0.1


class ProcessEnded(BaseException):
    """Unwinds the threads of a process that no longer exists.

    Every blocking call raises it again.
    """


@dataclass(eq=False)
class Process:
    """The threads of one program, and what the operating system keeps for it."""

    name: str
    machine: int
    environment: dict[str, str] = field(default_factory=dict)
    is_alive: bool = True
    freezes: int = 0  # how many faults keep it from running
    tasks: list[Task] = field(default_factory=list)
    descriptors: set[int] = field(default_factory=set)
    device_context: callers.Process = field(default_factory=callers.Process)

    @property
    def is_running(self) -> bool:
        return self.is_alive and not self.freezes


@dataclass(eq=False)
class Task:
    """One thread of a process."""

    process: Process
    name: str
    coroutine: greenlet.greenlet
    number: int
    waits: int = 0  # identifies the current wait, so that the timeout of an earlier one is ignored
    is_overdue: bool = False  # its wait has ended while the process was frozen

    def is_alive(self) -> bool:
        return not self.coroutine.dead


class Scheduler:
    """The virtual clock, and the queue of the events that are due."""

    def __init__(self, seed: int, preemption_rate: float):
        """A thread loses the processor at this fraction of the calls of `maybe_preempt`."""
        self.now_s = 0.0
        self.random = random.Random(f"scheduler {seed}")
        self.current: Task | None = None
        """The running thread, or None while a callback runs."""
        self.on_thread_error: Callable[[Task, BaseException], None] = lambda task, error: None
        self._preemption_rate = preemption_rate
        self._events: list[tuple[float, int, Task | Callable[[], None], int]] = []
        self._numbers = itertools.count(1)
        self._main = greenlet.getcurrent()

    def run(self, is_done: Callable[[], bool], limit_s: float) -> bool:
        """Processes events until `is_done()`.

        Returns False if that is still false at the time `limit_s`.
        """
        while not is_done():
            if not self._events or self.now_s > limit_s:
                return False
            due_s, _, target, wait = heapq.heappop(self._events)
            self.now_s = max(self.now_s, due_s)
            if not isinstance(target, Task):
                target()
            elif wait == target.waits and target.process.is_alive:
                self._resume(target)
        return True

    def call_later(self, delay_s: float, callback: Callable[[], None]) -> None:
        """Schedules a function that does not block."""
        heapq.heappush(self._events, (self.now_s + delay_s, next(self._numbers), callback, 0))

    # Threads

    def spawn(self, process: Process, name: str, target: Callable[[], None]) -> Task:
        """Starts a thread of `process`."""

        def run() -> None:
            torch.set_grad_enabled(True)
            callers.act_for(process.device_context)
            try:
                target()
            except BaseException as error:
                if process.is_alive:
                    self.on_thread_error(task, error)

        task = Task(process, name, greenlet.greenlet(run, self._main), next(self._numbers))
        process.tasks.append(task)
        self.wake(task)
        return task

    def block(self, timeout_s: float | None) -> None:
        """Suspends the running thread until it is woken, or for `timeout_s`."""
        task = self.current
        assert task is not None, "a callback must not block"
        if not task.process.is_alive:
            raise ProcessEnded
        if timeout_s is not None and timeout_s < math.inf:
            heapq.heappush(
                self._events, (self.now_s + timeout_s, next(self._numbers), task, task.waits)
            )
        # PyTorch keeps the mode per thread of the operating system, which all greenlets share.
        is_grad_enabled = torch.is_grad_enabled()
        self._main.switch()
        torch._C._set_grad_enabled(is_grad_enabled)

    def wake(self, task: Task) -> None:
        """Ends the current wait of a thread."""
        due_s = self.now_s + MAX_WAKE_UP_S * self.random.random()
        heapq.heappush(self._events, (due_s, next(self._numbers), task, task.waits))

    def maybe_preempt(self) -> None:
        """Lets other threads run at a point at which the operating system could have done so."""
        if (
            self.current is not None
            and self.current.process.is_alive
            and self.random.random() < self._preemption_rate
        ):
            self.block(MAX_PREEMPTION_S * self.random.random())

    def _resume(self, task: Task) -> None:
        if task.process.freezes:
            task.is_overdue = True
            return
        task.waits += 1
        self.current = task
        task.coroutine.switch()
        self.current = None

    # Processes. Only callbacks may call these methods.

    def freeze(self, process: Process) -> None:
        process.freezes += 1

    def thaw(self, process: Process) -> None:
        process.freezes -= 1
        for task in process.tasks:
            if task.is_overdue:
                task.is_overdue = False
                self.wake(task)

    def kill(self, process: Process) -> None:
        """Ends all threads of `process`, and releases its file locks.

        Their `finally` blocks run, which frees their memory. They can neither block, send nor
        complete a file.
        """
        process.is_alive = False
        for task in process.tasks:
            streams.complete_all()  # so that freeing the process's device memory is no hazard
            if task.coroutine:  # it has started and not ended
                self.current = task
                task.coroutine.throw(ProcessEnded)
        streams.complete_all()
        self.current = None
        process.tasks.clear()
        torch.set_grad_enabled(True)
        for descriptor in process.descriptors:
            with contextlib.suppress(OSError):
                files.unlock(descriptor)


class WaitQueue:
    """The threads that wait for the state of one object to change."""

    def __init__(self, scheduler: Scheduler):
        self._scheduler = scheduler
        self._waiting: list[Task | None] = []

    def wait_for(self, is_ready: Callable[[], object], timeout_s: float | None = None) -> bool:
        """Blocks until `is_ready()`, which is evaluated after each `notify`.

        Returns False after the timeout.
        """
        if is_ready():
            return True
        scheduler, task = self._scheduler, self._scheduler.current
        if timeout_s is not None and timeout_s <= 0:
            return False
        deadline_s = math.inf if timeout_s is None else scheduler.now_s + max(MIN_WAIT_S, timeout_s)
        self._waiting.append(task)
        try:
            while scheduler.now_s < deadline_s:
                scheduler.block(deadline_s - scheduler.now_s + 1e-9)
                if is_ready():
                    return True
            return False
        finally:
            self._waiting.remove(task)

    def notify(self) -> None:
        for task in self._waiting:
            self._scheduler.wake(task)
