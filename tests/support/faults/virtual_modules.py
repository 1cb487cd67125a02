"""Replaces `time`, `threading`, `queue`, `os` and `atexit` in the library's modules by versions in
virtual time.

The library is not changed and does not know of it. Files are real, but `os.fsync` fails while a
disk is full.
"""

import atexit
import contextlib
import errno
import functools
import importlib
import os
import pkgutil
import queue
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from types import ModuleType, SimpleNamespace
from typing import Any

from faults.scheduler import MIN_WAIT_S, Scheduler, Task, WaitQueue

PACKAGES = (
    "algorithms",
    "averaging",
    "elastic",
    "network.messaging",
    "network.rendezvous",
    "records",
)
OTHER_MODULES = (
    "api",
    "network.transport.peers",
    "network.transport.selection",
    "network.transport.zeromq",
    "system.files",
    "system.threads",
    "system.timeouts",
    "system.user_input",
)
CLOCK_TICK_S = 1e-6
"""Reading the clock takes this long, so that no measured duration is zero."""


class Lock:
    """A thread may be preempted before it takes the lock and before it releases it, which exposes
    races.
    """

    def __init__(self, scheduler: Scheduler, is_reentrant: bool = False):
        self._scheduler, self._is_reentrant = scheduler, is_reentrant
        self._waiting = WaitQueue(scheduler)
        self._owner: Task | None = None
        self._depth = 0

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        if blocking:
            self._scheduler.maybe_preempt()
        task = self._scheduler.current
        # the owner has been killed too
        is_unwinding = task is not None and not task.process.is_alive
        if not (is_unwinding or (self._is_reentrant and self._owner is task)):
            timeout_s = None if timeout < 0 else timeout
            if not self._waiting.wait_for(lambda: not self._depth, timeout_s if blocking else 0):
                return False
        self._owner = self._scheduler.current
        self._depth += 1
        return True

    def release(self) -> None:
        self._scheduler.maybe_preempt()
        self._depth -= 1
        if not self._depth:
            self._owner = None
            self._waiting.notify()

    def locked(self) -> bool:
        return bool(self._depth)

    __enter__ = acquire

    def __exit__(self, *_: object) -> None:
        self.release()


class Event:
    def __init__(self, scheduler: Scheduler):
        self._waiting, self._is_set = WaitQueue(scheduler), False

    def is_set(self) -> bool:
        return self._is_set

    def set(self) -> None:
        self._is_set = True
        self._waiting.notify()

    def clear(self) -> None:
        self._is_set = False

    def wait(self, timeout: float | None = None) -> bool:
        return self._waiting.wait_for(self.is_set, timeout)


class Queue:
    def __init__(self, scheduler: Scheduler, maxsize: int = 0):
        self._waiting, self._maxsize = WaitQueue(scheduler), maxsize
        self._items: deque[Any] = deque()

    def empty(self) -> bool:
        return not self._items

    def full(self) -> bool:
        return 0 < self._maxsize <= len(self._items)

    def put(self, item: Any, block: bool = True, timeout: float | None = None) -> None:
        if not self._waiting.wait_for(lambda: not self.full(), timeout if block else 0):
            raise queue.Full
        self._items.append(item)
        self._waiting.notify()

    def get(self, block: bool = True, timeout: float | None = None) -> Any:
        if not self._waiting.wait_for(lambda: self._items, timeout if block else 0):
            raise queue.Empty
        self._waiting.notify()
        return self._items.popleft()


class Thread:
    def __init__(
        self,
        scheduler: Scheduler,
        target: Callable[..., None],
        name: str = "",
        args: tuple = (),
        daemon: bool = True,
    ):
        self._scheduler, self._target, self.name = scheduler, functools.partial(target, *args), name
        self._ended = Event(scheduler)
        self.ident: int | None = None

    def start(self) -> None:
        self.ident = self._scheduler.spawn(
            self._scheduler.current.process, self.name, self._run
        ).number

    def is_alive(self) -> bool:
        return self.ident is not None and not self._ended.is_set()

    def join(self, timeout: float | None = None) -> None:
        self._ended.wait(timeout)

    def _run(self) -> None:
        try:
            self._target()
        finally:
            self._ended.set()


class _Module:
    """A module that has the attributes of `replacements`, but only for the simulation's thread.

    Other threads, such as those of a run that was never closed, get the real module. They would
    advance the virtual clock at arbitrary moments.
    """

    def __init__(self, module: ModuleType, replacements: object):
        self._module, self._replacements = module, replacements
        self._thread = threading.get_ident()

    def __getattr__(self, name: str) -> Any:
        if threading.get_ident() == self._thread and hasattr(self._replacements, name):
            return getattr(self._replacements, name)
        return getattr(self._module, name)


class _OperatingSystem:
    """What differs in the `os` of the process whose thread is running."""

    def __init__(self, scheduler: Scheduler, is_disk_full: Callable[[int], bool]):
        self.urandom = scheduler.random.randbytes
        self._scheduler, self._is_disk_full = scheduler, is_disk_full
        self._owners: dict[int, set[int]] = {}

    @property
    def environ(self) -> dict[str, str]:
        return self._scheduler.current.process.environment

    def open(self, *arguments: Any) -> int:
        descriptor = os.open(*arguments)
        self._owners[descriptor] = self._scheduler.current.process.descriptors
        self._owners[descriptor].add(descriptor)
        return descriptor

    def close(self, descriptor: int) -> None:
        self._owners.pop(descriptor, set()).discard(descriptor)
        os.close(descriptor)

    def fsync(self, descriptor: int) -> None:
        self._scheduler.maybe_preempt()
        process = self._scheduler.current.process
        if self._is_disk_full(process.machine) or not process.is_alive:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


@functools.cache
def library_modules() -> list[ModuleType]:
    """Imports and returns the modules that a rank may use.

    One that was imported later would use the real time.
    """
    names = [f"lasgd.{name}" for name in OTHER_MODULES]
    for name in PACKAGES:
        package = importlib.import_module(f"lasgd.{name}")
        names += [
            module.name for module in pkgutil.walk_packages(package.__path__, f"lasgd.{name}.")
        ]
    for name in names:
        importlib.import_module(name)
    return [sys.modules[name] for name in names]


@contextlib.contextmanager
def replaced_globals(values: Mapping[str, Any]) -> Iterator[None]:
    """Replaces global names of the library in every module that defines or imports them."""
    originals = [
        (vars(module), name, vars(module)[name]) for module, name in _find_globals(tuple(values))
    ]
    for namespace, name, _ in originals:
        namespace[name] = values[name]
    try:
        yield
    finally:
        for namespace, name, original in originals:
            namespace[name] = original


@functools.cache
def _find_globals(names: tuple[str, ...]) -> list[tuple[ModuleType, str]]:
    places = [
        (module, name) for module in library_modules() for name in names if name in vars(module)
    ]
    if missing := set(names) - {name for _, name in places}:
        raise LookupError(f"the library has no global named {', '.join(sorted(missing))}")
    return places


def virtual_modules(scheduler: Scheduler, is_disk_full: Callable[[int], bool]) -> dict[str, Any]:
    """Returns the replacements for `replaced_globals`.

    `is_disk_full` takes the number of a machine.
    """

    def read_clock() -> float:
        scheduler.now_s += CLOCK_TICK_S
        return scheduler.now_s

    def sleep(seconds: float) -> None:
        scheduler.block(max(MIN_WAIT_S, seconds))

    def bound(kind: type, **options: Any) -> Callable[..., Any]:
        return functools.partial(kind, scheduler, **options)

    def replace(module: ModuleType, **attributes: Any) -> _Module:
        return _Module(module, SimpleNamespace(**attributes))

    return {
        "time": replace(
            time, perf_counter=read_clock, time=read_clock, sleep=sleep, thread_time=float
        ),
        "threading": replace(
            threading,
            Thread=bound(Thread),
            Event=bound(Event),
            Lock=bound(Lock),
            RLock=bound(Lock, is_reentrant=True),
            Condition=None,  # a real one would block all virtual threads
            get_ident=lambda: scheduler.current.number,
            current_thread=lambda: scheduler.current,
        ),
        "queue": replace(queue, Queue=bound(Queue), SimpleQueue=bound(Queue)),
        "os": _Module(os, _OperatingSystem(scheduler, is_disk_full)),
        "atexit": replace(atexit, register=lambda function: None, unregister=lambda function: None),
    }
