"""Validates and normalizes the arguments of `lasgd.attach`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from torch import nn
from torch.nn.parallel import DataParallel, DistributedDataParallel
from torch.optim import Optimizer

from lasgd.averaging.optimizer.inspection import check_optimizers, optimizer_parameters
from lasgd.averaging.tensors.flat_layout import check_not_lazy
from lasgd.elastic.loop.run_plan import AttachArguments
from lasgd.errors import ConfigurationError, unknown_name_error
from lasgd.system.timeouts import MAX_TIMEOUT_S, MIN_TIMEOUT_S
from lasgd.system.user_input import check_integers, check_range

WEIGHTINGS = ("samples", "shard")

SHARDING_CLASSES = {"FullyShardedDataParallel", "FSDPModule", "DeepSpeedEngine"}


def check_arguments(arguments: AttachArguments) -> None:
    """Validates the arguments without contacting other ranks. Raises ConfigurationError."""
    if (arguments.samples is None) == (arguments.seconds is None):
        raise ConfigurationError("give the budget as samples or as seconds: one of the two")
    if arguments.samples is not None:
        check_integers(1, samples=arguments.samples)
    check_integers(1, batch_size=arguments.batch_size)
    if arguments.seconds is not None:
        check_range(MIN_TIMEOUT_S, MAX_TIMEOUT_S, seconds=arguments.seconds)
    check_range(MIN_TIMEOUT_S, MAX_TIMEOUT_S, timeout_s=arguments.timeout_s)

    weighting = arguments.weighting
    if weighting is not None and weighting not in WEIGHTINGS:
        raise unknown_name_error("weighting", weighting, WEIGHTINGS)


def combine_models(argument: Any) -> Any:
    """Returns one module for a list or dict of modules, and any other argument unchanged."""

    def are_modules(values: Any) -> bool:
        return all(isinstance(value, nn.Module) for value in values)

    if isinstance(argument, dict) and are_modules(argument.values()):
        return nn.ModuleDict(argument)
    if isinstance(argument, list | tuple) and are_modules(argument):
        return nn.ModuleList(argument)
    return argument


def unwrap_optimizers(argument: Any) -> list[Optimizer]:
    """Returns a list of the optimizers without framework wrappers.

    Raises ConfigurationError if an optimizer is not supported.
    """
    if not isinstance(argument, list | tuple):
        argument = [argument]
    if not argument:
        raise ConfigurationError("expected a torch.optim.Optimizer or several of them, got none")
    optimizers = [_unwrap(optimizer) for optimizer in argument]
    check_optimizers(optimizers)
    return optimizers


def _unwrap(optimizer: Any) -> Any:
    """Returns the innermost optimizer.

    The wrappers of Accelerate and Lightning do not support step hooks.
    """
    if type(optimizer).__name__ == "Lookahead":  # several libraries define this class
        raise ConfigurationError(
            "Lookahead pulls the weights back towards older ones, which partly undoes every "
            "average. Give lasgd.attach the optimizer within it, and call that optimizer's step() "
            "in your loop"
        )
    base = getattr(optimizer, "base_optimizer", None)
    if isinstance(base, Optimizer):  # SAM and its variants step this optimizer once per batch
        return _unwrap(base)
    inner = getattr(optimizer, "optimizer", None)
    # Wrappers forward attribute lookups, so only `__dict__` shows whether an object has its own
    # hooks.
    has_hooks = "_optimizer_step_post_hooks" in getattr(optimizer, "__dict__", {})
    if isinstance(inner, Optimizer) and not has_hooks:
        return _unwrap(inner)
    return optimizer


def check_model(model: nn.Module, optimizers: Sequence[Optimizer]) -> None:
    """Raises ConfigurationError if the model is wrapped, lazy, or lacks a trained parameter."""
    if not isinstance(model, nn.Module):
        raise ConfigurationError(
            "model should be a torch.nn.Module or a list or dict of them, got "
            f"{type(model).__name__}"
        )
    for name, module in model.named_modules():
        _check_not_wrapped(name, module)
    check_not_lazy(model)
    model_ids = {id(parameter) for parameter in model.parameters()}
    for index, optimizer in enumerate(optimizers):
        parameters = optimizer_parameters([optimizer])
        foreign = [parameter for parameter in parameters if id(parameter) not in model_ids]
        if foreign:
            raise ConfigurationError(
                f"optimizer {index} updates {len(foreign)} parameters that are not in the model, "
                f"the first of shape {tuple(foreign[0].shape)}: they would not be averaged. Attach "
                "all modules that hold them, for example [model, loss]"
            )


def _check_not_wrapped(name: str, module: nn.Module) -> None:
    kind = type(module).__name__
    path = f"model.{name}" if name else "model"
    if isinstance(module, DistributedDataParallel | DataParallel):
        raise ConfigurationError(
            f"{path} is wrapped by {kind}, which lasgd replaces. Use {path}.module instead of "
            f"{path}, in lasgd.attach and in your loop. On multi-GPU nodes, wrap it over the ranks "
            "of a node (docs/how-to/multi-gpu.md)"
        )
    # They are known by name, because importing them takes long.
    if {base.__name__ for base in type(module).__mro__} & SHARDING_CLASSES:
        raise ConfigurationError(
            f"{path} is sharded by {kind}, so that no rank holds all of it, as `attach` requires. "
            "Remove `attach`, and use lasgd.fully_shard, or start an FSDP2 or DeepSpeed program "
            "with `-m lasgd.ddp` (docs/how-to/sharded.md)"
        )
