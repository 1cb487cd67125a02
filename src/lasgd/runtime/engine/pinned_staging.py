"""CPU memory for codes that are made on a GPU: groups move bytes between CPUs."""

from __future__ import annotations

import torch
from torch import Tensor

from lasgd.core.fences import StreamFences


class PinnedStagingBuffers:
    """CPU copies of a round's codes, or the codes themselves if they are on the CPU already.

    To be used where the communicator's tensor operations run (`fences.side_stream`).
    """

    def __init__(self, fences: StreamFences):
        self._fences = fences
        self._memory = [torch.empty(0, dtype=torch.uint8) for _ in range(2)]

    def leaving(self, codes: Tensor) -> Tensor:
        """Returns the codes in CPU memory, valid until the next call."""
        return codes if self._fences.is_on_host else self._twin(0, codes).copy_(codes)

    def room_for(self, received: Tensor) -> Tensor:
        """Returns CPU memory for what is to arrive in `received`."""
        return received if self._fences.is_on_host else self._twin(1, received)

    def arrived(self, twin: Tensor, received: Tensor) -> None:
        """Copies what has arrived in `room_for(received)` to where it belongs."""
        if twin is not received:
            received.copy_(twin)

    def _twin(self, which: int, codes: Tensor) -> Tensor:
        if self._memory[which].numel() < codes.numel():
            self._memory[which] = self._fences.host_buffer(codes.numel(), torch.uint8)
        return self._memory[which][: codes.numel()].view(codes.shape)
