"""Makes the buffers that are not averaged equal on all ranks at the end of a run, as DistributedDataParallel does.

These are integer and boolean buffers, buffers that began with infinity or changed their shape, such as those of
quantization observers, and masks that change every few steps.
"""

from __future__ import annotations

import math
from typing import Annotated

import torch
from msgspec import Meta
from torch import Tensor, nn

from lasgd.core.flat_layout import FlatLayout
from lasgd.protocol import Count, require
from lasgd.rendezvous.group import RankGroup
from lasgd.runtime.membership.broadcast import wait_broadcast
from lasgd.runtime.membership.initial_sync import unique_state

Shapes = list[Annotated[list[Count], Meta(max_length=64)]]


@torch.no_grad()
def wait_equal_buffers(
    group: RankGroup, model: nn.Module, layout: FlatLayout, has_trained: bool, timeout_s: float
) -> None:
    """Overwrites the model's buffers with those of the lowest rank that has trained. Collective; raises PeerError.

    Only what differs is sent, which excludes the buffers in the final average.
    """
    names = {name for name, _ in model.named_buffers()}
    buffers = [tensor for name, tensor in unique_state(model, layout.local).items() if name in names]
    if not buffers or group.world_size == 1:
        return

    def synchronize() -> None:
        shapes = [list(buffer.shape) for buffer in buffers] if has_trained else None
        rows = group.wait_gather("buffer shapes", shapes, timeout_s, schema=Shapes | None)
        index = next((index for index, row in enumerate(rows) if row is not None), None)
        if index is None:
            return
        _resize(buffers, rows[index], group.members[index], layout.size)
        wait_broadcast(group, buffers, timeout_s, group.members[index], what="the final buffers")

    group.wait_retrying(synchronize, timeout_s)


def _resize(buffers: list[Tensor], shapes: list[list[int]], source: int, max_growth: int) -> None:
    """Gives the `buffers` the `shapes` that rank `source` has sent. They differ if this rank has not trained."""
    sender, what = f"rank {source}", "buffer shapes"
    require(len(shapes) == len(buffers), sender, what, f"it has {len(shapes)} buffers instead of {len(buffers)}")
    for buffer, shape in zip(buffers, shapes, strict=True):
        if shape != list(buffer.shape):
            elements = math.prod(max(1, size) for size in shape)
            require(elements <= buffer.numel() + max_growth, sender, what, f"the shape {shape} is too large")
            buffer.resize_(shape)
