"""Makes the buffers that are not averaged equal on all ranks at the end of a run, as DDP does.

These are integer and boolean buffers, buffers that began with infinity or changed their shape, such
as those of quantization observers, and masks in which the ranks differ.
"""

from __future__ import annotations

import torch
from torch import nn

from lasgd.library.communication.rendezvous.group import RankGroup
from lasgd.library.core.flat_layout import FlatLayout
from lasgd.library.core.masks import is_mask
from lasgd.library.runtime.membership.broadcast import wait_broadcast, wait_resized
from lasgd.library.runtime.membership.initial_sync import unique_state


@torch.no_grad()
def wait_equal_buffers(
    group: RankGroup, model: nn.Module, layout: FlatLayout, has_trained: bool, timeout_s: float
) -> list[str]:
    """Overwrites the model's buffers with those of the lowest rank that has trained.

    Returns the names of the masks with which this rank has trained, and which that changed.
    Only what differs is sent, which excludes the buffers in the final average. Collective. Raises
    PeerError.
    """
    names = {name for name, _ in model.named_buffers()}
    state = unique_state(model, layout.local)
    buffers = [tensor for name, tensor in state.items() if name in names]
    if not buffers or group.world_size == 1:
        return []
    own_masks = {}
    for name, tensor in state.items():
        if has_trained and name in names and is_mask(tensor):
            own_masks[name] = tensor.to("cpu", copy=True)

    def synchronize() -> None:
        source = wait_resized(group, buffers, has_trained, timeout_s)
        if source is not None:  # otherwise no rank has trained
            wait_broadcast(group, buffers, timeout_s, source, what="the final buffers")

    group.wait_retrying(synchronize, timeout_s)
    return [name for name, mask in own_masks.items() if not torch.equal(mask, state[name].cpu())]
