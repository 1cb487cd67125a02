"""Tells which process and which thread uses the device, and which stream is current there.

Tests run several ranks in one real process, as threads or as greenlets. Each of those has its own
context variables, so it can declare for which process it stands.

PyTorch's own engine runs a backward pass on its thread for the device, and passes the thread-local
state on. It knows nothing of the simulated streams, so `BackwardPass` selects those.
"""

from __future__ import annotations

import bisect
import contextlib
import operator
import threading
from collections.abc import Iterator
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

import torch

from simulated_device.state import lock

NODE_STREAM = "simulated stream"
"""The key in the metadata of a gradient accumulator for the stream on which it was created."""


@dataclass(eq=False)
class Process:
    """What the device keeps for each process."""

    default_stream: Any = None
    """It is created when it is first needed."""
    first_thread: object = None
    """The first thread that has used the device."""


class Thread:
    """What the device keeps for each thread."""

    def __init__(self, process: Process, origin: Thread | None = None) -> None:
        self.process = process
        self.origin = origin or self
        """The thread that waits for this one's backward pass, and otherwise this one."""
        self.outer_streams: list[Any] = []
        """One for each `with` block of a stream."""
        self.capture_mode = "global"
        """What `cudaThreadExchangeStreamCaptureMode` would set."""
        # Each stream that has been current, with the number of the first autograd node on it.
        self._streams: list[tuple[int, Any]] = [(0, None)]

    @property
    def stream(self) -> Any:
        """The current stream, or None for the process's default stream."""
        return self._streams[-1][1]

    def set_stream(self, stream: Any, first_node: int) -> None:
        if self._streams[-1][0] == first_node:  # no node has been created on the previous one
            self._streams.pop()
        self._streams.append((first_node, stream))

    def stream_of(self, node: Any) -> Any:
        """Returns what `stream` was when this thread created an autograd node."""
        index = bisect.bisect(self._streams, node._sequence_nr(), key=operator.itemgetter(0))
        return self._streams[max(0, index - 1)][1]


class BackwardPass:
    """Gives autograd's thread the streams that CUDA would.

    A node runs on the stream of its forward operation, and a final callback on the caller's. Each
    waits for the one before it, whereas CUDA waits only for those whose gradients it takes.
    """

    def __init__(self, stream: Any) -> None:
        """`stream` is the caller's current stream."""
        outer = _running_pass()  # reentrant checkpointing nests them
        self.waiting: threading.Thread = outer.waiting if outer else threading.current_thread()
        self._caller = current_thread()
        self._caller_stream = self._node_stream = stream
        self._node: Any = None
        self.thread = Thread(self._caller.process, self._caller.origin)
        self.thread.set_stream(stream, 0)
        self._next_number = 0  # of the next node that autograd's thread creates

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        _passes.append(self)
        try:
            yield
        finally:
            _passes.remove(self)
            self.follow(None)

    def follow(self, node: Any) -> None:
        """Switches to the stream of the node that is running, or of none."""
        # A recomputation creates its first node before its first kernel gets here.
        first_node, self._next_number = self._next_number, torch.autograd._get_sequence_nr()
        if node is self._node:
            return
        self._node = node
        stream = self._find_stream(node)
        with lock:
            stream.clock |= self._node_stream.clock
        self._node_stream = stream
        self.thread.set_stream(stream, first_node)

    def _find_stream(self, node: Any) -> Any:
        if node is None:
            return self._caller_stream
        if isinstance(node, torch._C._functions.AccumulateGrad):  # which has no number
            return node.metadata.get(NODE_STREAM, self._node_stream)
        return self._caller.stream_of(node) or self._caller.process.default_stream


real_process = Process()
_passes: list[BackwardPass] = []  # that are running, the innermost last
_current: ContextVar[Thread] = ContextVar("thread")


def current_thread() -> Thread:
    if backward := _running_pass():
        backward.follow(torch._C._current_autograd_node())
        return backward.thread
    thread = _current.get(None)
    if thread is None:
        thread = Thread(real_process)
        _current.set(thread)
    return thread


def thread_name() -> str:
    """Returns the name of the current thread, or of the one that waits for its backward pass."""
    backward = _running_pass()
    return (backward.waiting if backward else threading.current_thread()).name


def act_for(process: Process) -> None:
    """Makes the calling thread or greenlet a new thread of `process`."""
    _current.set(Thread(process))


def _running_pass() -> BackwardPass | None:
    """Returns the pass for which this is autograd's thread. The caller runs the CPU's nodes."""
    if torch._C._current_graph_task_id() == -1 or not _passes:
        return None
    is_pythons = not isinstance(threading.current_thread(), threading._DummyThread)
    return None if is_pythons else _passes[-1]
