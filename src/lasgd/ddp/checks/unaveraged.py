"""Watches the tensors that DDP keeps equal on all ranks, but that averaging leaves alone.

- A buffer needs nothing while all ranks write the same values, as to a queue of gathered keys. Once
  it differs, it is broadcast from rank 0 in every forward pass, as DDP does.
- A parameter without an optimizer needs nothing while it does not change. If it keeps changing,
  something else applies its gradient, and the program needs exact DDP.
"""

from __future__ import annotations

import zlib
from collections import deque
from collections.abc import Callable, Mapping, Sequence

import torch
from torch import Tensor, nn

from lasgd.ddp.checks.lockstep import Checksums, Collator, Status
from lasgd.system.devices import HostCopy
from lasgd.system.torch_distributed import local_tensor

INTERVAL_PASSES = 8
"""The passes between two samples, each of which costs a few kernels per tensor."""
MAX_ELEMENTS = 4093
"""A larger tensor is sampled at about this many evenly spaced elements."""


class ChangeWatch:
    """Finds the tensors that have changed between two samples, without synchronizing a GPU."""

    def __init__(self, read: Callable[[], Sequence[Tensor]], leaders: Sequence[int]):
        """`read` returns the tensors, in the same order on all ranks."""
        self._read = read
        self._count = len(read())
        self._passes = 0
        self._copies: deque[list[HostCopy]] = deque()
        self._previous: dict[int, int] = {}
        self._collator = Collator[Checksums](leaders)

    def add_pass(self) -> list[Checksums]:
        """Returns the changed checksums of each sample that has reached the host, by index."""
        if self._passes % INTERVAL_PASSES == 0:
            self._copies.append([HostCopy(_sample(tensor)) for tensor in self._read()])
        self._passes += 1
        samples = []
        while self._copies and all(copy.is_complete for copy in self._copies[0]):
            contents = (copy.wait().view(torch.uint8) for copy in self._copies.popleft())
            checksums = dict(enumerate(zlib.crc32(each.numpy().data) for each in contents))
            samples.append(sorted(checksums.items() - self._previous.items()))
            self._previous = checksums
        return samples

    def find_different(self, statuses: Mapping[int, Status]) -> set[int]:
        """Returns the indices of the tensors in which the statuses show the nodes to differ."""
        different = set()
        for first, *others in self._collator.add({rank: s.buffers for rank, s in statuses.items()}):
            for other in others:
                different.update(index for index, _ in set(first) ^ set(other))
        return {index for index in different if 0 <= index < self._count}


def sampled_checksum(tensors: Sequence[Tensor]) -> int:
    """Returns a checksum of samples of all `tensors`. Synchronizes a GPU."""
    checksum = 0
    for copy in [HostCopy(_sample(tensor)) for tensor in tensors]:
        checksum = zlib.crc32(copy.wait().view(torch.uint8).numpy().data, checksum)
    return checksum


def read_buffer(module: nn.Module, key: str) -> Tensor:
    """Returns a buffer, or an empty tensor while it is missing, None or sparse."""
    buffer = module._buffers.get(key)
    return buffer if buffer is not None and buffer.layout is torch.strided else torch.empty(0)


def _sample(tensor: Tensor) -> Tensor:
    tensor = local_tensor(tensor)
    # An odd stride does not keep hitting the same column.
    stride = tensor.numel() // MAX_ELEMENTS | 1
    return tensor.detach().flatten()[::stride].clone(memory_format=torch.contiguous_format)
