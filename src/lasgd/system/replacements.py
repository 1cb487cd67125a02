"""Every name of another library that lasgd replaces, with its reason.

Nothing else assigns to an attribute of another library. The table in
docs/reference/replaced-names.md is generated from these declarations. A replacement concerns the
whole process, so its declaration also holds whatever state it needs.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Mapping
from types import ModuleType
from typing import Any

from lasgd.errors import InternalError

_MISSING = object()


class Replacement:
    """Some attributes that are replaced for one reason. It takes no lock, as finalizers need."""

    def __init__(self, when: str, reason: str, names: Mapping[str, str]):
        """`names` has the attributes of each owner, separated by spaces."""
        self.when = when
        self.reason = reason
        self.names = {owner: attributes.split() for owner, attributes in names.items()}
        self._listeners = weakref.WeakSet[object]()
        self._undo: list[Callable[[], None]] = []

    @property
    def is_active(self) -> bool:
        """Whether an attribute of a module or a class has been replaced, and not restored."""
        return bool(self._undo)

    def wrap(self, owner: object, name: str, wrap: Callable[[Any], Any]) -> bool:
        """Replaces an attribute with `wrap(attribute)`, and returns False if it does not exist.

        An assignment alone would succeed after a renaming too, and then have no effect.
        """
        if not hasattr(owner, name):
            return False
        self.assign(owner, name, wrap(getattr(owner, name)))
        return True

    def assign(self, owner: object, name: str, value: object) -> Callable[[], None]:
        """Sets an attribute, and returns a function that restores it.

        `undo` calls those of modules and classes. It must not keep any other object alive.
        """
        if not any(name in attributes for attributes in self.names.values()):
            raise InternalError(f"the replacement of {name} has not been declared")
        previous = _read(owner, name)
        _write(owner, name, value)

        def restore() -> None:
            # Another library may have wrapped ours meanwhile, and must keep working.
            if _read(owner, name) is value:
                _write(owner, name, previous)

        if isinstance(owner, type | ModuleType):
            self._undo.append(restore)
        return restore

    def undo(self) -> None:
        """Restores the attributes of modules and classes."""
        while self._undo:
            self._undo.pop()()

    def add_listener(self, listener: object) -> None:
        """Makes the replaced functions report to an object, for as long as that exists."""
        self._listeners.add(listener)

    def remove_listener(self, listener: object) -> None:
        """Reverts `add_listener`. It is safe to call this more than once."""
        self._listeners.discard(listener)

    def listeners[T](self, kind: type[T]) -> list[T]:
        """Returns the listeners of a class."""
        if not self._listeners:
            return []
        return [each for each in list(self._listeners) if isinstance(each, kind)]


def _read(owner: object, name: str) -> object:
    """Returns an attribute as it is stored, so that an inherited one is missing."""
    if isinstance(owner, ModuleType):  # PyTorch's modules of settings store theirs elsewhere
        return getattr(owner, name, _MISSING)
    return vars(owner).get(name, _MISSING)


def _write(owner: object, name: str, value: object) -> None:
    if value is _MISSING:
        delattr(owner, name)
    elif isinstance(owner, type | ModuleType):
        setattr(owner, name, value)
    else:  # a compiled `nn.Module` would forward an assignment to the original
        vars(owner)[name] = value


# The drop-in

WRAPPERS = Replacement(
    "under `-m lasgd.ddp` or `lasgd run`",
    "The program needs no edit.",
    {
        "torch.nn.parallel": "DistributedDataParallel",
        "torch.distributed.fsdp": "fully_shard",
        "deepspeed": "initialize",
        "deepspeed.zero.Init": "__init__",
    },
)
STORE_KEYS = Replacement(
    "under torchrun with `--max-restarts`",
    "torchrun keeps its store across restarts. Each start gets its own keys, or a rank would "
    "connect to a dead process.",
    {"torch.distributed.rendezvous": "_create_c10d_store"},
)
COLLECTIVES = Replacement(
    "from the first wrapper on",
    "The checks see the program's collectives.",
    {
        "ProcessGroup": "allreduce allreduce_coalesced reduce broadcast barrier gather scatter "
        "allgather allgather_coalesced all_gather_single _allgather_base reduce_scatter "
        "reduce_scatter_single _reduce_scatter_base alltoall all_to_all_single alltoall_base"
    },
)
NORMS = Replacement(
    "from the first wrapper on",
    "A gradient norm has the size that it would have under DDP.",
    {
        "torch.nn.utils": "get_total_norm clip_grads_with_norm_",
        "torch.nn.utils.clip_grad": "_clip_grads_with_norm_",
    },
)
NORM_READS = Replacement(
    "between a gradient norm and its step, in a few steps",
    "A program that reads a tensor there may skip the step by the norm, which must then be equal.",
    {"Tensor": "__bool__ __float__ item numpy tolist", "GradScaler": "step"},
)
JOINS = Replacement(
    "with uneven inputs",
    "Only the steps within `join()` are not averaged.",
    {"Join": "__enter__ __exit__"},
)
CHECKPOINT_PLANS = Replacement(
    "with a sharded model, or from the first averaging on",
    "A distributed checkpoint holds the optimizer state of one machine.",
    {
        "DefaultSavePlanner": "dedup_save_to_lowest_rank create_global_plan",
        "_ProcessBasedAsyncCheckpointExecutor": "execute_save",
    },
)
MODEL_READS = Replacement(
    "while the drop-in averages",
    "A program that evaluates or saves its model gets the mean.",
    {
        "nn.Module": "train state_dict named_parameters modules named_modules apply _apply "
        "__getstate__ __prepare_scriptable__",
        "each layer": "_compiled_call_impl",
        "BasePruningMethod": "apply",
        "ParametrizationList": "forward",
        "SpectralNorm and WeightNorm": "apply remove",
        "torch.nn.utils": "parameters_to_vector",
    },
)
MEMORY_RELEASE = Replacement(
    "while the drop-in averages",
    "After the last wrapper has been deleted, the averaging ends and frees its memory there. Only "
    "then is `__getattr__` replaced.",
    {"torch.cuda and the other devices": "empty_cache", "nn.Module": "__getattr__"},
)

# Adversarial training

REVERSED_GRADIENTS = Replacement(
    "from the first averaging on",
    "A reversed gradient shows adversarial training, which gets no outer momentum.",
    {"Tensor": "register_hook", "BackwardCFunction": "apply", "BackwardHook": "__init__"},
)
AUTOGRAD_GRAPHS = Replacement(
    "from the first averaging on, if an optimizer has little momentum",
    "The autograd graph shows whether the training may be adversarial.",
    {"torch.autograd": "_engine_run_backward"},
)

# Sharded models

LOCAL_SHARDS = Replacement(
    "with a sharded model",
    "Values from local shards are followed into the program's collectives.",
    {
        "torch.distributed.distributed_c10d": "_object_to_tensor",
        "torch._functorch.config": "check_custom_op_aliasing",
        "torch": "tensor as_tensor asarray scalar_tensor",
        "Tensor": "new_tensor lasgd_plain_value",
        "torch.serialization": "_save",
    },
)
DTENSOR_SHARDS = Replacement(
    "with FSDP2",
    "The local shard of a `DTensor` is followed too.",
    {"DTensor": "to_local from_local _local_tensor"},
)
FSDP_MODULES = Replacement(
    "with FSDP2",
    "lasgd all-reduces between the machines, and gathering a module may be an evaluation.",
    {
        "each FSDPModule": "set_all_reduce_hook set_gradient_divide_factor unshard",
        "its state": "_pre_forward",
    },
)
ZERO_ACCESS = Replacement(
    "with DeepSpeed",
    "A read gets the weights or the gradient of all machines, and a write reaches all of them.",
    {
        "GatheredParameters": "__init__ __enter__ __exit__",
        "deepspeed.comm": "broadcast",
        "deepspeed.utils": "safe_get_full_fp32_param safe_get_full_grad",
    },
)
ZERO_STEPS = Replacement(
    "with DeepSpeed",
    "ZeRO has no public hooks for its step, its reduced gradients or its checkpoints.",
    {
        "each ZeRO optimizer": "step has_overflow independent_gradient_partition_epilogue "
        "partition_grads copy_grads_in_partition reduce_ipg_grads",
        "each engine": "save_checkpoint load_checkpoint",
    },
)
ZERO_SHARDS = Replacement(
    "with ZeRO-3",
    "The local partition of a parameter is followed too.",
    {
        "Parameter": "ds_tensor",
        "each ZeRO optimizer": "get_local_fp32_grad_for_param get_local_fp32_param",
    },
)

# `lasgd run`

PROCESS_GROUPS = Replacement(
    "under `lasgd run`",
    "Process groups use the encrypted backend, to which PyTorch does not pass all calls.",
    {
        "torch.distributed": "init_process_group get_backend new_group split_group "
        "monitored_barrier _set_pg_timeout"
    },
)
EXCEPTIONS = Replacement(
    "under `lasgd run`",
    "The launcher learns why a rank has failed.",
    {"sys": "excepthook"},
)
SAVES = Replacement(
    "under `lasgd run`, if it may restart the program",
    "The launcher learns when a checkpoint is complete.",
    {"torch": "save", "subprocess.Popen": "__init__"},
)
FOLDER_ACCESS = Replacement(
    "under `lasgd run --sync`",
    "The launcher learns of renamed folders, and of files that only some machines have.",
    {
        "os": "rename replace",
        "os.path": "exists isfile",
        "pathlib.Path": "exists is_file",
        "torch": "load",
        "safetensors.torch": "load_file",
    },
)
