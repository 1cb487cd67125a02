"""Finds out whether a program's optimizers follow several objectives, as those of a GAN do."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

import torch
from torch import Tensor
from torch.autograd import Variable
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle, unserializable_hook

from lasgd.averaging.optimizer.graphs import GraphProbe
from lasgd.averaging.optimizer.inspection import optimizer_parameters
from lasgd.averaging.optimizer.reversals import ReversalProbe
from lasgd.averaging.update_rule.hyperparameters import (
    MAX_LOCAL_MOMENTUM,
    Hyperparameters,
    first_momentum,
)
from lasgd.system.threads import is_in_backward

WATCHED_PARAMETERS = 8
"""This many parameters of each optimizer show which backward passes reach it."""


class ObjectiveMonitor:
    """Detects that some optimizers follow several objectives, as those of a GAN do.

    Outer momentum is derived for the descent on one objective. In adversarial training, the
    gradients also rotate around an equilibrium, and momentum turns that into a growing oscillation.
    Source: G. Gidel et al., "Negative Momentum for Improved Game Dynamics", arXiv 1807.04740.

    These facts show several objectives. They follow from the program's code, so all ranks find
    them.

    - The optimizers take turns, with a backward pass between their steps.
    - They step together, but their gradients were completed by different backward passes.
    - Only some groups maximize.
    - The program reverses a gradient (reversals.py).

    Other adversarial programs show none of them. In the ablation, a GAN bears the outer momentum
    with Adam, but not with RMSprop. So only an optimizer with little momentum of its own is left
    unchanged if its backward passes could hide a second objective (graphs.py).
    """

    def __init__(self, optimizers: Sequence[Optimizer]):
        self._optimizers = optimizers
        self._passes = BackwardPassProbe()
        self._steps = Counter[Optimizer]()
        parameters = (_select_watched(optimizer) for optimizer in optimizers)
        self._reversals = ReversalProbe(optimizers, [each for own in parameters for each in own])
        self._reversals.begin()
        groups = (group for optimizer in optimizers for group in optimizer.param_groups)
        self._graphs = GraphProbe(optimizers) if any(map(has_little_momentum, groups)) else None
        self._turn: set[Optimizer] = set()  # the optimizers that have stepped in the current turn
        # The latest turn of each optimizer that has ended, or else its current one.
        self._turns: dict[Optimizer, set[Optimizer]] = {}
        self._last_pass: dict[Optimizer, int] = {}  # that has reached it since its latest step
        self._turn_pass: int | None = None  # that has completed the gradients of the current turn
        self._handles: list[RemovableHandle] = []
        for optimizer in optimizers if len(optimizers) > 1 else ():
            self._watch(optimizer)
        self.has_several = self._has_both_directions()
        """Whether the optimizers are known to follow several objectives."""

    @property
    def doubt(self) -> str:
        """Why the optimizers may follow several objectives although that is not known, or ""."""
        return self._graphs.doubt if self._graphs and not self.has_several else ""

    def _watch(self, optimizer: Optimizer) -> None:
        @unserializable_hook
        def on_gradient(_: Tensor) -> None:
            self._last_pass[optimizer] = torch._C._current_graph_task_id()

        for parameter in _select_watched(optimizer):
            self._handles.append(parameter.register_hook(on_gradient))

    def record_step(self, optimizer: Optimizer) -> None:
        """Records a step of `optimizer` whose gradients have been computed."""
        if len(self._optimizers) > 1:
            self._add_to_turn(optimizer)
        self._steps[optimizer] += 1
        steps = max(self._steps.values())
        if self._graphs:
            self._graphs.record_steps(steps)
        if not is_in_backward():
            self._judge(steps)
        else:  # the step may be a hook of a parameter, whose hooks must not change meanwhile
            Variable._execution_engine.queue_callback(lambda: self._judge(steps))

    def _judge(self, steps: int) -> None:
        self._reversals.end()
        is_reversed = self._reversals.has_found()
        # A reversal may grow from zero, so the probe runs before steps 1, 2, 4, 8 and so on.
        if (steps + 1).bit_count() == 1 and not is_reversed:
            self._reversals.begin()
        self.has_several = is_reversed or self._take_turns() or self._has_both_directions()

    def close(self) -> None:
        """Removes the hooks. It is safe to call this more than once."""
        self._reversals.end()
        if self._graphs:
            self._graphs.close()
        for handle in self._handles:
            handle.remove()

    def _add_to_turn(self, optimizer: Optimizer) -> None:
        own_pass = self._last_pass.pop(optimizer, None)
        has_other_pass = None not in (own_pass, self._turn_pass) and own_pass != self._turn_pass
        if self._passes.has_run() or has_other_pass:
            self._turns.update(dict.fromkeys(self._turn, self._turn))
            self._turn = set()
        self._turn_pass = own_pass
        self._turn.add(optimizer)
        self._turns.setdefault(optimizer, self._turn)

    def _take_turns(self) -> bool:
        # An optimizer may step less often than another, or be skipped by a GradScaler. Its latest
        # turn then still has them all.
        longest_turn = max(map(len, self._turns.values()), default=0)
        return longest_turn < len(self._turns)

    def _has_both_directions(self) -> bool:
        groups = [group for optimizer in self._optimizers for group in optimizer.param_groups]
        return len({bool(group.get("maximize")) for group in groups}) > 1


def has_little_momentum(group: Hyperparameters) -> bool:
    """Returns whether outer momentum would last longer than the momentum of a parameter group."""
    # An Adam with so little gets no outer momentum in the first place.
    if "betas" in group:
        return False
    return (group.get("beta1") or first_momentum(group)) <= MAX_LOCAL_MOMENTUM


def _select_watched(optimizer: Optimizer) -> list[Tensor]:
    trained = [each for each in optimizer_parameters([optimizer]) if each.requires_grad]
    return trained[:: 1 + len(trained) // WATCHED_PARAMETERS]


class BackwardPassProbe:
    """Notices the backward passes of this process, without a hook on any of the program's tensors.

    Autograd numbers its passes consecutively, but reveals a number only during that pass. So the
    probe runs an empty pass of its own, which takes about 30 microseconds and uses no GPU.
    """

    def __init__(self) -> None:
        self._number = -1  # of the probe's latest pass
        with torch.inference_mode(False):
            self._leaf = torch.zeros((), device="cpu", requires_grad=True)
        self._leaf.register_hook(self._read_number)

    def has_run(self) -> bool:
        """Returns whether a backward pass has begun since the previous call."""
        previous = self._number
        torch.autograd.grad(self._leaf, self._leaf)
        return self._number != previous + 1

    def _read_number(self, gradient: torch.Tensor) -> None:
        self._number = torch._C._current_graph_task_id()
