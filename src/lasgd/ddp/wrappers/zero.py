"""Makes DeepSpeed's ZeRO shard within each machine, and averages between the machines.

Only the modules `zero*` know DeepSpeed, and only a program that has imported it imports them.
"""

from __future__ import annotations

import argparse
import functools
import inspect
import re
import weakref
from collections.abc import Callable, Sequence
from types import SimpleNamespace
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.optim import Optimizer

from lasgd.averaging.optimizer.substitution import Substitution
from lasgd.averaging.update_rule.families import find_family
from lasgd.ddp.marking import marks
from lasgd.ddp.marking.own_shards import OwnShards
from lasgd.ddp.marking.private_shards import MarkingAttribute
from lasgd.ddp.pauses.model_reads import Access
from lasgd.ddp.wrappers import zero_checkpoints, zero_writes
from lasgd.ddp.wrappers.modes import report_unchanged
from lasgd.ddp.wrappers.shard_grid import ShardGrid
from lasgd.ddp.wrappers.shards import ShardedModel, current_grid, wait_grid, wait_read
from lasgd.ddp.wrappers.zero_gradients import ZeroGradients, averaging_first
from lasgd.errors import ConfigurationError
from lasgd.system.module_hooks import CopySafeHook
from lasgd.system.replacements import WRAPPERS, ZERO_ACCESS, ZERO_SHARDS, ZERO_STEPS
from lasgd.system.user_input import read_variable

MAY_RESIZE = "LASGD_MAY_RESIZE"
"""The environment variable that is 1 if the job may restart with another number of machines."""
RELEASES = (0, 16), (0, 20)
"""The first and the last tested release. The adapter relies on names that are not public."""
ENGINE_NAMES = (
    "mpu",
    "data_parallel_group",
    "dp_world_size",
    "save_zero_checkpoint",
    "save_non_zero_checkpoint",
)
OPTIMIZER_NAMES = (
    "step",
    "has_overflow",
    "averaged_gradients",
    "independent_gradient_partition_epilogue",
    "_global_grad_norm",
)

UNSUPPORTED = {
    "tensor_parallel.autotp_size": (0, 1),
    "sequence_parallel_size": (0, 1),
    "expert_parallel.enabled": (),
    "hybrid_engine.enabled": (),
    "elasticity.enabled": (),
    "data_efficiency.enabled": (),
    "compile.deepcompile": (),
    "checkpoint.writer": (),
    "zero_optimization.zenflow": (),
    "zero_optimization.reflow": (),
    "zero_optimization.mics_shard_size": (-1,),
    "zero_optimization.zero_hpz_partition_size": (1,),
    "zero_optimization.zero_quantized_weights": (),
    "zero_optimization.zero_quantized_gradients": (),
    "zero_optimization.offload_param.device": ("cpu", "none"),
    "zero_optimization.offload_optimizer.device": ("cpu", "none"),
    "zero_optimization.offload_optimizer.ratio": (1,),
    "zero_optimization.offload_optimizer.super_offload": (),
}
"""The settings that leave a program as it is, unless they are false or have one of these values."""


def install(deepspeed: Any) -> None:
    """Replaces `deepspeed.initialize`, and the parts of ZeRO-3 that assume a group of all ranks."""
    if reason := _find_untested(deepspeed.__version__):
        WRAPPERS.wrap(deepspeed, "initialize", functools.partial(_explaining, reason))
        return
    WRAPPERS.wrap(deepspeed, "initialize", lambda own: _with_arguments(deepspeed, own, _initialize))
    init = deepspeed.zero.Init
    WRAPPERS.wrap(init, "__init__", lambda own: _with_arguments(deepspeed, own, _construct_init))
    ZERO_ACCESS.wrap(deepspeed.utils, "safe_get_full_fp32_param", _reading)
    ZERO_ACCESS.wrap(deepspeed.utils, "safe_get_full_grad", averaging_first)
    zero_writes.install(deepspeed)


def _reading(original: Callable) -> Callable:
    @functools.wraps(original)
    def read(*args: Any, **kwargs: Any) -> Any:
        if not torch.compiler.is_compiling():
            wait_read(Access.ALONE)
        return original(*args, **kwargs)

    return read


def _find_untested(version: str) -> str:
    first, last = RELEASES
    release = tuple(map(int, re.findall(r"\d+", version)[:2]))
    if first <= release <= last:
        return ""
    return (
        f"lasgd has not been tested with DeepSpeed {version}. Install a release from "
        f"{first[0]}.{first[1]} to {last[0]}.{last[1]} to average"
    )


def _explaining(reason: str, original: Callable) -> Callable:
    @functools.wraps(original)
    def initialize(*args: Any, **kwargs: Any) -> Any:
        report_unchanged(reason)
        return original(*args, **kwargs)

    return initialize


def _with_arguments(context: Any, original: Callable, replacement: Callable) -> Callable:
    """Returns a stand-in for `original`, which passes its arguments to `replacement` by name."""

    @functools.wraps(original)
    def call(*args: Any, **kwargs: Any) -> Any:
        arguments = inspect.signature(original).bind(*args, **kwargs).arguments
        return replacement(context, original, arguments)

    return call


def _construct_init(deepspeed: Any, original: Callable, arguments: dict[str, Any]) -> None:
    """Makes `zero.Init` partition the new parameters within the machine."""
    own = ("module", "mpu", "data_parallel_group", "sequence_data_parallel_group")
    if arguments.get("enabled", True) and all(arguments.get(name) is None for name in own):
        deepspeed.init_distributed()
        config = arguments.get("config_dict_or_path") or arguments.get("config")
        reason = config and _find_unsupported(_parse(deepspeed, config))
        if not reason and (grid := _wait_grid(deepspeed, None)):
            arguments["data_parallel_group"] = grid.wait_row("zero")
    original(**arguments)


def _initialize(deepspeed: Any, original: Callable, arguments: dict[str, Any]) -> Any:
    """Calls `deepspeed.initialize` with the ranks of one machine as the data-parallel group."""
    config = arguments.get("config") or arguments.get("config_params")
    config = config or getattr(arguments.get("args"), "deepspeed_config", None)
    model = arguments.get("model")
    if config is None or model is None:  # DeepSpeed says what is missing
        return original(**arguments)
    ports = {key: arguments[key] for key in arguments.keys() & {"distributed_port"}}
    deepspeed.init_distributed(dist_init_required=arguments.get("dist_init_required"), **ports)

    groups = {each.ds_process_group for each in model.parameters() if hasattr(each, "ds_tensor")}
    grid = current_grid()
    is_partitioned = bool(grid) and any(grid.is_row(each, "zero") for each in groups)
    reason = _find_other_parallelism(deepspeed, arguments)
    reason = reason or _find_unsupported(_parse(deepspeed, config))
    if len(groups) > is_partitioned:
        reason = reason or "the model's parameters are already partitioned over other ranks"
    if reason and is_partitioned:
        raise ConfigurationError(
            f"zero.Init has partitioned the model within each machine, but {reason}. Set "
            "LASGD_DDP=off, which leaves the program as it is"
        )
    if not reason and (grid := _wait_grid(deepspeed, arguments.get("args"))):
        return _initialize_within_machine(deepspeed, original, arguments, config, grid)
    engine, optimizer, *others = original(**arguments)
    zero_checkpoints.install_loading(engine, machine=0)  # several machines may have saved
    if reason and hasattr(optimizer, "step"):  # a reference model has no optimizer
        report_unchanged(reason)
    return engine, optimizer, *others


def _parse(deepspeed: Any, config: Any) -> Any:
    return deepspeed.runtime.config.DeepSpeedConfig(config)


def _wait_grid(deepspeed: Any, args: Any) -> ShardGrid | None:
    accelerator = deepspeed.get_accelerator()
    index = getattr(args, "device_rank", deepspeed.comm.get_local_rank())
    device = torch.device(accelerator.device_name(index))
    accelerator.set_device(device)
    # DeepSpeed loads a checkpoint only into the number of partitions that has saved it.
    may_resize = read_variable(MAY_RESIZE) == "1"
    return wait_grid(device, dist.get_world_size(), needs_same_shards=may_resize)


def _find_other_parallelism(deepspeed: Any, arguments: dict[str, Any]) -> str:
    if arguments.get("mpu") or arguments.get("mesh_param"):
        return "the program gives DeepSpeed its own groups, for tensor or sequence parallelism"
    if isinstance(arguments["model"], deepspeed.PipelineModule):
        return "the model is a pipeline"
    if any(hasattr(each, "set_deepspeed_parallelism") for each in arguments["model"].modules()):
        return "the model has DeepSpeed's layers for expert parallelism"
    return ""


def _find_unsupported(config: Any) -> str:
    """Returns why a parsed configuration must be left as it is, or ""."""
    for path, allowed in UNSUPPORTED.items():
        value = config._param_dict
        for key in path.split("."):
            value = value.get(key) if isinstance(value, dict) else None
        if value and value not in allowed:
            return f"DeepSpeed's configuration has {path}"
    stage = config.zero_optimization_stage
    if stage == 0:
        return "DeepSpeed is used without ZeRO. Its stages 1, 2 and 3 are averaged"
    has_bf16 = getattr(config, "bfloat16_enabled", None)  # before DeepSpeed 0.17
    if has_bf16 is None:
        has_bf16 = config.bfloat16_config.enabled
    if stage == 1 and has_bf16 and config.grad_accum_dtype == "fp32":
        return "ZeRO-1 with bf16 and gradients in fp32 is not supported. Use stage 2"
    if config.optimizer_name == "muon":  # its updates are computed before the gradients are reduced
        return "DeepSpeed's Muon is not supported"
    return ""


def _initialize_within_machine(
    deepspeed: Any, original: Callable, arguments: dict[str, Any], config: Any, grid: ShardGrid
) -> Any:
    # Trainers load a model on rank 0 alone. DeepSpeed passes whole parameters on within a row.
    parameters = list(arguments["model"].parameters())
    shards = [each.ds_tensor for each in parameters if hasattr(each, "ds_tensor")]
    row = grid.wait_row("zero")
    if row.rank() == 0:
        shards += [each for each in parameters if not hasattr(each, "ds_tensor")]
    grid.wait_first_machine(shards)

    plain = _parse(deepspeed, config)
    settings = plain._param_dict | {
        "train_batch_size": plain.train_batch_size // len(grid.ranks),
        "train_micro_batch_size_per_gpu": plain.train_micro_batch_size_per_gpu,
        "gradient_accumulation_steps": plain.gradient_accumulation_steps,
    }
    changes = {"config": settings, "mpu": _describe_groups(row), "training_data": None}
    if getattr(arguments.get("args"), "deepspeed_config", None):  # two would be refused
        changes["args"] = argparse.Namespace(**vars(arguments["args"]) | {"deepspeed_config": None})
    groups = deepspeed.utils.groups
    earlier = groups.mpu
    try:
        engine, optimizer, _, scheduler = original(**arguments | changes)
    finally:
        groups.mpu = earlier  # it would also apply to engines that are left as they are

    _require_attributes(engine, optimizer)
    # Batches, counts and data loaders keep referring to all ranks.
    engine.mpu = None
    engine.data_parallel_group = groups._get_data_parallel_group()
    engine.dp_world_size = dist.get_world_size()
    engine._config.train_batch_size = plain.train_batch_size
    settings["train_batch_size"] = plain.train_batch_size
    if arguments.get("training_data") is not None:
        engine.training_dataloader = engine.deepspeed_io(arguments["training_data"])
    zero_checkpoints.install(engine, grid)
    if grid.own_shards and engine.zero_optimization_stage() == 3 and not ZERO_SHARDS.is_active:
        _mark_partitions()
    if hasattr(optimizer, "step"):  # a reference model has no optimizer
        _ZeroHooks(engine, grid)
    return engine, optimizer, engine.training_dataloader, scheduler


def _require_attributes(engine: Any, optimizer: Any) -> None:
    """Raises ConfigurationError if a name is missing, as it may be in a fork of DeepSpeed."""
    missing = [name for name in ENGINE_NAMES if name not in vars(engine)]
    if hasattr(optimizer, "step"):
        missing += [name for name in OPTIMIZER_NAMES if not hasattr(optimizer, name)]
    if missing:
        raise ConfigurationError(
            f"this DeepSpeed lacks {missing[0]}, which lasgd needs. Set LASGD_DDP=off, which "
            "leaves the program as it is"
        )


def _marking(read: Callable) -> Callable:
    return lambda *args, **kwargs: marks.marked_view(read(*args, **kwargs))


def _mark_partitions() -> None:
    def find_owner(parameter: Any) -> OwnShards | None:
        grid = current_grid()
        return grid.own_shards if grid and grid.is_row(parameter.ds_process_group, "zero") else None

    def mark(parameter: Any, partition: Any) -> Any:
        return marks.marked_view(partition) if find_owner(parameter) else partition

    def report_compiled(parameter: Any) -> None:
        if own_shards := find_owner(parameter):
            own_shards.add_compiled_reading()

    MarkingAttribute(ZERO_SHARDS, torch.nn.Parameter, "ds_tensor", mark, report_compiled)


def _describe_groups(row: Any) -> SimpleNamespace:
    """Returns the `mpu` of a machine whose ranks are data-parallel, without model parallelism."""
    return SimpleNamespace(
        get_data_parallel_group=lambda: row,
        get_data_parallel_rank=row.rank,
        get_data_parallel_world_size=row.size,
        get_model_parallel_group=lambda: None,
        get_model_parallel_rank=lambda: 0,
        get_model_parallel_world_size=lambda: 1,
    )


class _ZeroModel(ShardedModel):
    """The partitions of the master weights, of which the model has copies in its own precision."""

    def __init__(self, grid: ShardGrid, engine: Any, partitions: list[Tensor]):
        super().__init__(grid, engine, engine.module, partitions)
        self._zero = weakref.ref(engine.optimizer)
        self._is_stage_3 = engine.zero_optimization_stage() == 3

    def find_copies(self) -> dict[Tensor, dict[int, Tensor]]:
        """Returns this rank's copies of its partitions, and in stages 1 and 2 of its machine's."""
        zero: Any = self._zero()
        cluster = self.run.cluster
        if zero is None:
            return {}
        if self._is_stage_3:
            order = sorted(zero.sub_group_to_group_id, key=zero.sub_group_to_group_id.get)
            copies = [{cluster.rank: zero.fp16_partitioned_groups_flat[index]} for index in order]
        else:
            groups = zero.parallel_partitioned_bit16_groups
            copies = [dict(zip(cluster.own_node, group, strict=True)) for group in groups]
        return dict(zip(self.parameters, copies, strict=True))

    def find_model_weights(self) -> list[Tensor]:
        """Returns the trained parameters, or in stage 3 this rank's parts of them."""
        zero: Any = self._zero()
        if not self._is_stage_3:
            return [each for group in zero.bit16_groups for each in group]
        parts = (each.ds_tensor for group in zero.fp16_groups for each in group)
        return [each.detach().requires_grad_() for each in parts]

    def renew_gathered(self) -> None:
        """Gathers the small parameters again that stage 3 keeps whole."""
        if self._is_stage_3 and (zero := self._zero()):
            zero.checkpoint_event_prologue()
            zero.checkpoint_event_epilogue()


class _ZeroHooks:
    """Replaces the `step` of a ZeRO optimizer, which then owns this object.

    Every step is a pass, because it has collectives of all ranks in the plain program.
    """

    def __init__(self, engine: Any, grid: ShardGrid):
        self._zero = zero = engine.optimizer
        self._grid = grid
        # The class has the name of the program's optimizer, for the messages.
        kind: Any = type(type(zero.optimizer).__name__, (_PartitionOptimizer,), {})
        self._view = kind(zero)
        self._wrapped = _ZeroModel(grid, engine, self._view.aliases)
        self._gradients = ZeroGradients(engine, self._wrapped, lambda: _read_partitions(zero))
        grid.check.add(self)
        trained = [each for each in engine.module.parameters() if each.requires_grad]
        self._wrapped.compare_gradients({each: each for each in trained})
        frozen = (each for each in engine.module.parameters() if not each.requires_grad)
        self._wrapped.frozen = [getattr(each, "ds_tensor", each) for each in frozen]
        engine.module.register_forward_pre_hook(CopySafeHook(self._before_forward))
        ZERO_STEPS.wrap(zero, "step", lambda _: self._step)
        if engine.fp16_enabled():
            ZERO_STEPS.wrap(
                zero, "has_overflow", lambda own: functools.partial(self._has_overflow, own)
            )
        # ZeRO-3 has these for `safe_get_local_grad` and its like.
        for name in ("get_local_fp32_grad_for_param", "get_local_fp32_param"):
            if grid.own_shards:
                ZERO_SHARDS.wrap(zero, name, _marking)

    def read_shards(self) -> list[Tensor]:
        """Returns this rank's partitions of the master weights."""
        return self._view.aliases

    def read_drifting(self) -> set[Tensor]:
        """Returns the partitions in which the replicas may differ."""
        return self._wrapped.read_drifting()

    def reshard(self) -> None:
        """Does nothing, because the step that follows copies the master weights to the model."""

    @torch._disable_dynamo
    def _before_forward(self, *_: Any) -> None:
        self._wrapped.grid.begin_forward()
        if torch.is_grad_enabled():
            self._wrapped.begin_forward()

    def _step(self, closure: Any = None) -> None:
        wrapped = self._wrapped
        self._view.follow()
        wrapped.wait_pass()
        wrapped.wait_equalized()
        if not wrapped.is_averaged:
            with wrapped.run.timer.waiting():
                self._gradients.wait_mean()
        self._gradients.release()
        ratio = wrapped.step.switch.state.read_norm_ratio(0, self._gradients.read())
        earlier_norm = self._zero._global_grad_norm
        self._view.step()
        # The program gets this norm, which a step that has overflowed does not renew.
        if ratio != 1 and self._zero._global_grad_norm is not earlier_norm:
            self._zero._global_grad_norm = ratio * self._zero._global_grad_norm

    def _has_overflow(self, original: Callable, *args: Any, **kwargs: Any) -> bool:
        """Makes all machines skip a step and lower their loss scale if one has overflowed."""
        count = torch.tensor(float(original(*args, **kwargs)), device=self._grid.device)
        dist.all_reduce(count, group=self._grid.column)
        return bool(count)


class _PartitionOptimizer(Optimizer):
    """Shows ZeRO to the averager as an ordinary optimizer of this rank's partitions.

    ZeRO calls the program's optimizer once for each partition, and hides the others from it. One
    step of this class is a whole step of ZeRO, which ends by gathering the model's parameters. The
    averager therefore applies corrections before the step.
    """

    is_view = True

    def __init__(self, zero: Any):
        self._zero = zero
        self._step = zero.step
        # Other objects than the partitions, so that the program's optimizer is not averaged too.
        groups = [[each.detach() for each in group] for group in _read_partitions(zero)]
        self.aliases = [each for group in groups for each in group]
        super().__init__([{"params": group} for group in groups], {})
        self.follow()
        if family := find_family(zero.optimizer):
            self.lasgd_family = family.name

    def follow(self) -> None:
        """Adopts the program's hyperparameters, and tensors that ZeRO has loaded or moved."""
        inner = self._zero.optimizer
        self.state = _PartitionState()  # pyright: ignore[reportAttributeAccessIssue]
        for own, group in zip(self.param_groups, inner.param_groups, strict=True):
            own.update(group, params=own["params"])
        partitions = [each for group in _read_partitions(self._zero) for each in group]
        for alias, partition in zip(self.aliases, partitions, strict=True):
            alias.data = partition.data
            if partition in inner.state:
                self.state[alias] = inner.state[partition]

    def step(self, closure: Any = None) -> None:  # pyright: ignore[reportIncompatibleMethodOverride]
        """Takes ZeRO's step with the hyperparameters that the averager has given this optimizer."""
        inner = self._zero.optimizer
        substitution = Substitution(inner)
        for own, group in zip(self.param_groups, inner.param_groups, strict=False):
            changed = [key for key in group.keys() - {"params"} if own[key] is not group[key]]
            substitution.replace(group, {key: own[key] for key in changed})
        try:
            self._step()
        finally:
            substitution.undo()


class _PartitionState(dict):
    """The state of the program's optimizer. It is cleared in place, since ZeRO has views of it."""

    def clear(self) -> None:
        """Sets the moments and the step counts to zero."""
        for state in self.values():
            for key, value in state.items():
                state[key] = value.zero_() if isinstance(value, Tensor) else value and 0


def _read_partitions(zero: Any) -> Sequence[Sequence[Any]]:
    """Returns the flat master weights of each parameter group."""
    groups = zero.optimizer.param_groups
    if not hasattr(zero, "sub_group_to_group_id"):  # stages 1 and 2
        return [group["params"] for group in groups]
    partitions: list[list[Any]] = [[] for _ in groups]
    for index, partition in enumerate(zero.fp32_partitioned_groups_flat):
        partitions[zero.sub_group_to_group_id[index]].append(partition)
    return partitions
