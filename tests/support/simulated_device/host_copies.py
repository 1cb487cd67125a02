"""Keeps asynchronous copies from and to the host in flight until they are known to be complete.

The host's own accesses cannot be intercepted, so they are found by their effects:

- The destination of a copy to the host holds `POISON` until the copy is complete. Code that reads
  it early gets NaN, or -1 as an integer. This is the only hazard that is not recorded.
- If the host memory of either kind of copy has changed by then, the host has written to it.

Callers hold the device's lock.
"""

import ctypes
from dataclasses import dataclass

import numpy as np
from torch import Tensor, UntypedStorage

from simulated_device import hazard_log, ordering
from simulated_device.costs import call_site
from simulated_device.ordering import Clock, Operation, Span

POISON = 0xFF


@dataclass(eq=False)
class _Copy:
    operation: Operation
    is_to_host: bool
    span: Span
    content: np.ndarray
    storage: UntypedStorage  # stays allocated, as PyTorch's allocator of pinned memory ensures


_in_flight: list[_Copy] = []


def prepare(host: Tensor, is_to_host: bool, operation: Operation, clock: Clock) -> None:
    """Finishes the copies that conflict with a new one, which should have been ordered first."""
    span = Span.of(host)
    for copy in list(_in_flight):
        if (is_to_host or copy.is_to_host) and copy.span.overlaps(span):
            if not copy.operation.precedes(clock):
                hazard_log.record("copies share host memory", copy.operation.site, operation.site)
            _finish(copy)


def begin(host: Tensor, is_to_host: bool, operation: Operation) -> None:
    """Turns a copy that has just been carried out into one in flight. `host` has no gaps."""
    span = Span.of(host)
    content = _bytes_at(span).copy()
    if is_to_host:
        _bytes_at(span).fill(POISON)
    _in_flight.append(_Copy(operation, is_to_host, span, content, host.untyped_storage()))


def finish_completed() -> None:
    for copy in list(_in_flight):
        if copy.operation.precedes(ordering.completed):
            _finish(copy)


def _bytes_at(span: Span) -> np.ndarray:
    memory = (ctypes.c_uint8 * span.size).from_address(span.begin)
    return np.frombuffer(memory, np.uint8)


def _finish(copy: _Copy) -> None:
    _in_flight.remove(copy)
    current = _bytes_at(copy.span)
    if copy.is_to_host:
        is_unchanged = current.min() == POISON
        current[:] = copy.content
    else:
        is_unchanged = not np.bitwise_xor(current, copy.content, out=copy.content).any()
    if not is_unchanged:
        direction = "host" if copy.is_to_host else "device"
        hazard_log.record(
            f"host write during copy to {direction}", copy.operation.site, call_site()
        )
