"""Makes a write to ZeRO-3's parameters reach the ranks that it would reach in the plain program."""

from __future__ import annotations

import functools
from collections.abc import Callable
from contextlib import ExitStack
from itertools import starmap
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from lasgd.ddp.pauses.model_reads import Access
from lasgd.ddp.wrappers.shard_grid import ShardGrid
from lasgd.ddp.wrappers.shards import current_grid, reading
from lasgd.system.replacements import ZERO_ACCESS


def install(deepspeed: Any) -> None:
    """Replaces the parts of ZeRO-3 that assume a group of all ranks."""
    kind = deepspeed.zero.GatheredParameters
    ZERO_ACCESS.wrap(kind, "__init__", lambda own: functools.partialmethod(_construct, own))
    ZERO_ACCESS.wrap(kind, "__enter__", lambda own: functools.partialmethod(_enter, own))
    ZERO_ACCESS.wrap(kind, "__exit__", lambda own: functools.partialmethod(_exit, own))
    ZERO_ACCESS.wrap(deepspeed.comm, "broadcast", lambda own: functools.partial(_broadcast, own))


def _broadcast(
    original: Callable, tensor: Tensor, src: int, group: Any = None, *args: Any, **kwargs: Any
) -> Any:
    """Lets rank 0 stand for the first rank of each machine. `zero.Init` passes it to any group."""
    grid = current_grid()
    if grid and grid.is_row(group, "zero") and src == 0:
        src = dist.get_global_rank(group, 0)
    return original(tensor, src, group, *args, **kwargs)


def _construct(
    gathered: Any,
    original: Callable,
    params: Any,
    modifier_rank: int | None = None,
    *args: Any,
    **kwargs: Any,
) -> None:
    """Divides the `modifier_rank` into a machine, and a rank within each machine."""
    grid = current_grid()
    gathered.lasgd_machine = 0
    gathered.lasgd_read = ExitStack()
    if grid and modifier_rank:
        params = [params] if isinstance(params, Tensor) else list(params)
        if _select(params, grid):
            nodes = grid.cluster.nodes
            node = next(node for node in nodes if modifier_rank in node)
            gathered.lasgd_machine = nodes.index(node)
            modifier_rank = node.index(modifier_rank)
    original(gathered, params, modifier_rank, *args, **kwargs)


def _enter(gathered: Any, original: Callable) -> Any:
    grid = current_grid()
    parameters = _select(gathered.params, grid) if grid and gathered.enabled else []
    # The read lasts until the exit, because the partitions must not change in between.
    if parameters:
        gathered.lasgd_read.enter_context(reading(Access.SHARED))
    result = original(gathered)
    for parameter in parameters:
        # With one partition, ZeRO gathers nothing, and every write would be kept.
        if parameter.data_ptr() == parameter.ds_tensor.data_ptr():
            parameter.data = parameter.data.clone()
    return result


def _exit(gathered: Any, original: Callable, *exception: Any) -> None:
    """Gives the other machines what the `modifier_rank` wrote, and undoes their own writes."""
    gathered.lasgd_read.close()
    grid = current_grid()
    if not (grid and gathered.enabled and gathered.src_rank is not None and exception[0] is None):
        return original(gathered, *exception)
    shards = [each.ds_tensor for each in _select(gathered.params, grid)]
    machine = gathered.lasgd_machine
    if grid.run.models.have_equal_replicas or not shards:
        original(gathered, *exception)
        return grid.wait_first_machine(shards, machine)

    # DeepSpeed also passes a `modifier_rank` to read or save a model, and averaged replicas differ.
    earlier = [each.clone() for each in shards]
    original(gathered, *exception)
    is_equal = torch.tensor(
        list(starmap(torch.equal, zip(shards, earlier, strict=True))), device=grid.device
    ).int()
    dist.broadcast(is_equal, grid.ranks[machine], grid.column)
    written = []
    for shard, values, is_unchanged in zip(shards, earlier, is_equal.tolist(), strict=True):
        if is_unchanged:
            shard.data.copy_(values)
        else:
            written.append(shard)
    if written:
        grid.wait_first_machine(written, machine)


def _select(parameters: Any, grid: ShardGrid) -> list[Any]:
    """Returns the parameters that are partitioned within the machine."""
    return [
        each for each in parameters if grid.is_row(getattr(each, "ds_process_group", None), "zero")
    ]
