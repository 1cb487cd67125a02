"""Validates and normalizes the arguments of `lasgd.attach`."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

from torch import nn
from torch.nn.parallel import DataParallel, DistributedDataParallel
from torch.optim import Optimizer

from lasgd.library.algorithms import registry
from lasgd.library.algorithms.registry import Algorithm
from lasgd.library.common.errors import ConfigurationError, unknown_name_error
from lasgd.library.communication.rendezvous.group import RankGroup
from lasgd.library.communication.transport.base import Transport
from lasgd.library.config.averaging_config import MAX_TIMEOUT_S, MIN_TIMEOUT_S, AveragingConfig
from lasgd.library.config.checks import check_integers, check_range
from lasgd.library.core.flat_layout import check_not_lazy
from lasgd.library.run_files import RunFiles, create_run_files
from lasgd.library.runtime.membership.initial_sync import check_writable
from lasgd.library.runtime.nodes.role import Role
from lasgd.library.runtime.optimizer.optimizer_hooks import check_optimizers, optimizer_parameters

WEIGHTINGS = ("samples", "shard")


@dataclass(frozen=True, kw_only=True)
class AttachArguments:
    """The valid arguments of `attach`, each in a single form."""

    model: nn.Module
    optimizers: list[Optimizer]
    samples: int | None
    seconds: float | None
    batch_size: int
    algorithm: Algorithm
    adapt_steps: bool
    weighting: str | None
    can_weight: bool
    """Whether learning rates can be scaled to weight the ranks by shard."""
    timeout_s: float
    files: RunFiles
    config: AveragingConfig
    group: RankGroup | Transport | None


def parse_arguments(
    model: Any,
    optimizer: Any,
    *,
    samples: int | None,
    seconds: float | None,
    batch_size: int,
    algorithm: str,
    adapt_steps: bool,
    weighting: str | None,
    timeout_s: float,
    run: Any,
    trackers: Any,
    config: AveragingConfig | None,
    group: RankGroup | Transport | None,
) -> AttachArguments:
    """Checks what needs no other rank, and applies defaults. Raises ConfigurationError."""
    optimizers = unwrap_optimizers(optimizer)
    _check_numbers(samples, seconds, batch_size, timeout_s)
    if config is None:
        config = AveragingConfig()
    if not isinstance(config, AveragingConfig):
        raise ConfigurationError(
            f"config should be a lasgd.AveragingConfig, got {type(config).__name__}"
        )
    resolved = registry.find(algorithm, config.algorithm_settings)
    config = replace(config, wire=resolved.wire(config.wire))
    _check_algorithm(resolved, config, group)
    can_weight = _check_weighting(weighting, resolved, adapt_steps, optimizers)
    files = create_run_files(run, trackers)
    return AttachArguments(
        model=_combine_models(model),
        optimizers=optimizers,
        samples=samples,
        seconds=seconds,
        batch_size=batch_size,
        algorithm=resolved,
        adapt_steps=adapt_steps,
        weighting=weighting,
        can_weight=can_weight,
        timeout_s=timeout_s,
        files=files,
        config=config,
        group=group,
    )


def check_for_role(arguments: AttachArguments, role: Role) -> None:
    """Raises ConfigurationError if the options or the unwrapped model do not suit this role."""
    role.check(arguments.algorithm, arguments.config, has_group=arguments.group is not None)
    check_model(role.module, arguments.optimizers)
    check_writable(role.module)


def _check_numbers(
    samples: int | None, seconds: float | None, batch_size: int, timeout_s: float
) -> None:
    if (samples is None) == (seconds is None):
        raise ConfigurationError("give the budget as samples or as seconds: one of the two")
    if samples is not None:
        check_integers(1, samples=samples)
    check_integers(1, batch_size=batch_size)
    if seconds is not None:
        check_range(MIN_TIMEOUT_S, MAX_TIMEOUT_S, seconds=seconds)
    check_range(MIN_TIMEOUT_S, MAX_TIMEOUT_S, timeout_s=timeout_s)


def _check_algorithm(algorithm: Algorithm, config: AveragingConfig, group: object) -> None:
    """Raises ConfigurationError if the algorithm does not support DDP or an elastic run."""
    name = algorithm.name
    if config.ddp and not algorithm.averages_gradients:
        raise ConfigurationError(
            f"ddp=True is for algorithms that average gradients, and {name} averages replicas"
        )
    is_elastic = group.is_elastic if isinstance(group, RankGroup) else bool(config.lighthouse)
    if is_elastic and not algorithm.supports_elastic:
        raise ConfigurationError(f"{name} does not support elastic runs; remove the lighthouse")


def _combine_models(argument: Any) -> Any:
    """Returns one module for a list or dict of modules, and any other argument unchanged."""

    def are_modules(values: Any) -> bool:
        return all(isinstance(value, nn.Module) for value in values)

    if isinstance(argument, dict) and are_modules(argument.values()):
        return nn.ModuleDict(argument)
    if isinstance(argument, list | tuple) and are_modules(argument):
        return nn.ModuleList(argument)
    return argument


def _check_weighting(
    weighting: str | None, algorithm: Algorithm, adapt_steps: bool, optimizers: Sequence[Optimizer]
) -> bool:
    """Returns whether ranks can be weighted by shard.

    Raises ConfigurationError if they must be, but cannot.
    """
    if weighting is not None and weighting not in WEIGHTINGS:
        raise unknown_name_error("weighting", weighting, WEIGHTINGS)
    has_lr = all(map(_has_learning_rates, optimizers))
    can_weight = adapt_steps and algorithm.supports_outer_momentum and has_lr
    # Synchronous ranks take equally many steps, so their shards count equally without scaling.
    if weighting == "shard" and not can_weight and not algorithm.is_synchronous:
        raise ConfigurationError(
            'weighting="shard" scales the learning rate of each rank, so it needs '
            'algorithm="lasgd", adapt_steps=True and optimizers with a numeric learning rate'
        )
    return can_weight


def _has_learning_rates(optimizer: Optimizer) -> bool:
    return all(group.get("lr") is not None for group in optimizer.param_groups)


def unwrap_optimizers(argument: Any) -> list[Optimizer]:
    """Returns a list of the optimizers without framework wrappers.

    Raises ConfigurationError for unsupported ones.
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
            "average. Give lasgd.attach the optimizer within it, and call that one's step() in "
            "your loop"
        )
    base = getattr(optimizer, "base_optimizer", None)
    if isinstance(base, Optimizer):  # SAM and its variants step this optimizer once per batch
        return _unwrap(base)
    inner = getattr(optimizer, "optimizer", None)
    # Wrappers forward attribute lookups, so only `__dict__` shows whether this has its own hooks.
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
    if kind == "FullyShardedDataParallel":  # by name, because importing it takes long
        raise ConfigurationError(
            f"{path} is wrapped by {kind}, so that no rank holds all of it. lasgd needs the whole "
            "model on every rank: leave the wrapper out"
        )
