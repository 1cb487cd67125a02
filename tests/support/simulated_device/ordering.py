"""Finds accesses to device memory that nothing orders.

Kernels run at once, but each stream has a vector clock: for every stream, the number of its
operations that precede this stream's next one. The device is as slow as it may be: an operation is
complete only when a thread has waited for it, or has been told by `query` that it is.

Callers hold the device's lock.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator
from typing import NamedTuple

from torch import Tensor

from simulated_device import hazard_log

Clock = Counter[int]
"""Numbers of operations by stream ID."""

completed: Clock = Counter()
"""The operations that the host knows to be complete."""


class Span(NamedTuple):
    """The addresses from a tensor's first byte to its last, including any gaps."""

    begin: int
    end: int

    @classmethod
    def of(cls, tensor: Tensor) -> Span:
        begin = tensor.data_ptr()
        if tensor.is_contiguous():
            return cls(begin, begin + tensor.nbytes)
        dimensions = zip(tensor.shape, tensor.stride(), strict=True)
        last_element = sum((size - 1) * stride for size, stride in dimensions)
        return cls(begin, begin + (last_element + 1) * tensor.itemsize)

    @property
    def size(self) -> int:
        return self.end - self.begin

    def overlaps(self, other: Span) -> bool:
        return self.begin < other.end and other.begin < self.end


class Operation(NamedTuple):
    """A kernel or a copy: the `number`th of its stream."""

    stream_id: int
    number: int
    site: str

    def precedes(self, clock: Clock) -> bool:
        """Whether it ends before the next operation of the stream with `clock` begins."""
        return self.number <= max(clock[self.stream_id], completed[self.stream_id])


class AccessLog:
    """The latest read and the latest write of each span of one allocation, by each stream."""

    def __init__(self) -> None:
        # Each inner dictionary is in the order of the operations.
        self._accesses: dict[int, dict[tuple[Span, str], Operation]] = defaultdict(dict)
        self.recorded_streams: set[int] = set()
        """The streams that `Tensor.record_stream` has announced to the allocator."""

    def add(self, span: Span, mode: str, operation: Operation, clock: Clock) -> None:
        """Logs a "read" or "write" by the stream with `clock`, and records its conflicts."""
        for other_span, other_mode, other in self._unordered(clock):
            if "write" in (mode, other_mode) and span.overlaps(other_span):
                hazard_log.record(f"{mode} after {other_mode}", other.site, operation.site)
        accesses = self._accesses[operation.stream_id]
        accesses.pop((span, mode), None)
        accesses[span, mode] = operation

    def sites_in_flight(self, clock: Clock) -> list[str]:
        """Returns the accesses that could still run when the stream with `clock` reuses the
        memory.
        """
        operations = [operation for _, _, operation in self._unordered(clock)]
        return [each.site for each in operations if each.stream_id not in self.recorded_streams]

    def _unordered(self, clock: Clock) -> Iterator[tuple[Span, str, Operation]]:
        for accesses in self._accesses.values():
            for (span, mode), operation in reversed(accesses.items()):
                if operation.precedes(clock):
                    break
                yield span, mode, operation
