"""Rank 0's values on every rank: of the model at the start, of buffers at an end that leaves them unequal."""

from __future__ import annotations

from collections.abc import Iterable

import torch
from torch import Tensor

from lasgd.transport.base import Transport

_SMALL_BYTES = 2**20


def wait_broadcast(group: Transport, tensors: Iterable[Tensor], timeout_s: float, source: int | None = None) -> None:
    """Gives every rank the first rank's values of `tensors`, bit for bit, in place; or those of rank `source`.

    Large ones travel without a copy.
    """
    source = group.members[0] if source is None else source
    small: list[Tensor] = []
    small_bytes = 0
    for tensor in tensors:
        if tensor.nbytes < _SMALL_BYTES:
            small.append(tensor)
            small_bytes += tensor.nbytes
        else:
            _wait_broadcast_large(group, tensor.detach(), timeout_s, source)
        if small_bytes >= _SMALL_BYTES:
            _wait_broadcast_small(group, small, timeout_s, source)
            small, small_bytes = [], 0
    _wait_broadcast_small(group, small, timeout_s, source)


def _wait_broadcast_large(group: Transport, tensor: Tensor, timeout_s: float, source: int) -> None:
    travels_itself = tensor.device.type == "cpu" and tensor.is_contiguous()
    whole = tensor if travels_itself else tensor.contiguous().cpu()
    group.wait_broadcast(whole.view(-1).view(torch.uint8), source, timeout_s)
    if not travels_itself:
        tensor.copy_(whole)


@torch.no_grad()
def _wait_broadcast_small(group: Transport, tensors: list[Tensor], timeout_s: float, source: int) -> None:
    tensors = [t.detach() for t in tensors if t.numel()]
    if not tensors:
        return
    flat = torch.cat([t.contiguous().view(-1).view(torch.uint8).cpu() for t in tensors])
    group.wait_broadcast(flat, source, timeout_s)
    for tensor, received in zip(tensors, flat.split([t.nbytes for t in tensors]), strict=True):
        # clone: a view of another dtype needs its memory aligned, and a piece of `flat` may begin anywhere
        tensor.copy_(received.clone().view(tensor.dtype).view(tensor.shape))
