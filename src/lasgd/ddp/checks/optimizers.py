"""Finds, watches and checks the optimizers of a DDP program.

A DDP wrapper is never given the optimizers, so they are searched among all objects of the process.
"""

from __future__ import annotations

import itertools
import weakref
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple
from zlib import crc32

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.optim.optimizer import (
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)

from lasgd.averaging.optimizer.override import has_known_step, has_torch_step
from lasgd.averaging.optimizer.step_hooks import (
    find_instances,
    optimizer_parameters,
    wrap_closure,
)
from lasgd.averaging.update_rule import families
from lasgd.ddp.checks.lockstep import MAX_LEAD, CallLog, Resumed, Status
from lasgd.ddp.checks.norms import MAX_PASSES_PER_STEP, SkipWatch
from lasgd.ddp.checks.unaveraged import find_different_hyperparameter, sum_hyperparameters
from lasgd.errors import ConfigurationError
from lasgd.system.torch_distributed import count_collectives

NO_OPTIMIZER = "no torch.optim.Optimizer updates the model's parameters"
MASTER_COPIES = (
    "the optimizer may update master copies, since it has other tensors in place of some of the "
    "model's parameters. Freeze those that are not trained before you wrap the model"
)


class Check(NamedTuple):
    """What one rank has found out about its optimizers."""

    obstacle: str
    must_wait: bool
    """Whether only further exact steps can show if the optimizers are suitable."""
    has_scaler: bool
    families: str
    family_error: str
    needs_exact: bool = False
    """Whether compressed gradients do not suit the program either."""
    parameters: int = 0
    """A checksum of the positions of the parameters that the optimizers update."""


class OptimizerWatch:
    """Observes the steps of all optimizers that update the wrappers, through global hooks."""

    def __init__(
        self,
        parameters: Callable[[], list[Tensor]],
        before_update: Callable[[], None],
        before_change: Callable[[], None],
        on_step: Callable[[int], None],
        calls: CallLog,
    ):
        """`on_step` receives the number of steps that the optimizer has taken.

        `before_update` is called when any step begins, and again after its closure.
        `before_change` is called before a step that the averaging is not prepared for.
        """
        self.passes = 0
        self.averaged: list[Optimizer] = []
        """The optimizers that are or were averaged."""
        self.is_averaging = False
        self.has_shards = False
        """Whether the ranks of a machine hold one replica together."""
        self.is_in_step = False
        """Whether one of the wrappers' optimizers is stepping, and not running its closure."""
        self.is_stepping = False
        """The same, but also within the closure."""
        self._parameters = parameters
        self._before_update = before_update
        self._before_change = before_change
        self._on_step = on_step
        self._records = weakref.WeakKeyDictionary[Optimizer, _Record]()
        self._orders = itertools.count(1)
        self.rates = SharedRates()
        self._collectives = CollectiveWatch(lambda: self.is_averaging or self.has_shards, calls)
        self._steps = 0  # of the averaged optimizers
        self._scalers: list[torch.GradScaler] = []
        self._skips = SkipWatch(self._has_overflowed)
        self._stepped_pass = 0
        self._has_changed = False
        self._has_changed_after_pass = False
        self._resumed: Resumed | None = None
        # These global hooks enclose the averager's hooks.
        uncompiled: Any = torch.compiler.disable
        self._hooks = (
            register_optimizer_step_pre_hook(uncompiled(self._before_step)),
            register_optimizer_step_post_hook(uncompiled(self._after_step)),
        )

    def close(self) -> None:
        """Removes the hooks."""
        for hook in self._hooks:
            hook.remove()

    def forget_wrappers(self) -> None:
        """Forgets which optimizers are in use, because the program has a new wrapper."""
        self.expect_other_parameters()
        for record in self._records.values():
            record.first_pass = record.stepped_pass = 0
        self._skips = SkipWatch(self._has_overflowed)

    def expect_other_parameters(self) -> None:
        """Makes the next step of each optimizer check whether it updates a wrapper."""
        for record in self._records.values():
            record.structure = None

    def add_pass(self, is_only_wrapper: bool) -> None:
        """Counts a backward pass. Wrappers that take turns have passes without a step by design."""
        self.passes += 1
        if is_only_wrapper:
            self._skips.add_pass(self.is_averaging)

    def add_backward(self, witness: Tensor) -> None:
        """Notes that a backward pass begins, which has not reached the parameter `witness` yet."""
        self._skips.add_backward(witness.grad)

    def _has_overflowed(self) -> bool:
        # An overflow resets the count of good steps. Reading it synchronizes a GPU.
        return any(each.state_dict().get("_growth_tracker") == 0 for each in self._scalers)

    def _before_step(self, optimizer: Optimizer, args: Any, kwargs: Any) -> tuple[Any, Any] | None:
        self._before_update()
        record = self._record(optimizer)
        structure = _read_structure(optimizer)
        is_new = record.structure != structure
        if is_new:
            record.structure = structure
            record.is_wrapped = bool(select(self._parameters(), [optimizer]))
        record.order = record.order or next(self._orders)
        # Also without a wrapper, since an older one may return, whose state must then be equalized.
        record.stepped_pass = self.passes
        if not record.is_wrapped:  # such as the one that ZeRO steps within a step of ours
            return None
        if is_new or (self.is_averaging and optimizer not in self.averaged):
            self._note_change()
        if self.passes and not self._stepped_pass:
            steps = max((float(each.get("step", 0)) for each in _states(optimizer)), default=0.0)
            self._resumed = Resumed(steps, bool(optimizer.state), total_lr(optimizer))
        self._stepped_pass = self.passes
        record.first_pass = record.first_pass or self.passes
        self.rates.before_step(optimizer)
        self.is_in_step = self.is_stepping = True
        args, kwargs = wrap_closure(args, kwargs, self._run_closure)
        return self._collectives.before_step(optimizer, args, kwargs) or (args, kwargs)

    def _note_change(self) -> None:
        if self.is_averaging and not self._has_changed:
            self._before_change()
        self._has_changed = True
        self._has_changed_after_pass |= self.awaits_step

    def _run_closure(self, closure: Callable[[], Any]) -> Any:
        self.is_in_step = False
        try:
            loss = closure()
        except BaseException:
            self.is_stepping = False  # no post hook follows, and the program may save its model now
            raise
        self._before_update()
        self.is_in_step = True
        return loss

    def _after_step(self, optimizer: Optimizer, *_: Any) -> None:
        record = self._record(optimizer)
        if record.is_wrapped:
            self.is_in_step = self.is_stepping = False
            self._skips.add_step(self.is_averaging)
            self.rates.after_step()
            self._collectives.after_step(optimizer)
            self._steps += optimizer in self.averaged
            record.steps += 1
            self._on_step(record.steps)

    @property
    def awaits_step(self) -> bool:
        """Whether the latest pass has had no step yet."""
        return self.passes != self._stepped_pass

    def count_steps(self, optimizer: Optimizer) -> int:
        """Returns the steps that an optimizer of the wrappers has taken."""
        return self._record(optimizer).steps

    def pop_status(self) -> Status:
        """Returns the status of a pass, with what has happened since the previous one."""
        problem = self._find_problem(self.averaged) if self.is_averaging else ""
        status = Status("pass", problem, self._steps, self._has_changed, self._resumed)
        rates = list(map(total_lr, self.averaged))
        status = status._replace(rates=rates, hyperparameters=sum_hyperparameters(self.averaged))
        # This pass may also be that of a closure.
        is_synchronized = self._has_changed_after_pass or (self._has_changed and self.is_stepping)
        self._has_changed = self._has_changed_after_pass = False
        self._resumed = None
        return status._replace(is_change_synchronized=is_synchronized)

    def _find_problem(self, optimizers: Sequence[Optimizer]) -> str:
        if self.passes - self._stepped_pass > MAX_PASSES_PER_STEP:
            return f"no optimizer has stepped in {MAX_PASSES_PER_STEP} backward passes"
        return self._skips.problem or self._collectives.find(optimizers)

    def check(self, is_forced: bool) -> tuple[list[Optimizer], Check]:
        """Returns the optimizers of the wrappers, and whether they can be averaged."""
        parameters = self._parameters()
        # The wrappers of trainers forward `param_groups` to the real optimizer.
        instances = find_instances((Optimizer, torch.GradScaler))
        found = select(parameters, [each for each in instances if "param_groups" in vars(each)])
        found = self._without_replaced(found)
        named, family_error = _name_families(found)
        obstacle = self._find_problem(found)
        # Only an exact step shows whether a class of the program communicates.
        unseen = [each for each in found if not self._record(each).stepped_pass]
        must_wait = any(not has_known_step(each) or _overlaps(each, found) for each in unseen)
        if not found:
            obstacle = NO_OPTIMIZER
        elif any(_overlaps(each, found) for each in found):
            obstacle = "several optimizers update the same parameters"
        elif not self.has_shards and _may_step_copies(parameters, found):
            obstacle = MASTER_COPIES
        elif not is_forced and not family_error:
            obstacle = obstacle or _find_unknown(found)
        scalers = [each for each in instances if isinstance(each, torch.GradScaler)]
        self._scalers = [each for each in scalers if getattr(each, "_enabled", False)]
        # It estimates the curvature from differences of gradients, which rounding would drown.
        has_lbfgs = any(isinstance(each, torch.optim.LBFGS) for each in found)
        has_scaler = bool(self._scalers)
        return found, Check(obstacle, must_wait, has_scaler, named, family_error, has_lbfgs)

    def _record(self, optimizer: Optimizer) -> _Record:
        return self._records.setdefault(optimizer, _Record())

    def _without_replaced(self, optimizers: list[Optimizer]) -> list[Optimizer]:
        """Leaves out each optimizer that has not stepped since another took over its parameters."""
        current = []
        for optimizer in optimizers:
            stepped_pass = self._record(optimizer).stepped_pass
            newer = [each for each in optimizers if self._record(each).first_pass > stepped_pass]
            if not _overlaps(optimizer, newer):
                current.append(optimizer)
        return current

    def release(self) -> None:
        """Drops the references to the optimizers and parameters of a training that has ended."""
        self.averaged = []
        self.rates.shared.clear()

    def begin_averaging(self, optimizers: list[Optimizer]) -> None:
        """Notes that these optimizers are averaged from now on."""
        self.averaged = optimizers
        self.is_averaging = True
        self.rates.shared.clear()
        self._steps = 0
        self._has_changed = self._has_changed_after_pass = False
        for optimizer in optimizers:
            record = self._record(optimizer)
            record.structure = _read_structure(optimizer)
            record.is_wrapped = True

    def find_current(self, parameters: Sequence[Tensor]) -> dict[str, Optimizer]:
        """Returns the optimizers that update any of the `parameters` now, each under a label.

        Optimizers of two ranks have the same label if they correspond to each other.
        """
        stepped = [each for each, record in self._records.items() if record.stepped_pass]
        current = self._without_replaced(select(parameters, {*self.averaged, *stepped}))
        indices = {parameter: index for index, parameter in enumerate(parameters)}
        labeled: dict[str, Optimizer] = {}
        for optimizer in sorted(current, key=lambda each: self._record(each).order):
            own = [indices.get(each) for each in optimizer_parameters([optimizer])]
            label = f"{crc32(f'{type(optimizer).__name__} {own}'.encode()):x}"
            twins = sum(each.startswith(label) for each in labeled)
            labeled[f"{label} {twins}"] = optimizer
        return labeled


@dataclass
class _Record:
    structure: list[Any] | None = None
    order: int = 0  # of its first step among those of all optimizers, or 0
    is_wrapped: bool = False
    steps: int = 0
    first_pass: int = 0  # the passes before its first step, or 0
    stepped_pass: int = 0  # and before its latest step


class SharedRates:
    """Gives all ranks the learning rates of rank 0, once averaging has made them differ.

    That ends the averaging, but a scheduler has a state of its own, which stays different. The
    rates change only within `step`, so schedulers and checkpoints are unaffected.
    """

    def __init__(self) -> None:
        self.shared = weakref.WeakKeyDictionary[Optimizer, float]()
        """The `total_lr` with which an optimizer steps in place of its own."""
        self._originals: list[tuple[dict[str, Any], Any]] = []

    def follow(self, optimizers: Sequence[Optimizer], statuses: Mapping[int, Status]) -> None:
        """Takes the statuses of a pass, which have the hyperparameters of the `optimizers`."""
        if self.shared or find_different_hyperparameter(statuses):
            self.shared.update(zip(optimizers, statuses[0].rates, strict=False))

    def before_step(self, optimizer: Optimizer) -> None:
        """Replaces the learning rates, if the optimizer follows rank 0."""
        self.after_step()  # `super().step` runs the hooks too
        if optimizer in self.shared and (own := total_lr(optimizer)):
            groups = (group for group in optimizer.param_groups if group.get("lr") is not None)
            self._originals = [(group, group["lr"]) for group in groups]
            for group, rate in self._originals:
                group["lr"] = rate / own * self.shared[optimizer]

    def after_step(self) -> None:
        """Restores the program's learning rates."""
        while self._originals:
            group, rate = self._originals.pop()
            group["lr"] = rate


class CollectiveWatch:
    """Finds the optimizers that communicate in `step`, and therefore expect equal replicas."""

    def __init__(self, ignores_machine: Callable[[], bool], calls: CallLog) -> None:
        """While it `ignores_machine`, the collectives within this machine do not count.

        Averaging has some within the step, and the shards of one replica may be gathered there.
        """
        self._calls = calls
        self._ignores_machine = ignores_machine
        self._communicating = weakref.WeakSet[Optimizer]()
        self._count = 0  # of the collectives that are not the optimizer's
        self._is_in_step = False

    def before_step(self, optimizer: Optimizer, args: Any, kwargs: Any) -> tuple[Any, Any] | None:
        """Begins to count. A closure has the program's own collectives, which do not count."""
        if has_torch_step(optimizer) or self._is_in_step:  # `super().step` runs the hooks again
            return None
        self._is_in_step = True
        self._count = self._count_collectives()
        return wrap_closure(args, kwargs, self._run_closure)

    def _count_collectives(self) -> int:
        if not self._ignores_machine():
            return count_collectives()
        # Not every backend counts its collectives, and the log misses those that C++ code calls.
        return count_collectives(self._calls.spans_machines) + self._calls.between_machines

    def _run_closure(self, closure: Callable[[], Any]) -> Any:
        before = self._count_collectives()
        loss = closure()
        self._count += self._count_collectives() - before
        return loss

    def after_step(self, optimizer: Optimizer) -> None:
        """Records whether the step has run a collective."""
        if has_torch_step(optimizer):
            return
        self._is_in_step = False
        if self._count_collectives() > self._count:
            self._communicating.add(optimizer)

    def find(self, optimizers: Iterable[Optimizer]) -> str:
        """Describes one of the `optimizers` that has communicated, or returns ""."""
        for optimizer in optimizers:
            if optimizer in self._communicating:
                return f"the optimizer {type(optimizer).__name__} communicates in its step"
        return ""


def select(parameters: Sequence[Tensor], candidates: Iterable[Optimizer]) -> list[Optimizer]:
    """Returns the `candidates` that update any of `parameters`, in the same order on all ranks."""
    indices = {parameter: index for index, parameter in enumerate(parameters)}
    found = {}
    for optimizer in candidates:
        if own := [indices[each] for each in optimizer_parameters([optimizer]) if each in indices]:
            found[optimizer] = own
    return sorted(found, key=found.__getitem__)


def agree(checks: Sequence[Check]) -> Check:
    """Combines the checks of all ranks. Raises ConfigurationError for wrong families."""
    # The maximum is empty or False only if it is so on all ranks.
    joint = Check(*map(max, zip(*checks, strict=True)))
    if any(check.parameters != joint.parameters for check in checks):
        return joint._replace(obstacle="the optimizers of the ranks update different parameters")
    for rank, check in enumerate(checks):
        if check.family_error:
            raise ConfigurationError(f"rank {rank}: {check.family_error}")
    if joint.obstacle:  # optimizers that overlap or are sharded have no common order
        return joint
    for rank, check in enumerate(checks):
        if check.families != checks[0].families:
            raise ConfigurationError(
                f"ranks disagree on the optimizer families: rank 0 has {checks[0].families}, and "
                f"rank {rank} has {check.families}. Give {families.VARIABLE} and lasgd_family the "
                "same values on all machines"
            )
    return joint


def find_skipped(statuses: Mapping[int, Status]) -> str:
    """Describes ranks that have skipped more than a few optimizer steps, or returns ""."""
    steps = [status.steps for status in statuses.values()]
    if max(steps) - min(steps) > MAX_LEAD:
        return "some ranks keep skipping optimizer steps. All-reduce the condition for skipping"
    return ""


def total_lr(optimizer: Optimizer) -> float:
    """Returns the sum of the learning rates, except GPU tensors, which would synchronize."""
    return sum_hyperparameters([optimizer]).get("lr", 0.0)


def _read_structure(optimizer: Optimizer) -> list[Any]:
    """Returns what changes if the program regroups an optimizer, or calls `__init__` again."""
    # That call drops all hooks, and creates a new dict for them.
    hooks = id(vars(optimizer).get("_optimizer_step_pre_hooks"))
    return [hooks, *(list(map(id, group["params"])) for group in optimizer.param_groups)]


def _states(optimizer: Optimizer) -> list[dict[str, Any]]:
    return [state for state in optimizer.state.values() if isinstance(state, dict)]


def _overlaps(optimizer: Optimizer, optimizers: Sequence[Optimizer]) -> bool:
    others = optimizer_parameters(each for each in optimizers if each is not optimizer)
    return not set(others).isdisjoint(optimizer_parameters([optimizer]))


def _may_step_copies(parameters: Sequence[Tensor], optimizers: Sequence[Optimizer]) -> bool:
    """Returns whether the optimizers may have master copies in place of some `parameters`.

    Those would take local steps, and a return to exact steps could not make them equal.
    """
    own = set(parameters)
    stepped = set(optimizer_parameters(optimizers))
    return any(each.requires_grad for each in stepped - own) and bool(own - stepped)


def _name_families(optimizers: Iterable[Optimizer]) -> tuple[str, str]:
    """Returns the names of the optimizers' families, and why they are invalid or else ""."""
    try:
        found = list(map(families.find_family, optimizers))
    except ConfigurationError as error:
        return "", str(error)
    return ", ".join(family.name if family else "none" for family in found), ""


def _find_unknown(optimizers: Iterable[Optimizer]) -> str:
    """Describes an optimizer that has no family, or returns ""."""
    for optimizer in optimizers:
        if families.find_family(optimizer) is None:
            return families.describe_missing(optimizer)
    return ""
