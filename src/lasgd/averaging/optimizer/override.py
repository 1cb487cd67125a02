"""Replaces the user's hyperparameters with local values during each optimizer step.

averaging/update_rule/hyperparameters.py computes the values. See
docs/explanation/algorithms.md#why-this-rule.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from lasgd.averaging.optimizer.gradient_monitors import ClippingMonitor, GradientCounter
from lasgd.averaging.optimizer.inspection import (
    has_known_step,
    has_torch_step,
    optimizer_parameters,
)
from lasgd.averaging.optimizer.objectives import ObjectiveMonitor, has_little_momentum
from lasgd.averaging.optimizer.schedule_free import ScheduleFreeCorrection
from lasgd.averaging.optimizer.step_hooks import Order, StepStage, add_stage, remove_stage
from lasgd.averaging.optimizer.substitution import Substitution
from lasgd.averaging.tensors.flat_layout import memory_key
from lasgd.averaging.update_rule import families
from lasgd.averaging.update_rule.hyperparameters import (
    Conditions,
    Hyperparameters,
    derive_update,
    max_outer_momentum,
)
from lasgd.errors import ConfigurationError
from lasgd.system.torch_distributed import local_tensor

MAX_BYPASSED_STEPS = 50
"""How many consecutive steps may run without optimizer hooks. A GradScaler skips a few steps
legitimately."""


_GroupKey = tuple[Optimizer, int]


class HyperparameterOverride(StepStage):
    """Overrides learning rate, momentum and weight decay for the duration of `optimizer.step()`.

    Schedulers, logs and checkpoints therefore always see the user's values in `param_groups`.

    Some parameters need other values than their group: those that are not averaged, that the script
    keeps writing to, or that do not always have a gradient. They form groups of their own during
    the step, but only if `step` is that of `torch.optim`. Any other may keep state in its groups,
    so a written parameter there takes the outer momentum from its whole group.
    """

    def __init__(
        self,
        optimizers: Sequence[Optimizer],
        conditions: Callable[[], Conditions],
        outer_momentum: float | None = None,
        *,
        on_clipping: Callable[[float], None] = lambda factor: None,
        parameters: Mapping[str, Tensor] | None = None,
        local: Iterable[str] = (),
        low_precision: Sequence[bool] = (),
    ):
        """Registers the optimizer hooks. Raises ConfigurationError for an invalid family.

        Args:
            optimizers: The optimizers of one rank.
            conditions: Returns the rank's conditions before every step.
            outer_momentum: The outer momentum, if the user has chosen it.
            on_clipping: Receives the measured factor of clipping, for later `conditions`.
            parameters: The model's parameters by name.
            local: The names of the parameters that are not averaged, and keep the user's values.
            low_precision: For each group, whether it has 16 bits on any rank.
        """
        self._families = {optimizer: families.family_of(optimizer) for optimizer in optimizers}
        self._read_conditions = conditions
        self._outer_momentum = outer_momentum
        self._on_clipping = on_clipping
        # The model has the local shards of an optimizer's DTensors.
        ids = {memory_key(each): id(each) for each in optimizer_parameters(optimizers)}
        self._ids = {
            name: ids.get(memory_key(each), id(each)) for name, each in (parameters or {}).items()
        }
        self._local = {self._ids[name] for name in local if name in self._ids}
        self.lr_scale = 1.0
        """The factor by which weighting has scaled the learning rates of the latest step."""
        self._bypassed_steps = 0
        self._gradients = GradientCounter()
        self.objectives = ObjectiveMonitor(optimizers)
        self._schedule_free = {
            optimizer: ScheduleFreeCorrection(optimizer)
            for optimizer, family in self._families.items()
            if family is families.SCHEDULE_FREE
        }
        # The parameters of each group at its latest step, since the script may regroup them.
        self._moment_factors: dict[Optimizer, list[tuple[Sequence[Tensor], float]]] = {}
        self._are_moments_fitted = False
        # Clipping does not change the steps of an optimizer that normalizes them.
        self._clipped = next(filter(self._is_proportional, optimizers), None)
        self._clipping = ClippingMonitor(optimizers, self._clipped)
        # Their first step has the user's values, in case it derives a new learning rate from them.
        self._unobserved = {each for each in optimizers if not has_known_step(each)}

        self._substitutions: dict[Optimizer, Substitution] = {}  # during a step
        # The outer momentum that suits the latest step of each group.
        self._momenta: dict[_GroupKey, float] = {}
        # The user's learning rates of each group, since its parameters' previous round.
        self._rates: dict[_GroupKey, deque[float]] = {}
        # The ids of the parameters that were frozen in the latest step, and get no outer momentum.
        self._frozen: dict[_GroupKey, set[int]] = {}
        # The group and the id of each parameter, under both its id and its memory key.
        self._groups: dict[Hashable, tuple[_GroupKey, int]] = {}
        # How often a parameter was not found there. The communicator changes nothing else.
        self._misses = 0
        # The size of each group when its parameters were registered, and the misses until then.
        self._registered: dict[_GroupKey, tuple[int, int]] = {}
        keys = [(each, index) for each in optimizers for index in range(len(each.param_groups))]
        self._low_precision = dict(zip(keys, low_precision, strict=False))

        self._handles: list[RemovableHandle] = []
        for optimizer in optimizers:
            # The communicator may ask for the outer momenta before the first step.
            self._override(optimizer)
            self._restore(optimizer)
            add_stage(optimizer, Order.HYPERPARAMETERS, self)
            # A step that has raised leaves the local values behind, which must not be saved.
            self._handles.append(optimizer.register_state_dict_pre_hook(self._restore))

    def _is_proportional(self, optimizer: Optimizer) -> bool:
        family = self._families[optimizer]
        return family.momentum == "sum" and not family.is_normalized

    @property
    def _is_adversarial(self) -> bool:
        """Whether several objectives rule out outer momentum, unless the user has chosen it."""
        return self.objectives.has_several and self._outer_momentum is None

    def _family_of(self, optimizer: Optimizer, group: Hyperparameters) -> families.Family:
        """Returns the family by which a group steps, which is UNCHANGED if that is safer."""
        # The longer steps of known adversarial training could make a single objective unstable.
        may_be_adversarial = self.objectives.doubt and self._outer_momentum is None
        if may_be_adversarial and has_little_momentum(group):
            return families.UNCHANGED
        return self._families[optimizer]

    def outer_momentum_of(self, parameter: Tensor) -> float:
        """Returns the outer momentum of a parameter's group, or 0 if it has none. Thread-safe."""
        if self._is_adversarial:  # which an optimizer that has not stepped since does not know yet
            return 0.0
        found = self._find_group(parameter)
        if found is None:
            self._misses += 1  # it has new memory, which the next step then registers
            return 0.0
        key, _ = found
        return 0.0 if self.is_frozen(parameter) else self._momenta.get(key, 0.0)

    def is_frozen(self, parameter: Tensor) -> bool:
        """Returns whether a parameter was frozen, or had a rate of 0, in its optimizer's step."""
        found = self._find_group(parameter)
        if found is None:
            return False
        key, stepped_id = found
        return stepped_id in self._frozen.get(key, ())

    def _find_group(self, parameter: Tensor) -> tuple[_GroupKey, int] | None:
        return self._groups.get(id(parameter)) or self._groups.get(memory_key(parameter))

    def describe(self, conditions: Conditions) -> str:
        """Describes the update of each distinct group under these conditions."""
        descriptions = []
        for optimizer, family in self._families.items():
            if families.find_family(optimizer) is None:
                missing = families.describe_missing(optimizer)
                descriptions.append(f"with your hyperparameters, because {missing}")
                continue
            for index, group in enumerate(self._user_groups(optimizer)):
                own = self._group_conditions((optimizer, index), conditions)
                own_family = self._family_of(optimizer, group)
                changes = describe_update(own_family, group, own)
                if own_family is not family:
                    changes += f", because {self.objectives.doubt}, as in a GAN"
                descriptions.append(f"{type(optimizer).__name__} with {changes}")
        description = "; ".join(dict.fromkeys(descriptions))
        if self._is_adversarial:
            description += ", because the optimizers follow several objectives"
        return description

    def _user_groups(self, optimizer: Optimizer) -> Sequence[Hyperparameters]:
        """Returns the user's groups, even in a step of `optimizer`, where a local step may end."""
        substitution = self._substitutions.get(optimizer)
        return substitution.read_original_groups() if substitution else optimizer.param_groups

    def close(self) -> None:
        """Removes the optimizer hooks. It is safe to call this more than once."""
        self._clipping.close()
        self.objectives.close()
        for optimizer in self._families:
            remove_stage(optimizer, self)
        for handle in self._handles:
            handle.remove()
        self._handles = []

    def count_manual_step(self) -> None:
        """Counts a step that ran no hooks. Raises ConfigurationError after too many in a row.

        Such steps have the user's full length, which the outer momentum would amplify.
        """
        self._bypassed_steps += 1
        if self._bypassed_steps > MAX_BYPASSED_STEPS:
            raise ConfigurationError(
                f"step_boundary() was called {MAX_BYPASSED_STEPS} times without optimizer.step(), "
                "so the learning rate and momentum cannot be adapted. Pass adapt_steps=False to "
                "attach for CUDA graphs and manual updates"
            )

    def follow_corrections(self) -> None:
        """Updates the optimizers' state after a step boundary. Otherwise the next step does it."""
        for correction in self._schedule_free.values():
            correction.apply(self._read_conditions().cycle_steps)

    def expect_corrections(self) -> None:
        """Prepares `follow_corrections` for changes of the parameters outside a step boundary."""
        self.follow_corrections()
        for correction in self._schedule_free.values():
            correction.save()

    def fit_moments(self) -> None:
        """Makes Adam's first moments suit the user's beta1, until the next local step.

        The latest noisy gradient has a weight of 1 - 0.5 in a local moment, and not of 1 - 0.9.
        Exact steps would follow that noise five times as far, from a checkpoint or after `close`.
        """
        if not self._are_moments_fitted:
            self._scale_moments(is_fitted=True)

    @torch.no_grad()
    def _scale_moments(self, is_fitted: bool) -> None:
        self._are_moments_fitted = is_fitted
        for optimizer, groups in self._moment_factors.items():
            for parameters, factor in groups:
                _scale_first_moments(optimizer, parameters, factor if is_fitted else 1 / factor)

    # Before a step

    def before_step(self, optimizer: Optimizer, has_closure: bool) -> None:
        """Substitutes the local values."""
        self.follow_corrections()
        if self._are_moments_fitted:
            self._scale_moments(is_fitted=False)
        if not has_closure:
            self.objectives.record_step(optimizer)
        self._override(optimizer)

    def before_closure(self, optimizer: Optimizer) -> None:
        """Restores the user's values, because Lightning runs a whole training step in there."""
        self._restore(optimizer)

    def after_closure(self, optimizer: Optimizer) -> None:
        """Substitutes the local values again."""
        self.objectives.record_step(optimizer)
        self._override(optimizer)

    def _override(self, optimizer: Optimizer) -> None:
        self._bypassed_steps = 0
        self._restore(optimizer)  # a step that has raised has run no post hook
        # PyTorch's SGD may overwrite the gradients, and another class may clip them in its step.
        if optimizer is self._clipped and has_torch_step(optimizer):
            self._clipping.measure()

        conditions = self._read_conditions()
        self.lr_scale = conditions.lr_scale
        written = {self._ids.get(name) for name in conditions.written}
        has_exceptions = bool(written or self._local or self._gradients.probabilities)
        substitution = self._substitutions[optimizer] = Substitution(optimizer)
        moment_factors = self._moment_factors[optimizer] = []
        # The tuple is a copy, because `_split_group` appends groups.
        for index, group in enumerate(tuple(optimizer.param_groups)):
            key = optimizer, index
            self._register_parameters(key, group["params"])
            own = self._group_conditions(key, conditions)
            splits = has_exceptions and has_torch_step(optimizer)
            if written and not splits and not written.isdisjoint(map(id, group["params"])):
                own = own._replace(outer_momentum=0.0)
            family = self._family_of(optimizer, group)
            overrides, momentum = derive_update(family, group, own)
            self._momenta[key] = min(momentum, self._add_rate(key, _rate_as_number(group), own))
            self._frozen[key] = _find_frozen(optimizer, group)
            if splits and overrides and group["params"]:
                overrides = self._split_group(optimizer, group, own, written)
            if overrides and optimizer in self._unobserved:
                overrides = {"lr": group["lr"]}
            if "betas" in overrides:
                factor = _moment_factor(group["betas"][0], overrides["betas"][0])
                moment_factors.append((tuple(group["params"]), factor))
            substitution.replace(group, overrides)

    def _add_rate(self, key: _GroupKey, rate: float | None, conditions: Conditions) -> float:
        """Records a group's learning rate, and returns the limit of its outer momentum."""
        if rate is None:
            return 1.0
        rates = self._rates.setdefault(key, deque())
        rates.append(rate)
        # They span a cycle, and the step by which a round may be late.
        while len(rates) - 1 > conditions.cycle_steps + 1:
            rates.popleft()
        return max_outer_momentum(rates, conditions)

    def _register_parameters(self, key: _GroupKey, parameters: Sequence[Tensor]) -> None:
        state = len(parameters), self._misses  # the script may add or move parameters
        if self._registered.get(key) != state:
            self._registered[key] = state
            for parameter in parameters:
                entry = key, id(parameter)
                self._groups[id(parameter)] = self._groups[memory_key(parameter)] = entry

    def _group_conditions(self, key: _GroupKey, conditions: Conditions) -> Conditions:
        optimizer, index = key
        if key not in self._low_precision:
            self._low_precision[key] = has_low_precision(optimizer.param_groups[index])
        if self._is_adversarial:
            conditions = conditions._replace(outer_momentum=0.0)
        if conditions.outer_momentum is None:
            conditions = conditions._replace(outer_momentum=self._outer_momentum)
        if optimizer is not self._clipped:
            conditions = conditions._replace(clipping=1.0)
        if isinstance(optimizer.param_groups[index].get("lr"), Tensor):
            conditions = _round_measurements(conditions)
        return conditions._replace(is_low_precision=self._low_precision[key])

    def _split_group(
        self,
        optimizer: Optimizer,
        group: Hyperparameters,
        conditions: Conditions,
        written: set[int | None],
    ) -> dict[str, Any]:
        """Appends a temporary group for each further kind of parameter in a group.

        Returns the overrides of the group itself, which keeps the first kind.
        """
        by_kind: dict[tuple[bool, bool, float], list[Tensor]] = {}
        for parameter in group["params"]:
            key = id(parameter)
            kind = key in self._local, key in written, self._gradients.probabilities.get(key, 1.0)
            by_kind.setdefault(kind, []).append(parameter)

        parts = []
        family = self._family_of(optimizer, group)
        for (is_local, is_written, probability), parameters in by_kind.items():
            own = conditions._replace(gradient_probability=probability)
            if is_written:
                own = own._replace(outer_momentum=0.0)
            values = {} if is_local else derive_update(family, group, own).local
            parts.append({**values, "params": parameters})
        for part in parts[1:]:
            self._substitutions[optimizer].add_group({**group, **part})
        return parts[0]

    # After a step

    def after_step(self, optimizer: Optimizer) -> None:
        """Restores the user's values, and measures what the rule needs of the step."""
        if optimizer not in self._substitutions:  # hooks run twice if `step` calls `super().step`
            return
        self._restore(optimizer)
        self._unobserved.discard(optimizer)
        if optimizer in self._schedule_free:
            self._schedule_free[optimizer].save()
        if optimizer is self._clipped:
            self._clipping.measure()
            self._clipping.step_done()
            self._on_clipping(self._clipping.factor)
        if self._families[optimizer].is_normalized and has_torch_step(optimizer):
            for group in optimizer.param_groups:
                self._gradients.count(group["params"])

    def _restore(self, optimizer: Optimizer) -> None:
        """Restores the user's groups and values, if they are overridden."""
        substitution = self._substitutions.pop(optimizer, None)
        if substitution is None:
            return
        has_own_schedule = not has_torch_step(optimizer) and substitution.keep_changed_rates()
        substitution.undo()
        if has_own_schedule:
            self._leave_unchanged(optimizer)

    def _leave_unchanged(self, optimizer: Optimizer) -> None:
        """Stops adapting an optimizer with its own schedule, whose steps must not be amplified.

        Raises ConfigurationError if it may have computed its new rate from the local one.
        """
        was_adapted = self._families[optimizer].momentum != "none"
        self._families[optimizer] = families.UNCHANGED
        if was_adapted and optimizer not in self._unobserved:
            kind = type(optimizer).__name__
            raise ConfigurationError(
                f"{kind}.step has changed the learning rate while lasgd had replaced it with a "
                "local one, so the new rate may be wrong. Use a scheduler instead, or set "
                f"{families.VARIABLE}={kind}=unchanged (docs/how-to/optimizers.md)"
            )


def _round_measurements(conditions: Conditions) -> Conditions:
    """Returns similar conditions, under which the local values take only a few distinct values.

    A learning rate is a tensor so that a compiled step, such as torchao's, can follow a schedule.
    All other hyperparameters are constants of that step, and each new value compiles it again.
    """

    def rounded(value: float) -> float:
        # Powers of sqrt(2) change the lengthening of a step by less than 7 %.
        return 2 ** (round(2 * math.log2(value)) / 2)

    return conditions._replace(
        ranks=max(1.0, conditions.members * rounded(conditions.ranks / conditions.members)),
        cycle_steps=rounded(conditions.cycle_steps),
        clipping=rounded(conditions.clipping),
    )


def _find_frozen(optimizer: Optimizer, group: Hyperparameters) -> set[int]:
    """Returns the ids of the parameters that the user's own momentum would not move either."""
    if _rate_as_number(group) == 0:
        return set(map(id, group["params"]))
    if getattr(optimizer, "is_view", False):  # its tensors never have gradients
        return set()
    return {id(each) for each in group["params"] if not each.requires_grad and each.grad is None}


def _rate_as_number(group: Hyperparameters) -> float | None:
    """Returns a group's learning rate, unless it has none or reading it would synchronize a GPU."""
    rate = group.get("lr")
    if isinstance(rate, Tensor) and rate.is_cpu and rate.numel() == 1:
        return rate.item()
    return rate if isinstance(rate, int | float) else None


def has_low_precision(group: Hyperparameters) -> bool:
    """Returns whether most of a group's trainable elements have fewer than 32 bits."""
    # Some loops set requires_grad only for the duration of each backward pass.
    trainable = [p for p in group["params"] if p.requires_grad] or group["params"]
    elements = sum(p.numel() for p in trainable)
    low_precision_elements = sum(p.numel() for p in trainable if p.element_size() < 4)
    return 2 * low_precision_elements > elements


def _moment_factor(user_beta: float, local_beta: float) -> float:
    """Returns about the ratio of the latest gradient's weights, as a power of two to be undone."""
    return 2.0 ** round(math.log2((1 - user_beta) / (1 - local_beta)))


def _scale_first_moments(optimizer: Optimizer, parameters: Sequence[Tensor], factor: float) -> None:
    if factor == 1:
        return
    for parameter in parameters:
        moment = optimizer.state.get(parameter, {}).get("exp_avg")
        values = local_tensor(moment) if isinstance(moment, Tensor) else None
        # A quantized moment stays as it is.
        if type(values) is Tensor and values.is_floating_point():
            values.mul_(factor)


def describe_update(family: families.Family, group: Hyperparameters, conditions: Conditions) -> str:
    """Describes what the rule does to a group, with the learning rate as a factor of the user's."""
    update = derive_update(family, {**group, "lr": 1.0}, conditions)
    if not update.local:
        return "your hyperparameters"
    changes = [f"lr x {_format(update.local.pop('lr'))}"]
    for name, value in update.local.items():
        if _format(value) != _format(group[name]):
            changes.append(f"{name} {_format(group[name])} -> {_format(value)}")
    if conditions.is_sparse:
        changes.append(f"gain {_format(update.gain)}")
    else:
        changes.append(f"outer momentum {_format(update.outer_momentum)}")
    return ", ".join(changes)


def _format(value: Any) -> str:
    if isinstance(value, tuple | list):
        return f"({', '.join(map(_format, value))})"
    return f"{float(value):.3g}"
