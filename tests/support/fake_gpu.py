"""A GPU that an adversary runs, in CPU memory and with real values.

Operations on tensors are only queued, each on the stream that is current. A random choice then
decides which stream goes on, and when: early, late, and in any order that events allow. What has
been allocated holds nonsense until a queued operation writes it, and so does host memory into which
a copy has not arrived.
"""

from __future__ import annotations

import contextlib
import functools
import random
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode, _disable_current_modes

from lasgd.library.core import codec_implementations
from lasgd.library.core.codec_implementations import _sparse_tables

NONSENSE = 12_345_678.0
COMPOSITE = torch._C.DispatchKey.CompositeImplicitAutograd
INDEX_ARGUMENTS = {torch.ops.aten.gather.default: 2, torch.ops.aten.take.default: 1}

Work = Callable[[], object]


class Stream:
    """Operations in the order in which they are to be done."""

    def __init__(self, gpu: FakeGpu):
        self.gpu = gpu
        self.queue: list[Work | Event] = []
        self.done = 0

    def wait_event(self, event: Event) -> None:
        self.queue.append(Event(self.gpu, event.mark))

    def wait_stream(self, other: Stream) -> None:
        self.queue.append(Event(self.gpu, (other, len(other.queue))))

    def can_go_on(self) -> bool:
        if self.done == len(self.queue):
            return False
        following = self.queue[self.done]
        return not isinstance(following, Event) or following.has_happened()

    def go_on(self) -> None:
        following = self.queue[self.done]
        if not isinstance(following, Event):
            with _disable_current_modes(), torch.inference_mode():
                following()
        self.done += 1


class Event:
    """A place in a stream. One that was never recorded has happened."""

    def __init__(self, gpu: FakeGpu, mark: tuple[Stream, int] | None = None):
        self._gpu, self.mark = gpu, mark

    def record(self, stream: Stream) -> None:
        self.mark = stream, len(stream.queue)

    def has_happened(self) -> bool:
        return self.mark is None or self.mark[0].done >= self.mark[1]

    def synchronize(self) -> None:
        self._gpu.give_way()
        self._gpu.wait(self)


class FakeGpu(TorchDispatchMode):
    """Within a `with` block, tensors are on this GPU, unless they are `host_zeros` or pinned, or
    computed from such.
    """

    def __init__(self, seed: int):
        super().__init__()
        self.random = random.Random(seed)
        self.haste = self.random.choice((0.0, 0.1, 0.5, 0.9))
        """How likely an operation is done before anybody waits for it."""
        self.detour = self.random.choice((0.0, 0.9))
        """How far another stream goes on, once it goes on first while somebody waits for one."""
        self.default = Stream(self)
        self.streams = [self.default]
        self.current = self.default
        self.meanwhile: Work = lambda: None
        """What another thread may do whenever this one has queued something, or waits."""
        self._host: dict[int, torch.Tensor] = {}

    def installed(self, monkeypatch: pytest.MonkeyPatch) -> None:
        """Stands in for `torch.cuda`."""
        monkeypatch.setattr(torch.cuda, "Stream", lambda device=None: self._new_stream())
        monkeypatch.setattr(torch.cuda, "Event", lambda blocking=False: Event(self))
        monkeypatch.setattr(torch.cuda, "current_stream", lambda device=None: self.current)
        monkeypatch.setattr(torch.cuda, "stream", self.on)
        monkeypatch.setattr(torch.cuda, "device", lambda device: contextlib.nullcontext())
        # On a real GPU, a blocking copy completes these constants before they are cached.
        monkeypatch.setattr(codec_implementations, "_sparse_tables", _complete_sparse_tables)

    def _new_stream(self) -> Stream:
        self.streams.append(Stream(self))
        return self.streams[-1]

    @contextlib.contextmanager
    def on(self, stream: Stream) -> Iterator[None]:
        """Queues operations on another stream."""
        before, self.current = self.current, stream
        try:
            yield
        finally:
            self.current = before

    def host_zeros(self, size: int) -> torch.Tensor:
        """Returns a tensor (size,) in the host's memory."""
        with _disable_current_modes():
            return self._on_host(torch.zeros(size))

    def _on_host(self, tensor: torch.Tensor) -> torch.Tensor:
        # kept, so that no other tensor gets its address
        self._host[tensor.untyped_storage().data_ptr()] = tensor
        return tensor

    def wait(self, event: Event) -> None:
        """Lets streams go on until `event` has happened."""
        while not event.has_happened():
            assert event.mark is not None
            self._go_on_with(event.mark[0])

    def give_way(self) -> None:
        """Lets the other thread do something, if this one is the communicator's."""
        if self.current is not self.default:
            with self.on(self.default):
                self.meanwhile()

    def settle(self) -> None:
        """Waits for everything."""
        for stream in self.streams:
            while stream.done < len(stream.queue):
                self._go_on_with(stream)

    def _go_on_with(self, wanted: Stream) -> None:
        able = [stream for stream in self.streams if stream.can_go_on()]
        assert able, "the streams wait for each other"
        if wanted.can_go_on() and self.random.random() >= self.haste:
            wanted.go_on()
            return
        another = self.random.choice(able)
        another.go_on()
        while another.can_go_on() and self.random.random() < self.detour:
            another.go_on()

    def _queue(self, work: Work) -> None:
        self.current.queue.append(work)
        with self:
            self.give_way()
        while self.random.random() < self.haste:
            able = [stream for stream in self.streams if stream.can_go_on()]
            if not able:
                break
            self.random.choice(able).go_on()

    def _is_on_host(self, value: Any) -> bool:
        return isinstance(value, torch.Tensor) and value.untyped_storage().data_ptr() in self._host

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        kwargs = dict(kwargs or {})
        # Autograd usually decomposes composite operations, and inference mode skips autograd.
        if func.has_kernel_for_dispatch_key(COMPOSITE):
            with self:
                return func._op_dk(COMPOSITE, *args, **kwargs)
        is_pinned = kwargs.pop("pin_memory", None)
        tensors = list(_tensors((*args, *kwargs.values())))
        is_view, written, makes_tensor = _kind(func)
        if is_pinned or (tensors and all(map(self._is_on_host, tensors))):
            found = func(*args, **kwargs)
            if is_pinned:
                found.fill_(NONSENSE if found.is_floating_point() else 77)
            return self._on_host(found) if isinstance(found, torch.Tensor) else found
        if is_view:
            return func(*args, **kwargs)
        if written:
            self._queue(lambda: func(*args, **kwargs))
            if any(map(self._is_on_host, tensors)) and not _is_asynchronous(args, kwargs):
                self.synchronize()
            given = [kwargs[name] if name in kwargs else args[place] for place, name in written]
            returns = len(func._schema.returns)
            return None if returns == 0 else given[0] if returns == 1 else tuple(given)
        if tensors and (kwargs.get("device") is not None or not makes_tensor):
            self.synchronize()  # a copy on the host, or a number
            found = func(*args, **kwargs)
            return self._on_host(found) if makes_tensor else found
        shapes = list(args)
        if position := INDEX_ARGUMENTS.get(func):
            shapes[position] = torch.zeros_like(args[position])
        # new memory, which a queued operation fills; indices may not exist yet
        found = func(*shapes, **kwargs)
        values = None if tensors else found.clone()
        if found.is_floating_point():
            found.fill_(NONSENSE)
        if "empty" not in func._schema.name:
            self._queue(lambda: found.copy_(func(*args, **kwargs) if values is None else values))
        return found

    def synchronize(self) -> None:
        """Waits for the current stream."""
        self.wait(Event(self, (self.current, len(self.current.queue))))


def _complete_sparse_tables(entry_bits: int, device: torch.device) -> Any:
    with _disable_current_modes():
        return _sparse_tables(entry_bits, device)


def _is_asynchronous(args: tuple[Any, ...], kwargs: dict[str, Any]) -> bool:
    return bool(kwargs.get("non_blocking")) or any(arg is True for arg in args)


def _tensors(values: Iterable[Any]) -> Iterator[torch.Tensor]:
    for value in values:
        if isinstance(value, torch.Tensor):
            yield value
        elif isinstance(value, list | tuple):
            yield from _tensors(value)


@functools.cache
def _kind(func: Any) -> tuple[bool, list[tuple[int, str]], bool]:
    """Whether an operation only makes a view; places and names of what it writes into; whether it
    makes a tensor.
    """
    schema = func._schema
    aliases = [
        (place, argument)
        for place, argument in enumerate(schema.arguments)
        if argument.alias_info is not None
    ]
    written = [
        (place, argument.name) for place, argument in aliases if argument.alias_info.is_write
    ]
    is_view = bool(aliases) and not written
    return is_view, written, [str(made.type) for made in schema.returns] == ["Tensor"]
