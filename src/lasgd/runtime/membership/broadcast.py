"""Broadcasts model tensors of any dtype and device, coalescing the small ones."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

import torch
from torch import Tensor

from lasgd.rendezvous.group import RankGroup

BUCKET_BYTES = 2**20


def wait_broadcast(
    group: RankGroup, tensors: Iterable[Tensor], timeout_s: float, source: int | None = None, receives: bool = True
) -> None:
    """Overwrites `tensors` with the values of rank `source`, by default the lowest rank, bit for bit. Collective.

    The source and ranks with `receives=False` never write to their tensors, so they may be in a backward pass.
    """
    source = group.members[0] if source is None else source
    is_source = group.rank == source
    for bucket in _buckets(tensor.detach() for tensor in tensors if tensor.numel()):
        views = [tensor.contiguous().view(-1).view(torch.uint8).cpu() for tensor in bucket]
        flat = views[0] if len(views) == 1 and (receives or is_source) else torch.cat(views)
        group.wait_broadcast(flat, source, timeout_s)
        if receives and not is_source and flat.data_ptr() != bucket[0].data_ptr():
            for tensor, received in zip(bucket, flat.split([tensor.nbytes for tensor in bucket]), strict=True):
                aligned = received.clone() if received.storage_offset() else received
                tensor.copy_(aligned.view(tensor.dtype).view(tensor.shape))


def _buckets(tensors: Iterable[Tensor]) -> Iterator[list[Tensor]]:
    """Groups small tensors into buckets of about BUCKET_BYTES. A large tensor is a bucket by itself."""
    bucket, n_bytes = [], 0
    for tensor in tensors:
        if tensor.nbytes >= BUCKET_BYTES:
            yield [tensor]
            continue
        bucket.append(tensor)
        if (n_bytes := n_bytes + tensor.nbytes) >= BUCKET_BYTES:
            yield bucket
            bucket, n_bytes = [], 0
    if bucket:
        yield bucket
