"""Finds the optimizers of a DDP program, and records their steps.

A DDP wrapper is never given the optimizers, so they are searched among all objects of the process.
"""

from __future__ import annotations

import itertools
import weakref
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any
from zlib import crc32

import torch
from torch import Tensor
from torch.optim import Optimizer

from lasgd.averaging.optimizer.inspection import find_instances, optimizer_parameters
from lasgd.ddp.checks.optimizer_support import Check, check_support, overlaps
from lasgd.ddp.checks.skipped_steps import MAX_PASSES_PER_STEP, SkipWatch
from lasgd.ddp.checks.step_collectives import CollectiveWatch
from lasgd.ddp.checks.unaveraged import sum_hyperparameters
from lasgd.ddp.program.shared_rates import SharedRates, total_lr
from lasgd.ddp.program.wrapped_models import WrappedModels
from lasgd.ddp.ranks.call_log import CallLog
from lasgd.ddp.ranks.reports import Resumed, Status


class Relation(Enum):
    """What an optimizer that is about to step has to do with the wrappers."""

    UNRELATED = auto()  # such as the one that ZeRO steps within a step of ours
    EXPECTED = auto()
    UNEXPECTED = auto()  # the first one for which the averaging is not prepared


class OptimizerWatch:
    """Keeps a record of the steps of each optimizer. training/step.py reports them."""

    def __init__(self, models: WrappedModels, calls: CallLog):
        self.passes = 0
        """The synchronized backward passes so far, which are the same on all ranks."""
        self.averaged: list[Optimizer] = []
        """The optimizers that are or were averaged."""
        self.is_averaging = False
        self.is_in_step = False
        """Whether one of the wrappers' optimizers is stepping, and not running its closure."""
        self.is_stepping = False
        """True throughout the `step` of such an optimizer, including its closure."""
        self.rates = SharedRates()
        self._models = models
        self._records = weakref.WeakKeyDictionary[Optimizer, _Record]()
        self._orders = itertools.count(1)
        self._collectives = CollectiveWatch(lambda: self.is_averaging or models.are_sharded, calls)
        self._steps = 0  # of the averaged optimizers
        self._scalers: list[torch.GradScaler] = []
        self._skips = SkipWatch(self._has_overflowed)
        self._stepped_pass = 0
        self._has_changed = False
        self._has_changed_after_pass = False
        self._resumed: Resumed | None = None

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

    def recognize(self, optimizer: Optimizer) -> Relation:
        """Records that any optimizer of the process is about to step, and says what it is."""
        record = self._record(optimizer)
        structure = _read_structure(optimizer)
        is_new = record.structure != structure
        if is_new:
            record.structure = structure
            record.is_wrapped = bool(select(self._models.parameters, [optimizer]))
        record.order = record.order or next(self._orders)
        # Also without a wrapper, since an older one may return, whose state must then be equalized.
        record.stepped_pass = self.passes
        if not record.is_wrapped:
            return Relation.UNRELATED

        relation = Relation.EXPECTED
        if is_new or (self.is_averaging and optimizer not in self.averaged):
            if self.is_averaging and not self._has_changed:
                relation = Relation.UNEXPECTED
            self._has_changed = True
            self._has_changed_after_pass |= self.awaits_step
        if self.passes and not self._stepped_pass:
            steps = max((float(each.get("step", 0)) for each in _states(optimizer)), default=0.0)
            self._resumed = Resumed(steps, bool(optimizer.state), total_lr(optimizer))
        self._stepped_pass = self.passes
        record.first_pass = record.first_pass or self.passes
        return relation

    def before_step(self, optimizer: Optimizer) -> None:
        """Begins a step of one of the wrappers' optimizers."""
        self.is_in_step = self.is_stepping = True
        self._collectives.before_step(optimizer)

    def before_closure(self) -> None:
        """Notes that the program runs."""
        self._collectives.before_closure()
        self.is_in_step = False

    def after_closure(self) -> None:
        """Notes that the optimizer runs again."""
        self.is_in_step = True
        self._collectives.after_closure()

    def abort_step(self) -> None:
        """Ends the step, because the program may save its model now."""
        self.is_stepping = False
        self._collectives.after_closure()

    def after_step(self, optimizer: Optimizer) -> None:
        """Counts the step."""
        self.is_in_step = self.is_stepping = False
        self._skips.add_step(self.is_averaging)
        self._collectives.after_step(optimizer)
        self._steps += optimizer in self.averaged
        self._record(optimizer).steps += 1

    @property
    def awaits_step(self) -> bool:
        """Whether the latest pass has had no step yet."""
        return self.passes != self._stepped_pass

    def is_wrapped(self, optimizer: Optimizer) -> bool:
        """Returns whether an optimizer has updated a wrapper in its latest step."""
        return self._record(optimizer).is_wrapped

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
        parameters = self._models.parameters
        # The wrappers of trainers forward `param_groups` to the real optimizer.
        instances = find_instances((Optimizer, torch.GradScaler))
        found = select(parameters, [each for each in instances if "param_groups" in vars(each)])
        found = self._without_replaced(found)
        unseen = [each for each in found if not self._record(each).stepped_pass]
        unsharded = [] if self._models.are_sharded else parameters
        check = check_support(found, unseen, unsharded, self._find_problem(found), is_forced)
        scalers = [each for each in instances if isinstance(each, torch.GradScaler)]
        self._scalers = [each for each in scalers if getattr(each, "_enabled", False)]
        return found, check._replace(has_scaler=bool(self._scalers))

    def _record(self, optimizer: Optimizer) -> _Record:
        return self._records.setdefault(optimizer, _Record())

    def _without_replaced(self, optimizers: list[Optimizer]) -> list[Optimizer]:
        """Leaves out each optimizer that has not stepped since another took over its parameters."""
        current = []
        for optimizer in optimizers:
            stepped_pass = self._record(optimizer).stepped_pass
            newer = [each for each in optimizers if self._record(each).first_pass > stepped_pass]
            if not overlaps(optimizer, newer):
                current.append(optimizer)
        return current

    def release(self) -> None:
        """Drops the references to the optimizers and parameters of a training that has ended."""
        self.averaged = []
        self.rates.shared.clear()
        self.rates.after_step()  # in case the last step has raised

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

    def end_averaging(self) -> None:
        """Notes that the optimizers take safe steps again."""
        self.is_averaging = False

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


def select(parameters: Sequence[Tensor], candidates: Iterable[Optimizer]) -> list[Optimizer]:
    """Returns the `candidates` that update any of `parameters`, in the same order on all ranks."""
    indices = {parameter: index for index, parameter in enumerate(parameters)}
    found = {}
    for optimizer in candidates:
        if own := [indices[each] for each in optimizer_parameters([optimizer]) if each in indices]:
            found[optimizer] = own
    return sorted(found, key=found.__getitem__)


def _read_structure(optimizer: Optimizer) -> list[Any]:
    """Returns what changes if the program regroups an optimizer, or calls `__init__` again."""
    # That call drops all hooks, and creates a new dict for them.
    hooks = id(vars(optimizer).get("_optimizer_step_pre_hooks"))
    return [hooks, *(list(map(id, group["params"])) for group in optimizer.param_groups)]


def _states(optimizer: Optimizer) -> list[dict[str, Any]]:
    return [state for state in optimizer.state.values() if isinstance(state, dict)]
