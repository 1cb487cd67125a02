"""`lasgd.mean_model`, the exact mean of the replicas of a DDP program."""

from __future__ import annotations

import copy
import itertools
from collections.abc import Iterator

import torch
import torch.distributed as dist
from torch import Tensor, nn

from lasgd.ddp.states.equalizing import wait_mean
from lasgd.ddp.wrappers.data_parallel import TorchDDP
from lasgd.errors import ConfigurationError
from lasgd.network.rendezvous.broadcast import digest
from lasgd.system.torch_distributed import has_default_group, is_dtensor


def mean_model(model: nn.Module) -> nn.Module:
    """Returns a copy of a DDP program's model, in eval mode, that is identical on all ranks.

    Its parameters and its running statistics are the mean of all replicas, and its other
    buffers are those of rank 0. Training is not affected. All ranks must call this function, which
    all-reduces what differs. Without a process group, it only copies the model.

    Args:
        model: The DDP wrapper, or any module in it. A copy of a wrapper is that of its `module`.
    """
    model = getattr(model, "_orig_mod", model)  # a compiled copy would be compiled again
    if isinstance(model, TorchDDP):
        return mean_model(model.module)
    if any(is_dtensor(each) or hasattr(each, "ds_tensor") for each in model.parameters()):
        raise ConfigurationError(
            "mean_model cannot copy a sharded model. Evaluate or save the model itself, which then "
            "holds the mean"
        )
    # `deepcopy` refuses the results of a forward pass, such as those that `weight_norm` keeps.
    attributes = [value for module in model.modules() for value in vars(module).values()]
    memo = {id(each): each.detach().clone() for each in attributes if isinstance(each, Tensor)}
    mean = copy.deepcopy(model, memo).eval()
    tensors = [*mean.parameters(), *mean.buffers()]
    if not has_default_group() or not tensors:
        return mean

    norms = [module for module in mean.modules() if hasattr(module, "track_running_stats")]
    averaged = {*mean.parameters(), *(buffer for module in norms for buffer in module.buffers())}
    for tensor in _wait_different(tensors):
        if tensor in averaged and (tensor.is_floating_point() or tensor.is_complex()):
            wait_mean([tensor])
        else:
            dist.broadcast(tensor.data, 0)
    return mean


def _wait_different(tensors: list[Tensor]) -> Iterator[Tensor]:
    """Returns the tensors that differ between any ranks, which a frozen base model does not."""
    own = torch.tensor([int(digest(each)[:15], 16) for each in tensors], device=tensors[0].device)
    bounds = torch.stack([own, -own])
    dist.all_reduce(bounds, dist.ReduceOp.MAX)
    return itertools.compress(tensors, bounds.sum(0).tolist())
