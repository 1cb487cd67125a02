"""Follows a program's optimizer steps and batches, to know what it trains on which data.

It never assumes anything before a step has shown it. The training loader is the one that has
delivered a batch for the latest step, and the optimizers are those that have stepped recently.
"""

from __future__ import annotations

import itertools
import weakref
from collections import Counter, deque
from dataclasses import dataclass

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from lasgd.launcher.instrumentation.passes import Draw, Pass
from lasgd.launcher.instrumentation.stage import Stage
from lasgd.launcher.processes.notices import print_notice
from lasgd.library.common.errors import format_count
from lasgd.library.runtime.optimizer.optimizer_hooks import optimizer_parameters

MAX_IDLE_STEPS = 8
"""An optimizer or a loader that is not used for this many steps is no longer part of the stage."""

_Mode = tuple[bool, ...]  # whether gradients are enabled, and which modules are in training mode


@dataclass
class _OptimizerUse:
    trained: list[Tensor]
    frozen: list[Tensor]
    step: int  # of the loop, when the optimizer last stepped
    repeats: int = 0  # how often it has stepped since the loop's latest step


class TrainingLoop:
    """What is known about the program's loop. It keeps no model alive unless `stage` is read.

    The loop takes a step whenever the first of its optimizers does.
    """

    def __init__(self) -> None:
        self.steps = 0
        self.passes = 0
        """The number of passes over a loader in which the program has taken a step."""
        self.current: Pass | None = None
        """The pass that the latest step has trained on, or None if no single loader supplies it."""
        self.latest_draw = Draw([], 0)
        """The latest batch that the training loader has delivered."""
        self.draws: list[Draw] = []
        """All those that its latest pass has delivered since the latest step."""
        self.step_draws: list[Draw] = []
        """The same for the latest step that had any."""
        self.losses: deque[Tensor] = deque(maxlen=2)
        """Those of the latest backward passes."""
        self._modules = weakref.WeakValueDictionary[int, nn.Module]()
        self._module_numbers = itertools.count()
        self._optimizers = weakref.WeakKeyDictionary[Optimizer, _OptimizerUse]()
        self._known_optimizers = weakref.WeakSet[Optimizer]()
        self._deliveries: dict[Pass, tuple[Draw, _Mode]] = {}  # since the latest step
        self._delivery_counts: Counter[Pass] = Counter()  # likewise
        self._previous_passes: set[Pass] = set()
        self._has_several_loaders = False
        self._steps_without_batch = 0
        self._training_mode: _Mode = ()
        self._mode_shows_training = True
        self._max_step_draws = 0
        self._stage: Stage | None = None

    def add_module(self, module: nn.Module) -> None:
        """Remembers a new module. Their order is equal on all machines."""
        self._modules[next(self._module_numbers)] = module

    def modules(self) -> list[nn.Module]:
        """Returns the modules that are alive."""
        return list(self._modules.values())

    @property
    def stage(self) -> Stage:
        """What the loop trains on which data. It is a new object after every change."""
        if self._stage is None:
            trained = [tensor for use in self._optimizers.values() for tensor in use.trained]
            self._stage = Stage(list(self._optimizers), trained, self.modules, self.current)
            self._training_mode = self._mode()
        return self._stage

    def release_stage(self) -> bool:
        """Drops the references to the program's models, and returns whether there were any."""
        stage, self._stage = self._stage, None
        return stage is not None

    def is_in(self, stage: Stage) -> bool:
        """Returns whether `stage` is still the current one."""
        return stage is self._stage

    @property
    def step_samples(self) -> int:
        """The samples of the latest step, or 1 if the program draws its batches by other means."""
        return sum(len(draw.indices) for draw in self.step_draws) or 1

    def number_of(self, pass_: Pass) -> int:
        """Returns the number that a pass has, or gets with its first step."""
        return pass_.number or self.passes + 1

    def expects_step(self, pass_: Pass) -> bool:
        """Returns whether the program is about to train on a batch of `pass_`.

        That excludes an evaluation on the training loader, which changes the mode of the model or
        of autograd. A pass that is under way counts in any mode, because a trainer may load its
        next batch before it returns from an evaluation to training mode.
        """
        if pass_ is self.current:
            return True
        is_known = self._mode_shows_training and self._is_training_data(pass_)
        return is_known and self._mode() == self._training_mode

    def record_batch(self, pass_: Pass, draw: Draw) -> None:
        """Records that the program has received a batch."""
        if self.expects_step(pass_):
            if pass_ not in self._deliveries:
                self.draws = []
            self.latest_draw = draw
            self.draws.append(draw)
            if not pass_.number and len(self.draws) > 2 * self._max_step_draws + 2:
                self._distrust_mode(pass_)
        self._deliveries.pop(pass_, None)  # the latest one must come last
        self._deliveries[pass_] = draw, self._mode()
        self._delivery_counts[pass_] += 1

    def _distrust_mode(self, pass_: Pass) -> None:
        """Lets passes count only from their first step on, because this one has none."""
        self._mode_shows_training = False
        draws = [draw for draw in (*self.draws, *pass_.in_flight) if not draw.is_assigned]
        if missing := sum(draw.batch_size - len(draw.indices) for draw in draws):
            print_notice(
                f"warning: the program is reading its training loader without training, and "
                f"{format_count(missing, 'sample')} of this pass went to helpers. Later passes are "
                "complete. To avoid this, evaluate after model.eval() or under torch.no_grad()"
            )
        self.draws = []

    def record_step(self, optimizer: Optimizer) -> bool:
        """Records that `optimizer` begins a step, and returns whether that is one of the loop."""
        use = self._update_parameters(optimizer)
        use.repeats = use.repeats + 1 if use.step == self.steps else 0
        use.step = self.steps
        if len(self._optimizers) > 1 and not self._leads(optimizer, use):
            return False
        self.steps += 1
        self._update_pass()
        return True

    def _leads(self, optimizer: Optimizer, use: _OptimizerUse) -> bool:
        """Returns whether `optimizer` is the first of several, and forgets those that are idle."""
        first = next(iter(self._optimizers))
        if optimizer is not first:
            if use.repeats > MAX_IDLE_STEPS:
                self._forget(first)
            return False
        for other, other_use in list(self._optimizers.items()):
            if self.steps - other_use.step >= MAX_IDLE_STEPS:
                self._forget(other)
        return True

    def _update_parameters(self, optimizer: Optimizer) -> _OptimizerUse:
        use = self._optimizers.get(optimizer)
        count = sum(len(group["params"]) for group in optimizer.param_groups)
        is_known = use is not None and count == len(use.trained) + len(use.frozen)
        if use is not None and is_known and not any(map(_is_trained, use.frozen)):
            return use

        parameters = optimizer_parameters([optimizer])
        if optimizer not in self._known_optimizers:
            self._known_optimizers.add(optimizer)
            # A new optimizer replaces those with the same parameters, unless they step again.
            ids = set(map(id, parameters))
            for other, other_use in list(self._optimizers.items()):
                if not ids.isdisjoint(map(id, other_use.trained)):
                    self._forget(other)
        trained = [parameter for parameter in parameters if _is_trained(parameter)]
        frozen = [parameter for parameter in parameters if not _is_trained(parameter)]
        use = self._optimizers[optimizer] = _OptimizerUse(trained, frozen, self.steps)
        self._stage = None
        return use

    def _forget(self, optimizer: Optimizer) -> None:
        del self._optimizers[optimizer]
        self._stage = None

    def _update_pass(self) -> None:
        """Finds the pass that has supplied the step that begins."""
        deliveries = {
            pass_: delivery
            for pass_, delivery in self._deliveries.items()
            if not self._is_evaluation(pass_)
        }
        self._deliveries = {}
        self._delivery_counts.clear()
        draws, self.draws = self.draws, []
        if not deliveries:  # a trainer may load ahead, or take several steps on one batch
            self._steps_without_batch += 1
            if self._steps_without_batch > MAX_IDLE_STEPS:
                self._set_pass(None)
            return
        self._steps_without_batch = 0

        # An evaluation lies between two steps, whereas a second training loader supplies many.
        continued = self._previous_passes.intersection(deliveries)
        still_several = self._has_several_loaders and len(deliveries) > 1
        self._has_several_loaders = len(continued) > 1 or still_several
        self._previous_passes = set(deliveries)
        *_, latest = list(filter(self._is_training_data, deliveries)) or deliveries
        if self._has_several_loaders or not latest.is_indexed:
            self._set_pass(None)
            return

        self._set_pass(latest)
        self.latest_draw, self._training_mode = deliveries[latest]
        self.step_draws = draws or [self.latest_draw]
        self._max_step_draws = max(self._max_step_draws, len(draws))
        if not latest.number:
            self.passes += 1
            latest.number = self.passes

    def _set_pass(self, pass_: Pass | None) -> None:
        if pass_ is None:
            is_same = self.current is None
            self.step_draws = []
        else:
            is_same = self._is_training_data(pass_)
        if not is_same:
            self._stage = None
        self.current = pass_

    def _is_training_data(self, pass_: Pass) -> bool:
        return self.current is not None and pass_.source == self.current.source

    def _is_evaluation(self, pass_: Pass) -> bool:
        """Returns whether other data than the loop's was read completely between two steps."""
        if self.current is None or pass_.number or self._is_training_data(pass_):
            return False
        if pass_.is_endless:
            return self._delivery_counts[pass_] >= pass_.length
        return pass_.is_exhausted

    def _mode(self) -> _Mode:
        layers = () if self._stage is None else self._stage.layers
        return torch.is_grad_enabled(), *(layer.training for layer in layers)


def _is_trained(parameter: Tensor) -> bool:
    # Some loops require gradients only during the backward pass.
    return parameter.requires_grad or parameter.grad is not None
