"""Makes the tensors that are not averaged equal on all ranks at the end of a run, as DDP does.

These are integer, boolean and float64 buffers, buffers that began with infinity or changed their
shape, and parameters that no optimizer trains, such as a moving average of the weights.
"""

from __future__ import annotations

import torch
from torch import nn

from lasgd.library.communication.rendezvous.group import RankGroup
from lasgd.library.core.tensors.flat_layout import FlatLayout
from lasgd.library.runtime.membership.broadcast import digest, wait_broadcast, wait_resized
from lasgd.library.runtime.membership.initial_sync import sent_to_joining_ranks


@torch.no_grad()
def wait_equal_buffers(
    group: RankGroup, model: nn.Module, layout: FlatLayout, has_trained: bool, timeout_s: float
) -> list[str]:
    """Overwrites those tensors with the values of the lowest rank that has trained.

    Returns the names of the buffers with which this rank has trained, and which that has changed,
    except for scalars such as counters. Only what differs is sent. Collective. Raises PeerError.
    """
    tensors = sent_to_joining_ranks(model, layout)
    if not tensors or group.world_size == 1:
        return []
    buffers = {name: each for name, each in model.named_buffers() if has_trained and each.dim()}
    digests = {name: digest(buffer) for name, buffer in buffers.items()}

    def synchronize() -> None:
        source = wait_resized(group, tensors, has_trained, timeout_s)
        if source is not None:  # otherwise no rank has trained
            wait_broadcast(group, tensors, timeout_s, source, what="the final buffers")

    group.wait_retrying(synchronize, timeout_s)
    return [name for name, buffer in buffers.items() if digest(buffer) != digests[name]]
