"""Substitutes local hyperparameters for the user's during each optimizer step."""

from __future__ import annotations

import statistics
from collections import deque
from collections.abc import Callable, Hashable, Iterable, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from lasgd.library.common.errors import ConfigurationError
from lasgd.library.core.flat_layout import memory_key
from lasgd.library.core.outer_momentum import (
    BoostStrength,
    Hyperparameters,
    boost_strength,
    is_adaptive,
    is_normalized,
    local_hyperparameters,
    max_outer_momentum,
    rare_row_hyperparameters,
    sparse_hyperparameters,
    sparse_lr_scale,
)
from lasgd.library.runtime.lifecycle.component import RuntimeComponent
from lasgd.library.runtime.optimizer.optimizer_hooks import wrap_closure

MAX_BYPASSED_STEPS = 50
"""How many consecutive steps may run without optimizer hooks. A GradScaler skips a few steps
legitimately."""

RECENT_GRADIENTS = 7
"""How often a parameter gets a gradient is estimated from this many intervals between its
gradients."""

MIN_TABLE_ROWS = 256
MAX_TOUCHED_SHARE = 0.25
"""A matrix is a table with rare rows if it has this many rows, and its first gradient touches at
most this share."""

TEMPORARY = "lasgd_temporary"
"""The key that marks a parameter group which exists only during a step."""


class HyperparameterOverride(RuntimeComponent):
    """Overrides learning rate, momentum and weight decay during each `optimizer.step()`, and restores them afterwards.

    Schedulers, logs and checkpoints therefore always see the user's values in `param_groups`.
    Parameters that need other values than their group form groups of their own during the step, if
    the optimizer is one of `torch.optim`. Other optimizers may keep state in their groups.
    """

    def __init__(
        self,
        optimizers: Sequence[Optimizer],
        ranks: int,
        outer_momentum: float,
        boost: BoostStrength = 0.0,
        limits_momentum: bool = False,
        local: Iterable[Tensor] = (),
        lr_scale: Callable[[], float | None] = lambda: None,
    ):
        """With `limits_momentum`, a group's outer momentum may be lower.

        `local` parameters keep the user's values. `lr_scale` returns the factor of this rank's
        learning rate if ranks are weighted by shard, and otherwise None.
        """
        self._ranks = ranks
        self._outer_momentum = outer_momentum
        self._limits_momentum = limits_momentum
        self._boost: BoostStrength = boost
        self._weighting_lr_scale = lr_scale
        self._bypassed_steps = 0
        self._originals: dict[Optimizer, list[dict[str, Any]]] = {}
        # with the number of parameters
        self._group_momenta: dict[tuple[Optimizer, int], tuple[float, int]] = {}
        self._momenta: dict[Hashable, float] = {}  # by the id and by the memory of each parameter
        # None: not overridden
        self._lr_scales: dict[int, float | None] = dict.fromkeys(map(id, local))
        # steps between gradients; the last one is still growing
        self._intervals: dict[int, deque[int]] = {}
        self._unamplified: set[int] = set()
        self._tables: set[int] = set()  # the parameters with rare rows
        self._has_stepped: set[Optimizer] = set()
        self._handles = []
        self.set_optimizers(optimizers)

    def set_optimizers(self, optimizers: Sequence[Optimizer]) -> None:
        """Moves the hooks to these optimizers, and keeps no reference to others."""
        self.close()
        self._group_momenta = {
            key: value for key, value in self._group_momenta.items() if key[0] in optimizers
        }
        self._has_stepped.intersection_update(optimizers)
        for optimizer in optimizers:
            for index in range(len(optimizer.param_groups)):
                self._group_momentum(optimizer, index)
            # A compiled step would otherwise trace the hooks, and recompile for every learning
            # rate.
            before: Any = torch.compiler.disable(self._before_step)
            after: Any = torch.compiler.disable(self._after_step)
            self._handles += [
                optimizer.register_step_pre_hook(before),
                optimizer.register_step_post_hook(after),
            ]
            self._handles.append(optimizer.register_state_dict_pre_hook(self._restore))

    def outer_momentum_of(self, parameter: Tensor) -> float:
        """Returns the outer momentum of a parameter's group, or 0 if it is in no optimizer.

        Thread-safe.
        """
        momentum = self._momenta.get(id(parameter))
        return self._momenta.get(memory_key(parameter), 0.0) if momentum is None else momentum

    def _local_values(
        self, optimizer: Optimizer, group: Hyperparameters, momentum: float
    ) -> dict[str, Any]:
        return local_hyperparameters(
            group, self._ranks, momentum, _decouples_decay(optimizer, group), self._boost
        )

    def describe(self, optimizer: Optimizer, index: int) -> str:
        """Returns the values with which a parameter group steps, with the learning rate as a factor of the user's."""
        group = optimizer.param_groups[index]
        momentum = self._group_momentum(optimizer, index)
        values = self._local_values(optimizer, {**group, "lr": 1.0}, momentum)
        changes = [f"lr x {values.pop('lr', 1):.3g}"]
        changes += [
            f"{name} {_format(group[name])} -> {_format(new)}"
            for name, new in values.items()
            if new != group[name]
        ]
        boost = boost_strength(self._boost, self._ranks, self._outer_momentum)
        changes += [f"outer momentum {momentum:.3g}"] + [f"boost {boost:g}"] * bool(boost)
        return f"{type(optimizer).__name__} with {', '.join(changes)}"

    def set_members(self, members: Sequence[int]) -> None:
        """Updates the world size by which hyperparameters are scaled, from the next step on."""
        self._ranks = len(members)

    def set_unamplified(self, parameters: Iterable[Tensor]) -> None:
        """Gives the parameters that no longer get outer momentum their full step size, from the next step on."""
        self._unamplified = set(map(id, parameters))
        for optimizer, index in self._group_momenta:
            group = optimizer.param_groups[index]
            if not is_from_torch(optimizer) and not self._unamplified.isdisjoint(
                map(id, group["params"])
            ):
                self._group_momenta[optimizer, index] = 0.0, -1  # its groups cannot be split

    def close(self) -> None:
        """Removes the optimizer hooks. It is safe to call this more than once."""
        for handle in self._handles:
            handle.remove()
        self._handles = []

    def count_manual_step(self) -> None:
        """Raises ConfigurationError if steps keep bypassing the hooks, so that local and outer momentum compound."""
        self._bypassed_steps += 1
        if self._bypassed_steps > MAX_BYPASSED_STEPS:
            raise ConfigurationError(
                f"step_boundary() was called {MAX_BYPASSED_STEPS} times without optimizer.step(), "
                "so the learning rate and momentum cannot be adapted. Pass adapt_steps=False to "
                "attach for CUDA graphs and manual updates"
            )

    def _group_momentum(self, optimizer: Optimizer, index: int) -> float:
        """Returns a group's outer momentum, which is chosen when the group is first seen and then stays fixed."""
        group = optimizer.param_groups[index]
        momentum, size = self._group_momenta.get((optimizer, index), (self._outer_momentum, None))
        if size is None and self._limits_momentum:
            momentum = min(momentum, max_outer_momentum(group, max(2, self._ranks)))
        if size != len(group["params"]):
            self._group_momenta[optimizer, index] = momentum, len(group["params"])
            self._momenta.update(
                {key: momentum for p in group["params"] for key in (id(p), memory_key(p))}
            )
        return momentum

    def _before_step(self, optimizer: Optimizer, args: Any, kwargs: Any) -> tuple[Any, Any]:
        """Overrides the values, except within a closure, in which Lightning runs the user's whole training step."""

        def with_originals(closure: Callable[[], Any]) -> Any:
            self._restore(optimizer)
            loss = closure()
            self._override(optimizer)
            return loss

        self._override(optimizer)
        return wrap_closure(args, kwargs, with_originals)

    def _override(self, optimizer: Optimizer) -> None:
        self._bypassed_steps = 0
        self._restore(optimizer)
        originals = self._originals[optimizer] = []
        for index, group in enumerate(tuple(optimizer.param_groups)):
            overrides = self._weighted_values(
                optimizer, group, self._group_momentum(optimizer, index)
            )
            has_exceptions = bool(self._lr_scales or self._unamplified or self._tables)
            if has_exceptions and overrides and is_from_torch(optimizer):
                overrides["params"] = self._split_group(optimizer, group, overrides)
            originals.append({name: group[name] for name in overrides})
            group.update(overrides)

    def _weighted_values(
        self, optimizer: Optimizer, group: Hyperparameters, momentum: float
    ) -> dict[str, Any]:
        values = self._local_values(optimizer, group, momentum)
        if (weight := self._weighting_lr_scale()) is not None:
            values["lr"] = values.get("lr", group["lr"]) * weight
        return values

    def _split_group(
        self, optimizer: Optimizer, group: dict[str, Any], overrides: Hyperparameters
    ) -> list[Tensor]:
        """Adds temporary groups for the parameters that need other values than `overrides`, and returns the rest."""
        by_kind: dict[tuple[float | None, bool, bool], list[Tensor]] = {}
        for parameter in group["params"]:
            key = id(parameter)
            kind = self._lr_scales.get(key, 1.0), key in self._unamplified, key in self._tables
            by_kind.setdefault(kind, []).append(parameter)
        ordinary = by_kind.pop((1.0, False, False), [])
        for (scale, is_unamplified, is_table), parameters in by_kind.items():
            values = self._weighted_values(optimizer, group, 0.0) if is_unamplified else overrides
            if is_table:
                values = rare_row_hyperparameters(values, self._ranks)
            if scale is None:
                values = {}
            elif scale != 1.0:
                values = sparse_hyperparameters(group, values, scale)
            optimizer.param_groups.append(
                {**group, **values, "params": parameters, TEMPORARY: True}
            )
        return ordinary

    def _after_step(self, optimizer: Optimizer, *_: Any) -> None:
        self._restore(optimizer)
        if not is_from_torch(optimizer):
            return
        if optimizer not in self._has_stepped:
            self._has_stepped.add(optimizer)
            for group in filter(is_adaptive, optimizer.param_groups):
                self._tables.update(
                    id(each) for each in group["params"] if _has_rare_rows(each.grad)
                )
        for group in filter(is_normalized, optimizer.param_groups):
            for parameter in group["params"]:
                if parameter.grad is None and parameter.requires_grad:
                    intervals = self._intervals.setdefault(
                        id(parameter), deque([1], RECENT_GRADIENTS)
                    )
                    intervals[-1] += 1
                    # the estimate for its next gradient, which may be the first
                    if len(intervals) == 1:
                        self._update_scale(id(parameter))
                elif parameter.grad is not None and id(parameter) in self._intervals:
                    self._update_scale(id(parameter))
                    self._intervals[id(parameter)].append(1)

    def _update_scale(self, key: int) -> None:
        """Adapts the learning rate of a parameter that does not always have a gradient."""
        intervals = self._intervals[key]
        # Equal intervals are a schedule that all ranks follow, so that they all have a gradient or
        # none has under DDP.
        median = (
            statistics.median_low(intervals)
            if len(set(intervals)) > 1 or len(intervals) == 1
            else 1
        )
        if self._lr_scales.get(key, 1.0) is not None:
            probability = 1 - 0.5 ** (1 / median) if median > 1 else 1.0
            self._lr_scales[key] = round(sparse_lr_scale(probability, self._ranks), 2)

    def _restore(self, optimizer: Optimizer) -> None:
        """Restores the user's groups if necessary.

        Also called before a step, as a failed step runs no post hook.
        """
        if (originals := self._originals.pop(optimizer, None)) is None:
            return
        optimizer.param_groups[:] = [
            group for group in optimizer.param_groups if TEMPORARY not in group
        ]
        for group, values in zip(optimizer.param_groups, originals, strict=False):
            group.update(values)


def is_from_torch(optimizer: Optimizer) -> bool:
    """Returns whether an optimizer's class is one of `torch.optim`, and not a subclass."""
    return type(optimizer).__module__.startswith("torch.optim")


def _has_rare_rows(gradient: Tensor | None) -> bool:
    """Returns whether a gradient is that of a large table, and is zero in most of its rows.

    Synchronizes.
    """
    if type(gradient) is not Tensor or gradient.dim() != 2 or len(gradient) < MIN_TABLE_ROWS:
        return False
    if gradient.is_sparse:
        touched = gradient.coalesce().indices()[0].unique().numel()
    else:
        touched = int(gradient.any(dim=1).sum())
    return 0 < touched <= MAX_TOUCHED_SHARE * len(gradient)


def _format(value: Any) -> str:
    return (
        f"({', '.join(map(_format, value))})" if isinstance(value, tuple | list) else f"{value:.4g}"
    )


def _decouples_decay(optimizer: Optimizer, group: Hyperparameters) -> bool:
    """Returns whether the optimizer uses decoupled weight decay, as AdamW and most newer optimizers do."""
    by_class = not isinstance(
        optimizer, torch.optim.Adam | torch.optim.NAdam | torch.optim.RAdam | torch.optim.Adamax
    )
    return group.get("decoupled_weight_decay", by_class)
