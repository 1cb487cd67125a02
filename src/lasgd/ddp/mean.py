"""`lasgd.mean_model`, the exact mean of the replicas of a DDP program."""

from __future__ import annotations

import copy

import torch.distributed as dist
from torch import nn

from lasgd.common.torch_distributed import has_default_group
from lasgd.ddp.optimizers import wait_mean
from lasgd.ddp.wrapper import TorchDDP


def mean_model(model: nn.Module) -> nn.Module:
    """Returns a copy of a DDP program's model, in eval mode, that is identical on all ranks.

    Its trainable parameters and its running statistics are the mean of all replicas, and its other
    buffers are those of rank 0. Training is not affected. All ranks must call this function, which
    all-reduces these tensors. Without a process group, it only copies the model.

    Args:
        model: The DDP wrapper, or any module in it. A copy of a wrapper is that of its `module`.
    """
    model = getattr(model, "_orig_mod", model)  # a compiled copy would be compiled again
    if isinstance(model, TorchDDP):
        return mean_model(model.module)
    mean = copy.deepcopy(model).eval()
    if has_default_group():
        wait_mean(each for each in mean.parameters() if each.requires_grad)
        for module in mean.modules():
            for buffer in module.buffers(recurse=False):
                if hasattr(module, "track_running_stats") and buffer.is_floating_point():
                    wait_mean([buffer])
                else:
                    dist.broadcast(buffer.data, 0)
    return mean
