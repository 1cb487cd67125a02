"""The buffers of one round: what a rank sends, and on a GPU the copies that travel to the host and back."""

from __future__ import annotations

import torch
from torch import Tensor

from lasgd.core.fences import StreamFences


class Staging:
    """Buffers for one fragment of at most `size` elements. They belong to the communicator, but for `shown`."""

    def __init__(self, size: int, dtype: torch.dtype, device: torch.device, fences: StreamFences):
        is_on_host = fences.is_on_host
        self.sent = fences.host_buffer(size, dtype) if is_on_host else torch.empty(size, dtype=dtype, device=device)
        """(size,), where the residual is."""
        self.shown = torch.empty(size, dtype=dtype, device=device) if fences.is_offloaded else None
        """(size,), on the model's device: the training thread's copy of a residual that lies apart from the model."""
        self._fences = fences
        self._host = self.sent if is_on_host else fences.host_buffer(size, dtype)
        self._arriving = self.sent if is_on_host else torch.empty_like(self.sent)

    def to_host(self, size: int) -> Tensor:
        """Returns the first `size` elements of `sent` in CPU memory, valid until the next call."""
        if self._host is self.sent:
            return self.sent[:size]
        values = self._host[:size].copy_(self.sent[:size], non_blocking=True)
        self._fences.wait_side_stream()
        return values

    def from_host(self, values: Tensor) -> Tensor:
        """Returns CPU `values` (d,) where the residual is, valid until the next call."""
        if self._arriving is self.sent:
            return values
        return self._arriving[: values.numel()].copy_(values, non_blocking=True)
