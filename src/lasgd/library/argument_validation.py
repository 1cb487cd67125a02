"""Validates the arguments of `lasgd.attach`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from torch import nn
from torch.nn.parallel import DataParallel, DistributedDataParallel
from torch.optim import Optimizer

from lasgd.library.algorithms.registry import Algorithm
from lasgd.library.common.errors import ConfigurationError, unknown_name_error
from lasgd.library.communication.rendezvous.group import RankGroup
from lasgd.library.communication.rendezvous.membership_policy import MembershipPolicy
from lasgd.library.config.averaging_config import (
    MAX_TIMEOUT_S,
    AveragingConfig,
    check_integers,
    check_range,
)
from lasgd.library.core.flat_layout import check_not_lazy
from lasgd.library.runtime.optimizer.optimizer_hooks import check_optimizers


def check_arguments(
    samples: int | None, seconds: float | None, batch_size: int, timeout_s: float, config: Any
) -> None:
    """Raises ConfigurationError for an argument of `attach` with a wrong type or range."""
    if (samples is None) == (seconds is None):
        raise ConfigurationError("give the budget as samples or as seconds: one of the two")
    check_integers(1, samples=1 if samples is None else samples, batch_size=batch_size)
    check_range(1e-3, MAX_TIMEOUT_S, seconds=1 if seconds is None else seconds, timeout_s=timeout_s)
    if not isinstance(config, AveragingConfig):
        raise ConfigurationError(
            f"config should be a lasgd.AveragingConfig, got {type(config).__name__}"
        )


def check_algorithm(
    algorithm: Algorithm, config: AveragingConfig, group: object, node: Any
) -> None:
    """Raises ConfigurationError for an unsupported combination of algorithm, DDP, elasticity and multi-GPU nodes."""
    name = algorithm.name
    policy = group.policy if isinstance(group, RankGroup) else config.policy
    if config.ddp and not algorithm.averages_gradients:
        raise ConfigurationError(
            f"ddp=True is for algorithms that average gradients, and {name} averages replicas"
        )
    if not algorithm.supports_elastic:
        policy.require(
            MembershipPolicy.ABORT, f"{name} does not support elastic runs; remove the lighthouse"
        )
    if node is not None:
        if not algorithm.supports_fragments:
            raise ConfigurationError(
                f"{name} averages whole replicas; only lasgd averages nodes of several ranks"
            )
        if group is not None and (node.local_rank or not config.lighthouse):
            raise ConfigurationError(
                "nodes of several ranks create their own groups; remove the argument `group`"
            )


def combine_models(argument: Any) -> Any:
    """Returns a ModuleList or ModuleDict for a list or dict of modules, and any other argument unchanged."""
    if isinstance(argument, dict) and all(
        isinstance(module, nn.Module) for module in argument.values()
    ):
        return nn.ModuleDict(argument)
    is_list = isinstance(argument, list | tuple) and all(
        isinstance(module, nn.Module) for module in argument
    )
    return nn.ModuleList(argument) if is_list else argument


def check_weighting(
    weighting: str, algorithm: Algorithm, adapt_steps: bool, optimizers: Sequence[Optimizer]
) -> bool:
    """Returns whether ranks can be weighted by shard.

    Raises ConfigurationError if they must be, but cannot.
    """
    if weighting not in (known := ("auto", "samples", "shard")):
        raise unknown_name_error("weighting", weighting, known)
    has_lr = all(
        group.get("lr") is not None for optimizer in optimizers for group in optimizer.param_groups
    )
    can_weight = adapt_steps and algorithm.supports_outer_momentum and has_lr
    if weighting == "shard" and not can_weight and not algorithm.is_synchronous:
        raise ConfigurationError(
            'weighting="shard" scales the learning rate of each rank, so it needs algorithm="lasgd", adapt_steps=True '
            "and optimizers with a numeric learning rate"
        )
    return can_weight


def unwrap_optimizers(argument: Any) -> list[Optimizer]:
    """Returns a list of the optimizers without framework wrappers.

    Raises ConfigurationError for unsupported ones.
    """
    argument = list(argument) if isinstance(argument, list | tuple) else [argument]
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
    has_hooks = "_optimizer_step_post_hooks" in getattr(optimizer, "__dict__", {})
    return _unwrap(inner) if isinstance(inner, Optimizer) and not has_hooks else optimizer


def check_model(model: nn.Module, optimizers: Sequence[Optimizer]) -> None:
    """Raises ConfigurationError if the model is wrapped or lazy, or if an optimizer has parameters outside of it."""
    if not isinstance(model, nn.Module):
        raise ConfigurationError(
            "model should be a torch.nn.Module or a list or dict of them, got "
            f"{type(model).__name__}"
        )
    for name, module in model.named_modules():
        _check_not_wrapped(name, module)
    check_not_lazy(model)
    model_ids = {id(p) for p in model.parameters()}
    for index, optimizer in enumerate(optimizers):
        foreign = [p for g in optimizer.param_groups for p in g["params"] if id(p) not in model_ids]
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
