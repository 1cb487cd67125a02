"""Replaces the user's hyperparameters with local values during each optimizer step.

core/update_rule/outer_momentum.py computes the values. See
docs/design/0016-hyperparameter-overrides.md.
"""

from __future__ import annotations

import statistics
from collections import deque
from collections.abc import Callable, Hashable, Iterable, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from lasgd.common.errors import ConfigurationError
from lasgd.core.status.weighting import LocalScaling
from lasgd.core.tensors.flat_layout import memory_key
from lasgd.core.update_rule.outer_momentum import (
    MIN_RANKS_FOR_BOOST,
    BoostStrength,
    Hyperparameters,
    Rule,
    boost_strength,
    extra_sparse_gain,
    groups_with_rules,
    has_low_precision,
    local_hyperparameters,
    many_ranks_lr_scale,
    max_outer_momentum,
    rare_row_hyperparameters,
    rule_of,
    sparse_hyperparameters,
    sparse_lr_scale,
    with_precisions,
)
from lasgd.runtime.lifecycle.component import RuntimeComponent
from lasgd.runtime.optimizer.step_hooks import register_step_hooks, wrap_closure

MAX_BYPASSED_STEPS = 50
"""How many consecutive steps may run without optimizer hooks. A GradScaler skips a few steps
legitimately."""

RECENT_GRADIENTS = 7
"""The number of recent intervals between a parameter's gradients from which the probability of a
gradient is estimated."""

MIN_TABLE_ROWS = 256
MAX_TOUCHED_SHARE = 0.25
"""A matrix counts as a table with rarely updated rows, such as an embedding, if it has at least
MIN_TABLE_ROWS rows and its first gradient touches at most the fraction MAX_TOUCHED_SHARE of
them."""

TEMPORARY = "lasgd_temporary"
"""The key that marks a parameter group which exists only during a step."""

_ORDINARY = (1.0, False)
"""The kind of a parameter that steps with its group's values. A kind consists of the factor of the
learning rate, and whether the parameter is a table with rare rows."""


class HyperparameterOverride(RuntimeComponent):
    """Overrides learning rate, momentum and weight decay for the duration of `optimizer.step()`.

    Schedulers, logs and checkpoints therefore always see the user's values in `param_groups`. An
    optimizer without a rule (core/update_rule/outer_momentum.py) also steps with the user's values.

    Some parameters need other values than their group: those that are not averaged, that do not
    always have a gradient, or whose rows rarely do. They form groups of their own during the step,
    but only if the optimizer is one of `torch.optim`. Other optimizers may keep state in their
    groups.
    """

    def __init__(
        self,
        optimizers: Sequence[Optimizer],
        scaling: Callable[[], LocalScaling],
        outer_momentum: float,
        boost: BoostStrength = 0.0,
        limits_momentum: bool = False,
        local: Iterable[Tensor] = (),
        low_precision: Sequence[bool] = (),
    ):
        """Registers the optimizer hooks. `scaling` is called before every step.

        With `limits_momentum`, a group's outer momentum may be lower than `outer_momentum`. `local`
        parameters keep the user's values. `low_precision` says for each group of the `optimizers`
        whether the run treats it as having 16 bits.
        """
        self._scaling = scaling
        self._outer_momentum = outer_momentum
        self._limits_momentum = limits_momentum
        self._boost: BoostStrength = boost
        self._bypassed_steps = 0
        # The user's values in each group, while they are overridden.
        self._originals: dict[Optimizer, list[dict[str, Any]]] = {}

        # The outer momentum of each group, and the number of its parameters that are in `_momenta`.
        self._group_momenta: dict[tuple[Optimizer, int], tuple[float, int]] = {}
        # The outer momentum of each parameter, under both its id and its memory key.
        self._momenta: dict[Hashable, float] = {}

        # The exceptional parameters, by id. A scale of None keeps the user's values.
        self._lr_scales: dict[int, float | None] = dict.fromkeys(map(id, local))
        self._tables: set[int] = set()
        # The recent numbers of steps between a parameter's gradients. The last is still growing.
        self._intervals: dict[int, deque[int]] = {}

        self._has_low_precision = False
        self._uses_only_adam = all(rule_of(each) is Rule.ADAM for each in optimizers)
        self._has_stepped: set[Optimizer] = set()
        self._handles: list[RemovableHandle] = []
        self._choose_initial_momenta(optimizers, low_precision)
        self._register_hooks(optimizers)

    @property
    def _ranks(self) -> float:
        return self._scaling().ranks

    def _choose_initial_momenta(
        self, optimizers: Sequence[Optimizer], low_precision: Sequence[bool]
    ) -> None:
        keys = [(each, index) for each in optimizers for index in range(len(each.param_groups))]
        marked = with_precisions(groups_with_rules(optimizers), low_precision)
        self._has_low_precision = any(has_low_precision(group) for group, _ in marked)
        for key, (group, rule) in zip(keys, marked, strict=True):
            # The impossible count makes `_group_momentum` fill `_momenta`.
            self._group_momenta[key] = self._choose_momentum(group, rule), -1

    def _choose_momentum(self, group: Hyperparameters, rule: Rule) -> float:
        if rule is Rule.UNCHANGED:
            return 0.0
        if not self._limits_momentum:
            return self._outer_momentum
        # The choice is final, and an elastic run that starts with one rank may get more.
        return min(self._outer_momentum, max_outer_momentum(group, rule, max(2, self._ranks)))

    def _register_hooks(self, optimizers: Sequence[Optimizer]) -> None:
        for optimizer in optimizers:
            # The communicator may ask for the outer momenta before the first step.
            for index in range(len(optimizer.param_groups)):
                self._group_momentum(optimizer, index)
            self._handles += register_step_hooks(optimizer, self._before_step, self._after_step)
            # A step that has raised leaves the local values behind, which must not be saved.
            self._handles.append(optimizer.register_state_dict_pre_hook(self._restore))

    def outer_momentum_of(self, parameter: Tensor) -> float:
        """Returns the outer momentum of a parameter's group, or 0 if it has none. Thread-safe."""
        momentum = self._momenta.get(id(parameter))
        if momentum is None:
            return self._momenta.get(memory_key(parameter), 0.0)
        return momentum

    def extra_gain(self) -> float:
        """Returns the factor by which local steps are shorter in sparse rounds. Thread-safe.

        Sparse rounds must multiply their gain by this factor. It applies only to the parameters
        with outer momentum.
        """
        scaling = self._scaling()
        if not self._shortens_steps(scaling):
            return 1.0
        return extra_sparse_gain(scaling.ranks, self._outer_momentum)

    def _shortens_steps(self, scaling: LocalScaling) -> bool:
        # Shorter steps would round to nothing in 16 bits.
        return scaling.is_sparse and self._uses_only_adam and not self._has_low_precision

    def describe(self, optimizer: Optimizer, index: int) -> str:
        """Describes a group's local values, with the learning rate as a factor of the user's."""
        if rule_of(optimizer) is Rule.UNCHANGED:
            return (
                f"{type(optimizer).__name__} with your hyperparameters and no outer momentum, "
                "because lasgd has no measured rule for this class"
            )
        group = optimizer.param_groups[index]
        momentum = self._group_momentum(optimizer, index)
        values = self._local_values(optimizer, {**group, "lr": 1.0}, momentum)
        changes = [f"lr x {values.pop('lr', 1):.3g}"]
        for name, value in values.items():
            if value != group[name]:
                changes.append(f"{name} {_format(group[name])} -> {_format(value)}")
        changes.append(f"outer momentum {momentum:.3g}")
        boost = boost_strength(self._boost, self._ranks, self._outer_momentum)
        if boost:
            changes.append(f"boost {boost:g}")
        return f"{type(optimizer).__name__} with {', '.join(changes)}"

    def close(self) -> None:
        """Removes the optimizer hooks. It is safe to call this more than once."""
        for handle in self._handles:
            handle.remove()
        self._handles = []

    def count_manual_step(self) -> None:
        """Counts a step that ran no hooks. Raises ConfigurationError after too many in a row.

        Such steps use the user's full momentum, which would compound with the outer momentum.
        """
        self._bypassed_steps += 1
        if self._bypassed_steps > MAX_BYPASSED_STEPS:
            raise ConfigurationError(
                f"step_boundary() was called {MAX_BYPASSED_STEPS} times without optimizer.step(), "
                "so the learning rate and momentum cannot be adapted. Pass adapt_steps=False to "
                "attach for CUDA graphs and manual updates"
            )

    def _group_momentum(self, optimizer: Optimizer, index: int) -> float:
        """Returns a group's outer momentum, which is chosen when the group is first seen."""
        group = optimizer.param_groups[index]
        chosen = self._group_momenta.get((optimizer, index))
        momentum, size = chosen or (self._choose_momentum(group, rule_of(optimizer)), -1)
        if size != len(group["params"]):  # the script may add parameters to a group
            self._group_momenta[optimizer, index] = momentum, len(group["params"])
            for parameter in group["params"]:
                self._momenta[id(parameter)] = momentum
                self._momenta[memory_key(parameter)] = momentum
        return momentum

    # Before a step

    def _before_step(self, optimizer: Optimizer, args: Any, kwargs: Any) -> tuple[Any, Any]:
        def with_originals(closure: Callable[[], Any]) -> Any:
            # Lightning runs the user's whole training step in the closure.
            self._restore(optimizer)
            loss = closure()
            if self._handles:  # if the closure has called `close`, no hook would restore the values
                self._override(optimizer)
            return loss

        self._override(optimizer)
        return wrap_closure(args, kwargs, with_originals)

    def _override(self, optimizer: Optimizer) -> None:
        self._bypassed_steps = 0
        self._restore(optimizer)  # a step that has raised has run no post hook
        originals = self._originals[optimizer] = []
        has_exceptions = bool(self._lr_scales or self._tables)
        # The tuple is a copy, because `_split_group` appends groups.
        for index, group in enumerate(tuple(optimizer.param_groups)):
            momentum = self._group_momentum(optimizer, index)
            overrides = self._weighted_values(optimizer, group, momentum)
            if has_exceptions and overrides and is_from_torch(optimizer):
                overrides["params"] = self._split_group(optimizer, group, overrides)
            originals.append({name: group[name] for name in overrides})
            group.update(overrides)

    def _local_values(
        self, optimizer: Optimizer, group: Hyperparameters, momentum: float
    ) -> dict[str, Any]:
        decouples_decay = _decouples_decay(optimizer, group)
        rule = rule_of(optimizer)
        scaling = self._scaling()
        # Sparse rounds have no boost. Many ranks would drift apart with their momentum back.
        lacks_boost = scaling.is_sparse and scaling.ranks < MIN_RANKS_FOR_BOOST
        boost = 0.0 if lacks_boost or scaling.is_boost_delayed else self._boost
        return local_hyperparameters(group, rule, scaling.ranks, momentum, decouples_decay, boost)

    def _weighted_values(
        self, optimizer: Optimizer, group: Hyperparameters, momentum: float
    ) -> dict[str, Any]:
        """Returns the local values, with this rank's factor of the learning rate."""
        scaling = self._scaling()
        if rule_of(optimizer) is Rule.UNCHANGED and not scaling.is_by_shard:
            return {}
        if not scaling.is_amplified:
            momentum = 0.0
        values = self._local_values(optimizer, group, momentum)
        lr_scale = scaling.lr_scale
        if momentum and self._shortens_steps(scaling):
            lr_scale /= self.extra_gain()
            lr_scale *= many_ranks_lr_scale(scaling.ranks)
        if lr_scale != 1.0:
            values["lr"] = values.get("lr", group["lr"]) * lr_scale
        return values

    def _split_group(
        self, optimizer: Optimizer, group: dict[str, Any], overrides: Hyperparameters
    ) -> list[Tensor]:
        """Adds temporary groups for the exceptional parameters, and returns the ordinary ones."""
        by_kind: dict[tuple[float | None, bool], list[Tensor]] = {}
        for parameter in group["params"]:
            key = id(parameter)
            kind = self._lr_scales.get(key, 1.0), key in self._tables
            by_kind.setdefault(kind, []).append(parameter)
        ordinary = by_kind.pop(_ORDINARY, [])

        for (lr_scale, is_table), parameters in by_kind.items():
            values = overrides
            if is_table:
                values = rare_row_hyperparameters(values, self._ranks)
            if lr_scale is None:  # these parameters are not averaged
                values = {}
            elif lr_scale != 1.0:
                values = sparse_hyperparameters(group, values, lr_scale)
            temporary_group = {**group, **values, "params": parameters, TEMPORARY: True}
            optimizer.param_groups.append(temporary_group)
        return ordinary

    # After a step

    def _after_step(self, optimizer: Optimizer, *_: Any) -> None:
        self._restore(optimizer)
        if not is_from_torch(optimizer):  # its groups are never split
            return
        rule = rule_of(optimizer)
        # Looking for tables synchronizes the GPU, so it is done only once.
        if rule.is_adaptive and optimizer not in self._has_stepped:
            self._has_stepped.add(optimizer)
            self._find_tables(optimizer)
        if rule.is_normalized:
            for group in optimizer.param_groups:
                self._count_gradient_intervals(group["params"])

    def _restore(self, optimizer: Optimizer) -> None:
        """Restores the user's groups and values, if they are overridden."""
        originals = self._originals.pop(optimizer, None)
        if originals is None:
            return
        groups = optimizer.param_groups
        # The list is changed in place, because the script may hold a reference to it.
        groups[:] = [group for group in groups if TEMPORARY not in group]
        for group, values in zip(groups, originals, strict=False):
            group.update(values)

    def _find_tables(self, optimizer: Optimizer) -> None:
        for group in optimizer.param_groups:
            for parameter in group["params"]:
                if _has_rare_rows(parameter.grad):
                    self._tables.add(id(parameter))

    def _count_gradient_intervals(self, parameters: Iterable[Tensor]) -> None:
        """Tracks the parameters that have lacked a gradient in this step or an earlier one."""
        for parameter in parameters:
            key = id(parameter)
            if parameter.grad is not None:
                if key in self._intervals:
                    self._update_scale(key)
                    self._intervals[key].append(1)
            elif parameter.requires_grad:
                intervals = self._intervals.setdefault(key, deque([1], RECENT_GRADIENTS))
                intervals[-1] += 1
                # No interval is complete yet, but the next gradient needs an estimate too.
                if len(intervals) == 1:
                    self._update_scale(key)

    def _update_scale(self, key: int) -> None:
        """Adapts the learning rate of a parameter that does not always have a gradient."""
        if self._lr_scales.get(key, 1.0) is None:  # it is not averaged
            return
        probability = _gradient_probability(self._intervals[key])
        # Each distinct scale needs a group of its own, and rounding keeps them few.
        self._lr_scales[key] = round(sparse_lr_scale(probability, self._ranks), 2)


def _gradient_probability(intervals: Sequence[int]) -> float:
    """Estimates the probability of a gradient in a step from the intervals between gradients."""
    # Equal intervals are a schedule that all ranks follow. Under DDP, either all ranks would have a
    # gradient or none, as for an ordinary parameter.
    if len(intervals) > 1 and len(set(intervals)) == 1:
        return 1.0
    median = statistics.median_low(intervals)
    if median == 1:
        return 1.0
    # The intervals are geometrically distributed, so (1 - probability) ** median = 1/2.
    return 1 - 0.5 ** (1 / median)


def is_from_torch(optimizer: Optimizer) -> bool:
    """Returns whether an optimizer's class is one of `torch.optim`, and not a subclass."""
    return type(optimizer).__module__.startswith("torch.optim")


def _has_rare_rows(gradient: Tensor | None) -> bool:
    """Returns whether a gradient belongs to a large table, and is zero in most of its rows.

    Synchronizes the GPU.
    """
    if type(gradient) is not Tensor or gradient.dim() != 2 or len(gradient) < MIN_TABLE_ROWS:
        return False
    if gradient.is_sparse:
        touched = gradient.coalesce().indices()[0].unique().numel()
    else:
        touched = int(gradient.any(dim=1).sum())
    return 0 < touched <= MAX_TOUCHED_SHARE * len(gradient)


def _format(value: Any) -> str:
    if isinstance(value, tuple | list):
        return f"({', '.join(map(_format, value))})"
    return f"{value:.4g}"


def _decouples_decay(optimizer: Optimizer, group: Hyperparameters) -> bool:
    """Returns whether weight decay is decoupled, as in AdamW and most newer optimizers."""
    if "decoupled_weight_decay" in group:
        return group["decoupled_weight_decay"]
    return not isinstance(optimizer, torch.optim.Adam)
