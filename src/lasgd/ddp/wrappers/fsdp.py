"""`lasgd.fully_shard`, which shards within each machine, and averages between the machines."""

from __future__ import annotations

import functools
import time
import weakref
from collections.abc import Callable, Container, Iterable, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp._fully_shard import fully_shard as torch_fully_shard

from lasgd.ddp.pauses.model_reads import Access
from lasgd.ddp.states.equalizing import wait_mean
from lasgd.ddp.wrappers import meshes, named_meshes
from lasgd.ddp.wrappers.fsdp_compression import CompressedShards
from lasgd.ddp.wrappers.modes import report_unchanged
from lasgd.ddp.wrappers.shard_grid import ShardGrid
from lasgd.ddp.wrappers.shards import ShardedModel, current_grid, wait_grid, wait_read
from lasgd.ddp.wrappers.this_process import PROCESS
from lasgd.system import devices
from lasgd.system.replacements import FSDP_MODULES
from lasgd.system.threads import is_in_backward
from lasgd.system.torch_distributed import is_dtensor


def fully_shard(module: Any, *, mesh: DeviceMesh | None = None, **options: Any) -> Any:
    """PyTorch's `fully_shard`, but each machine holds one replica, sharded over its own ranks.

    On a fast link, it is PyTorch's function. On any other, the replicas all-reduce their
    gradients, which is hybrid sharding, while that costs little.
    Otherwise each machine takes local steps, and every rank averages its shards in the background,
    as `lasgd.DistributedDataParallel` does. All ranks must call the model's `load_state_dict`,
    because it passes the first machine's weights on. See docs/how-to/sharded.md.

    Args:
        module: A module or a list of modules. All further arguments keep their meaning.
        mesh: A mesh of all ranks, with one or two dimensions, or with `dp_mesh_dims` that name
            so many. It is replaced with a mesh of this machine, which is then the `device_mesh` of
            the parameters. Any other mesh is kept, and nothing is averaged.

    Raises:
        ConfigurationError: The ranks have different modes or versions of lasgd.
        PeerError: A rank was lost. The forward and the backward pass may raise this error too.
    """
    modules = module if isinstance(module, list) else [module]
    if not dist.is_initialized():
        dist.init_process_group()
    mesh = mesh or init_device_mesh(torch._C._get_accelerator().type, (dist.get_world_size(),))
    data_mesh = named_meshes.select_data_parallel(mesh, options.get("dp_mesh_dims"))
    grid = _wait_grid(modules, data_mesh, options)
    if grid is None:
        return torch_fully_shard(module, mesh=mesh, **options)

    if grid.mesh is None:
        meshes.use_row(grid, data_mesh)
    if options.pop("dp_mesh_dims", None):
        named_meshes.detach_types(modules)
    # A number asks for smaller groups after the forward pass, usually for those of a machine.
    if (options.get("reshard_after_forward") or 0) > 1:
        options["reshard_after_forward"] = True
    result = torch_fully_shard(module, mesh=grid.mesh, **options)
    _ShardedModule(modules, grid)
    return result


vars(fully_shard).update(state=vars(torch_fully_shard)["state"])


def _wait_grid(modules: Sequence[Any], mesh: DeviceMesh, options: Any) -> ShardGrid | None:
    """Returns the grid, or None once any call has shown another kind of parallelism."""
    reason = PROCESS.other_parallelism or _find_other_parallelism(modules, mesh, options)
    PROCESS.other_parallelism = reason
    if not reason:
        return wait_grid(_device_of(mesh), mesh.size(-1))
    if grid := current_grid():
        grid.run.monitor.say(
            f"the remaining modules keep the program's mesh, because {reason}. Set "
            "LASGD_DDP=off to keep it for all"
        )
    return report_unchanged(reason)


def _device_of(mesh: DeviceMesh) -> torch.device:
    if mesh.device_type == "cpu":
        return devices.CPU
    index = torch.get_device_module(mesh.device_type).current_device()
    return torch.device(mesh.device_type, index)


def _find_other_parallelism(modules: Sequence[Any], mesh: DeviceMesh, options: Any) -> str:
    """Returns why the program's mesh must be kept, or ""."""
    grid = current_grid()
    own_mesh = grid and grid.mesh
    if mesh is not own_mesh and mesh.size() != dist.get_world_size():
        return (
            f"fully_shard spans only {mesh.size()} of the {dist.get_world_size()} ranks, as it "
            "does with tensor, pipeline or expert parallelism"
        )
    dimensions = options.get("dp_mesh_dims")
    if mesh.ndim > 2 or (dimensions and not named_meshes.shards_over_last(mesh, dimensions)):
        return "the mesh of fully_shard has dimensions for other kinds of parallelism"
    place = options.get("shard_placement_fn") or (lambda parameter: None)
    for parameter in (each for module in modules for each in module.parameters()):
        if is_dtensor(parameter) and parameter.device_mesh != own_mesh:
            if dimensions:
                return "the model computes with DTensors of the program's mesh"
            return "the model is also divided by tensor or expert parallelism"
        if not is_dtensor(parameter) and hasattr(place(parameter), "mesh_info"):
            return "shard_placement_fn gives parameters their own meshes"
    return ""


class _ShardedModule:
    """The hooks of one call of `fully_shard`. The modules own this object.

    The outermost call is the root, which reports the passes of the whole model.
    """

    def __init__(self, modules: Sequence[Any], grid: ShardGrid):
        self._modules: nn.Module = modules[0] if len(modules) == 1 else nn.ModuleList(modules)
        self._grid = grid
        self._state = modules[0]._get_fsdp_state()
        self._program_hook: Callable[[Tensor], None] | None = None
        self._scale = 1.0  # of the mean gradient
        self._set_hook = modules[0].set_all_reduce_hook
        self._set_hook(self._reduce)
        # A method of `register_fsdp_forward_method` runs no hooks, but looks this one up.
        FSDP_MODULES.wrap(
            self._state, "_pre_forward", lambda own: functools.partial(self._begin_method, own)
        )
        for module in modules:
            vars(module)["_lasgd_hooks"] = self  # a compiled module would forward an assignment
            module.register_forward_pre_hook(self._before_forward, prepend=True)
            module.register_load_state_dict_post_hook(self._after_load)
            module.register_load_state_dict_pre_hook(self._before_load)
            FSDP_MODULES.wrap(module, "set_all_reduce_hook", lambda _: self._set_program_hook)
            FSDP_MODULES.wrap(module, "unshard", lambda own: functools.partial(self._unshard, own))
            FSDP_MODULES.assign(module, "set_gradient_divide_factor", self._set_divide_factor)

        # Only the root uses the remaining attributes.
        found = (vars(module).get("_lasgd_hooks") for module in self._modules.modules())
        self._parts: list[_ShardedModule] = list(dict.fromkeys(filter(None, found)))
        for part in self._parts:
            part.root = self
        self.root = self
        self._wrapped: ShardedModel | None = None
        self._compressed = CompressedShards()
        self._has_run = False
        self._forward_s = 0.0
        self._stream: Any = None  # of the latest forward pass

    def _set_program_hook(self, hook: Callable[[Tensor], None], **options: Any) -> None:
        """Stands in for `set_all_reduce_hook`, which would replace lasgd's hook."""
        self._program_hook = hook
        self._set_hook(self._reduce, **options)

    @torch._disable_dynamo
    def _unshard(self, original: Any, *args: Any, **kwargs: Any) -> Any:
        wait_read(Access.SHARED)
        return original(*args, **kwargs)

    def _set_divide_factor(self, factor: float) -> None:
        """Stands in for the method that sets the divisor of the gradients' sum over all ranks."""
        self._scale = dist.get_world_size() / factor

    def _before_load(self, module: nn.Module, state: dict[str, Any], prefix: str, *_: Any) -> None:
        """Reshards the values that the program has distributed over its own mesh."""
        self.reshard()
        for name, parameter in module.named_parameters(prefix.rstrip("."), remove_duplicate=False):
            if name in state and is_dtensor(parameter):
                state[name] = meshes.move_to_row(state[name], parameter)

    def _after_load(self, *_: Any) -> None:
        # The averager notices a write to its own tensors, and takes the first machine's values.
        if self.root is self:
            is_averaging = self._grid.run.optimizers.is_averaging
            self._wait_first_machine(skipped=self.read_drifting() if is_averaging else ())

    def _wait_first_machine(self, skipped: Container[Tensor] = ()) -> None:
        """Gives the model the first machine's weights, since only rank 0 may have loaded them."""
        self.reshard()
        # The program may have assigned other shards, which FSDP records only at its first pass.
        sharded: Iterable[Any] = filter(is_dtensor, self._modules.parameters())
        own = (each for each in sharded if each.device_mesh == self._grid.mesh)
        if shards := [each for each in own if each not in skipped]:
            self._grid.wait_first_machine(shards)

    def read_shards(self) -> list[Tensor]:
        """Returns the shards of the whole model, without the parameters that FSDP ignores."""
        return [entry.sharded_param for entry in self._read_entries()]

    def read_drifting(self) -> set[Tensor]:
        """Returns the shards in which the replicas may differ."""
        return self._wrapped.read_drifting() if self._wrapped else set()

    def _read_entries(self) -> list[Any]:
        return [entry for part in self._parts for entry in _read_parameters(part._state)]

    def reshard(self) -> None:
        """Drops the gathered parameters, which the modules may hold in place of the shards."""
        for module in self._modules.modules():
            if "_lasgd_hooks" in vars(module):
                module.reshard()  # pyright: ignore[reportCallIssue]

    @torch._disable_dynamo
    def _before_forward(self, *_: Any) -> None:
        # Activation checkpointing repeats forward passes within the backward pass.
        if not is_in_backward():
            self.root._wait_forward()

    @torch._disable_dynamo
    def _begin_method(self, original: Callable, module: nn.Module, *arguments: Any) -> Any:
        wait_read(Access.GRADIENTS if torch.is_grad_enabled() else Access.SHARED, module)
        self._before_forward()
        return original(module, *arguments)

    def _wait_forward(self) -> None:
        grid = self._grid
        if not self._has_run:  # the program has created or loaded its weights by now
            self._has_run = True
            self._wait_first_machine()
            grid.check.add(self)
        grid.begin_forward()
        if not torch.is_grad_enabled():
            return
        if devices.has_streams(grid.device):
            self._stream = devices.current_stream(grid.device)
        self._forward_s = self._forward_s or time.perf_counter()
        if wrapped := self._wrapped:
            wrapped.begin_forward()
            if wrapped.wait_equalized():
                self._wait_mean_gradients(wrapped.parameters)

    def _wait_mean_gradients(self, shards: Sequence[Tensor]) -> None:
        """Averages the gradients that the machines have accumulated on their own so far."""
        for shard in shards:
            gradient = torch.zeros_like(shard) if shard.grad is None else shard.grad
            wait_mean([gradient], self._grid)

    def _wait_pass(self) -> ShardedModel:
        """Reports a pass at the first gradient after a forward pass."""
        wrapped = self._wrapped
        if wrapped and not wrapped.expects_pass:
            return wrapped
        # During a backward pass, the modules hold the gathered parameters instead of the shards.
        entries = self._read_entries()
        known = set(wrapped.parameters if wrapped else ())
        trained = [e for e in entries if e.sharded_param.requires_grad or e.sharded_param in known]
        # The program may unfreeze parameters, or replace them, as a load with `assign` does.
        if wrapped is None or not known.issuperset(entry.sharded_param for entry in trained):
            wrapped = self._wrapped = self._wait_registered(trained)
        wrapped.has_program_hook = any(part._program_hook for part in self._parts)
        wrapped.wait_pass()
        return wrapped

    def _wait_registered(self, entries: Sequence[Any]) -> ShardedModel:
        shards = [entry.sharded_param for entry in entries]
        wrapped = ShardedModel(self._grid, self, self._modules, shards)
        wrapped.drop_gathered = weakref.WeakMethod(self.reshard)
        trained = set(shards)
        wrapped.frozen = [each for each in self.read_shards() if each not in trained]
        wrapped.first_forward_s = self._forward_s
        if self._wrapped:
            self._wrapped.remove_hooks()
            wrapped.has_drifted = self._wrapped.has_drifted
            wrapped.first_forward_s = time.perf_counter()
        whole = {entry.sharded_param: getattr(entry, "unsharded_param", None) for entry in entries}
        wrapped.compare_gradients(
            {key: each for key, each in whole.items() if each is not None and each.requires_grad}
        )
        return wrapped

    @torch._disable_dynamo
    def _reduce(self, gradients: Tensor) -> None:
        """Receives this rank's shard of the machine's mean gradients, on a stream of FSDP's."""
        grid = self._grid
        stream = self.root._stream
        with devices.use_stream(grid.device, stream):
            wrapped = self.root._wait_pass()
        if devices.has_streams(grid.device):  # FSDP may free them while the all-reduce is running
            gradients.record_stream(devices.current_stream(grid.device))
        if self._scale != 1:
            gradients.mul_(self._scale)
        if wrapped.is_compressed:
            self.root._compressed.add(wrapped, _read_parameters(self._state), gradients, stream)
            return
        with grid.run.timer.overlapping(stream):
            if not wrapped.is_averaged:
                dist.all_reduce(gradients.div_(len(grid.ranks)), group=grid.column)
            elif wrapped.has_scaler:  # all machines skip a step if one overflows
                zero_or_nan = gradients.sum(dtype=torch.float32) * 0
                dist.all_reduce(zero_or_nan, group=grid.column)
                gradients.add_(zero_or_nan)
        if self._program_hook:
            self._program_hook(gradients)


def _read_parameters(state: Any) -> list[Any]:
    """Returns FSDP's records of the parameters of one call. Older releases have a single group."""
    groups = getattr(state, "_fsdp_param_groups", None) or [state._fsdp_param_group]
    return [entry for group in groups if group for entry in group.fsdp_params]
