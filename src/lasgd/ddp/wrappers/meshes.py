"""Lets a program keep using its own device mesh, although its parameters have that of a machine."""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor, Replicate
from torch.utils._pytree import tree_leaves

from lasgd.ddp.interception.program_calls import Call
from lasgd.ddp.marking import marks
from lasgd.ddp.marking.own_shards import REMEDY, OwnShards
from lasgd.ddp.marking.private_shards import MarkingAttribute
from lasgd.ddp.wrappers.shard_grid import ShardGrid
from lasgd.ddp.wrappers.shards import current_grid
from lasgd.errors import ConfigurationError
from lasgd.system.replacements import DTENSOR_SHARDS


def use_row(grid: ShardGrid, mesh: DeviceMesh) -> None:
    """Gives the `grid` a mesh of its row, in place of the program's `mesh`."""
    names = mesh.mesh_dim_names and mesh.mesh_dim_names[-1:]
    row = grid.wait_row("fsdp")
    grid.mesh = DeviceMesh.from_group(row, mesh.device_type, mesh_dim_names=names)
    if grid.own_shards:
        grid.own_shards.mesh_group = row
    grid.run.collectives.handlers.append(functools.partial(_pass_on, grid))
    if not DTENSOR_SHARDS.is_active:
        DTENSOR_SHARDS.wrap(DTensor, "to_local", _marking)
        DTENSOR_SHARDS.wrap(DTensor, "from_local", _on_row_mesh)
        MarkingAttribute(DTENSOR_SHARDS, DTensor, "_local_tensor", _mark_local, _report_compiled)


def _marking(original: Callable) -> Callable:
    @functools.wraps(original)
    def to_local(self: DTensor, *args: Any, **kwargs: Any) -> Tensor:
        local = original(self, *args, **kwargs)
        if not torch.compiler.is_compiling():
            return _mark_local(self, local)
        _report_compiled(self)
        return local

    return to_local


def _report_compiled(tensor: DTensor) -> None:
    """Notes that the compiler takes the local part of a tensor, which cannot carry a mark then."""
    if own_shards := _find_owner(tensor):
        own_shards.add_compiled_reading()


def _find_owner(tensor: DTensor) -> OwnShards | None:
    """Returns what follows the local part of a tensor, unless the plain program has the same."""
    grid = current_grid()
    is_whole = all(each.is_replicate() for each in tensor.placements)
    if not grid or is_whole or tensor.device_mesh != grid.mesh:
        return None
    return grid.own_shards


def _mark_local(tensor: DTensor, local: Tensor) -> Tensor:
    """Returns a marked view of the `local` part, unless the plain program has the same."""
    if not _find_owner(tensor):
        return local
    view = marks.marked_view(local)
    if isinstance(view, marks.Marked) and tensor.placements[0].is_partial():
        view.plain_value = _share_of_partial(local.detach(), tensor.placements[0])
    return view


def _share_of_partial(values: Tensor, placement: Any) -> Tensor:
    """Returns the plain program's value of a reduction that DTensor has only begun, as a norm."""
    if placement.reduce_op != "sum":
        return values.clone()
    return marks.Marked.owner.share(values, 1 / (getattr(placement, "norm_type", 1) or 1))


def _on_row_mesh(original: Callable) -> Any:
    @functools.wraps(original)
    def from_local(
        local_tensor: Tensor, device_mesh: Any = None, placements: Any = None, **options: Any
    ) -> DTensor:
        if isinstance(local_tensor, marks.Marked) and not torch.compiler.is_compiling():
            local_tensor = marks.unmarked(local_tensor)
            grid = current_grid()
            if grid and device_mesh is not None and device_mesh != grid.mesh:
                placements = _place_on_row(placements or [Replicate()])
                device_mesh = grid.mesh
        return original(local_tensor, device_mesh, placements, **options)

    return staticmethod(from_local)


def _place_on_row(placements: Sequence[Any]) -> Sequence[Any]:
    """Drops the dimension over which hybrid sharding replicates."""
    if not all(each.is_replicate() for each in placements[:-1]):
        raise ConfigurationError(
            f"the program builds a DTensor of a local shard with {list(placements)}. {REMEDY}"
        )
    return placements[-1:]


def _pass_on(grid: ShardGrid, call: Call) -> None:
    """Gives all machines what one rank distributes over a parameter's mesh.

    In the plain program, that mesh spans all ranks, so only the first machine need have the values.
    Within a step, they are the update of this machine's own replica.
    """
    if not (grid.is_row(call.group, "fsdp") and call.name in ("broadcast", "scatter")):
        return
    if not grid.run.optimizers.is_in_step:
        grid.has_distributed = True
        outputs = [marks.unmarked(each) for each in tree_leaves(call.arguments[0])]
        call.afterwards.append(functools.partial(grid.wait_first_machine, outputs))


def move_to_row(value: Any, target: Any) -> Any:
    """Returns a DTensor of another mesh, sharded like `target`. Collective."""
    if not isinstance(value, DTensor) or value.device_mesh == target.device_mesh:
        return value
    whole = DTensor.from_local(value.full_tensor(), target.device_mesh)
    return whole.redistribute(placements=target.placements)
