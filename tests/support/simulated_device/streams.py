"""Streams and events, with the interfaces of `torch.Stream` and `torch.Event`."""

from __future__ import annotations

import contextlib
from collections import Counter

import torch

from simulated_device import callers, captures, costs, hazard_log, host_copies, ordering
from simulated_device.ordering import Clock, Operation
from simulated_device.state import lock, settings

_streams: list[Stream] = []


class Stream:
    """A queue of operations."""

    def __new__(cls, device: object = None, priority: int = 0) -> Stream:
        with lock:
            existing = callers.current_thread().process.default_stream
            if settings.is_mps and existing is not None:
                return existing  # MPS has only one
            stream = super().__new__(cls)
            stream.stream_id = len(_streams)
            stream.clock = Counter()
            stream.submitted_s = 0.0
            _streams.append(stream)
            return stream

    @property
    def device(self):
        return settings.device

    @property
    def device_type(self) -> int:
        return int(getattr(torch._C._autograd.DeviceType, settings.device.type.upper()))

    @property
    def device_index(self) -> int:
        return 0

    def submit(self, site: str) -> Operation:
        """Appends an operation. The caller holds the device's lock."""
        self.clock[self.stream_id] += 1
        self.submitted_s = settings.now_s()
        return Operation(self.stream_id, self.clock[self.stream_id], site)

    def wait_event(self, event: Event) -> None:
        event.wait(self)

    def wait_stream(self, stream: Stream) -> None:
        self.wait_event(stream.record_event())

    def record_event(self, event: Event | None = None) -> Event:
        if event is None:
            event = Event()
        event.record(self)
        return event

    def query(self) -> bool:
        return _query(self.clock, self.submitted_s)

    def synchronize(self) -> None:
        _wait(self.clock)

    def is_capturing(self) -> bool:
        return captures.is_capturing(self)

    def __enter__(self) -> Stream:
        callers.current_thread().outer_streams.append(current_stream())
        set_stream(self)
        return self

    def __exit__(self, *exception: object) -> None:
        set_stream(callers.current_thread().outer_streams.pop())


class Event:
    """A position in a stream. An event that has not been recorded is complete."""

    def __init__(
        self,
        device: object = None,
        *,
        enable_timing: bool = False,
        blocking: bool = False,
        interprocess: bool = False,
    ) -> None:
        self._clock: Clock = Counter()
        self._recorded_s = 0.0
        self._has_timing = enable_timing

    @property
    def device(self):
        return settings.device

    def record(self, stream: Stream | None = None) -> None:
        hazard_log.note_use()
        with lock:
            self._clock = (stream or current_stream()).clock.copy()
            self._recorded_s = settings.now_s()

    def wait(self, stream: Stream | None = None) -> None:
        hazard_log.note_use()
        with lock:
            (stream or current_stream()).clock |= self._clock

    def query(self) -> bool:
        return _query(self._clock, self._recorded_s)

    def synchronize(self) -> None:
        _wait(self._clock)

    def elapsed_time(self, end_event: Event) -> float:
        """Returns the milliseconds between the two calls of `record`."""
        if not (self._has_timing and end_event._has_timing):
            raise ValueError("Both events must be created with argument 'enable_timing=True'.")
        if not (self.query() and end_event.query()):
            raise RuntimeError("Both events must be completed before calculating elapsed time.")
        return 1000 * (end_event._recorded_s - self._recorded_s)


def default_stream(device: object = None) -> Stream:
    process = callers.current_thread().process
    with lock:
        if process.default_stream is None:
            process.default_stream = Stream()
    return process.default_stream


def current_stream(device: object = None) -> Stream:
    return callers.current_thread().stream or default_stream()


def set_stream(stream: Stream) -> None:
    callers.current_thread().set_stream(stream, torch.autograd._get_sequence_nr())


def use_stream(stream: Stream | None) -> contextlib.AbstractContextManager[object]:
    return stream or contextlib.nullcontext()


def synchronize_device(device: object = None) -> None:
    _wait(_clock_of_all_streams())


def complete_all() -> None:
    """Completes all work, without counting that as a use of the device."""
    _complete(_clock_of_all_streams())


def _clock_of_all_streams() -> Clock:
    with lock:
        return Counter({stream.stream_id: stream.clock[stream.stream_id] for stream in _streams})


def _wait(clock: Clock) -> None:
    hazard_log.note_use()
    captures.check_query()
    costs.count("synchronizations", 1, costs.call_site())
    _complete(clock)


def _query(clock: Clock, submitted_s: float) -> bool:
    hazard_log.note_use()
    captures.check_query()
    with lock:
        if settings.now_s() - submitted_s >= settings.latency_s:
            _complete(clock)
        return clock <= ordering.completed


def _complete(clock: Clock) -> None:
    with lock:
        ordering.completed |= clock
        host_copies.finish_completed()
