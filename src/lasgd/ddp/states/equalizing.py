"""Makes the weights and the optimizer state of the replicas equal, when averaging ends."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any
from zlib import crc32

import torch
import torch.distributed as dist
from torch import Tensor
from torch._utils import _take_tensors
from torch.optim import Optimizer
from torch.utils._pytree import tree_leaves

from lasgd.averaging.optimizer.inspection import has_torch_step, optimizer_parameters
from lasgd.ddp.program.optimizer_watch import OptimizerWatch
from lasgd.ddp.program.wrapped_models import WrappedModel
from lasgd.ddp.ranks.cluster import Cluster
from lasgd.ddp.ranks.grid import Grid
from lasgd.network.messaging.protocol import Label, require
from lasgd.system.torch_distributed import local_tensor, plain_parts

BUCKET_BYTES = 2**26

_Number = bool | int | float
_Entries = dict[str, _Number | tuple[Label, bool, bool]]
"""By key, a number, or the dtype of a tensor, whether it is a scalar, and whether on the host."""


def wait_equal_wrappers(
    models: Iterable[WrappedModel], watch: OptimizerWatch, cluster: Cluster
) -> None:
    """Gives the wrappers their mean, and the first machine's optimizer state. Collective."""
    numbered = {str(each.number): each for each in models}
    for model in _wait_common(cluster, "the wrappers", numbered):
        wait_mean(model.parameters, model.grid)
        if frozen := [part for each in model.drifted_frozen for part in plain_parts(each)]:
            model.drifted_frozen = []
            cluster.wait_broadcast(frozen, "frozen weights", model.grid and model.grid.ranks)
        if model.has_drifted_masks:
            model.has_drifted_masks = False
            masks = model.find_masks().items()
            labeled = {f"{crc32(name.encode()):x} {mask.nbytes}": mask for name, mask in masks}
            cluster.wait_broadcast(_wait_common(cluster, "the masks", labeled), "the masks")
        current = watch.find_current(model.parameters)
        for optimizer in _wait_common(cluster, "the optimizers", current):
            wait_first_state(optimizer, cluster, model.grid)


def _wait_common[T](cluster: Cluster, what: str, labeled: Mapping[str, T]) -> list[T]:
    """Returns the objects that all ranks have, in the same order on all.

    A rank may have freed one earlier, or have an optimizer for its own share of the model.
    """
    rows = cluster.wait_gathered(what, list(labeled), list[Label])
    return [labeled[label] for label in sorted(set(labeled).intersection(*rows))]


def wait_mean(
    tensors: Iterable[Tensor], grid: Grid | None = None, keeps_dtype: bool = False
) -> None:
    """Replaces `tensors` with their mean over all ranks or a `Grid`'s column, in place. Collective.

    Unless it `keeps_dtype`, it sums in 32 bits, because 16 would change even equal replicas.
    """
    group = grid.column if grid else None
    pieces = []
    for tensor in tensors:
        # Writes to `data` do not make autograd reject a backward pass that is in progress.
        values = local_tensor(tensor).data
        pieces += values.split(BUCKET_BYTES // values.itemsize) if values.dim() == 1 else [values]
    for bucket in _take_tensors(pieces, BUCKET_BYTES):
        flat = torch.cat([piece.flatten() for piece in bucket])
        dtype = flat.dtype if keeps_dtype else torch.promote_types(flat.dtype, torch.float32)
        # Offloaded shards are on the host, where NCCL cannot reduce them.
        flat = flat.to(grid.device if grid else flat.device, dtype)
        dist.all_reduce(flat.div_(dist.get_world_size(group)), group=group)
        for piece, mean in zip(bucket, flat.split([each.numel() for each in bucket]), strict=True):
            piece.copy_(mean.view(piece.shape))


def wait_first_state(optimizer: Optimizer, cluster: Cluster, grid: Grid | None) -> None:
    """Gives an optimizer the state that it has on the first machine. Collective.

    Unlike a mean, that suits any state: quantized moments, step counts, or a preconditioner.
    """
    source = grid.ranks[0] if grid else 0
    parameters = optimizer_parameters([optimizer])
    states = [optimizer.state.get(each, {}) for each in parameters]
    # Other classes may count in their groups, which otherwise hold only the program's own values.
    groups = [] if has_torch_step(optimizer) else optimizer.param_groups
    own = [_describe(each) for each in states], [_numbers(each) for each in groups]
    schema = tuple[list[_Entries], list[dict[str, _Number]]] | None
    rows = cluster.wait_gathered("an optimizer", own if cluster.rank == source else None, schema)
    fits = rows[source] and list(map(len, rows[source])) == list(map(len, own))
    require(bool(fits), f"rank {source}", "its optimizer", "it has other parameters")
    first_states, first_groups = rows[source]

    tensors = []
    for parameter, state, entries in zip(parameters, states, first_states, strict=True):
        _adopt(state, entries, parameter)
        if state:
            optimizer.state[parameter] = state
        else:
            optimizer.state.pop(parameter, None)
        tensors += tree_leaves([state[key] for key in sorted(state, key=str)])
    for group, numbers in zip(groups, first_groups, strict=True):
        group.update(numbers)
        tensors += [value for key, value in group.items() if key != "params"]
    parts = [part for each in tensors if isinstance(each, Tensor) for part in plain_parts(each)]
    cluster.wait_broadcast(parts, "the optimizer's state", grid and grid.ranks)


def _numbers(values: dict[str, Any]) -> dict[str, _Number]:
    return {key: value for key, value in values.items() if type(value) in (bool, int, float)}


def _describe(state: dict[str, Any]) -> _Entries:
    entries: _Entries = {**_numbers(state)}
    for key, value in state.items():
        if isinstance(value, Tensor):
            entries[key] = str(value.dtype), value.dim() == 0, value.is_cpu
    return entries


def _adopt(state: dict[str, Any], entries: _Entries, parameter: Tensor) -> None:
    """Gives a `state` these numbers and tensors, since only some ranks may have had a gradient."""
    for key in _describe(state).keys() - entries.keys():
        del state[key]
    for key, entry in entries.items():
        if not isinstance(entry, tuple):
            state[key] = entry
        elif key not in state:
            name, is_scalar, is_on_host = entry
            dtype = vars(torch).get(name.removeprefix("torch."))
            require(isinstance(dtype, torch.dtype), "a rank", "its optimizer", "an unknown dtype")
            if is_scalar:
                device = "cpu" if is_on_host else parameter.device
                state[key] = torch.zeros((), dtype=dtype, device=device)
            else:
                state[key] = torch.zeros_like(parameter, dtype=dtype)
