"""Lets each rank's optimizer step with other hyperparameters than its user's, who never sees them.

core/momentum.py says which these are, and why.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch.optim import Optimizer

from lasgd.core.momentum import BoostStrength, Hyperparameters, local_hyperparameters
from lasgd.runtime.lifecycle.component import Component


class HyperparameterOverride(Component):
    """Gives optimizers a rank's hyperparameters for the duration of each step.

    Between two steps `param_groups` hold the user's numbers, which schedulers, logs and checkpoints see.
    """

    def __init__(self, optimizers: Sequence[Optimizer], ranks: int, of_mean: float, boost: BoostStrength = 0.0):
        self._ranks, self._of_mean = ranks, of_mean
        self._boost: BoostStrength = boost
        self._users: dict[int, list[dict[str, Any]]] = {}
        self._handles = []
        for optimizer in optimizers:
            # A compiled step would compile the hooks too, and anew for each learning rate.
            before: Any = torch.compiler.disable(self._before)
            after: Any = torch.compiler.disable(self._after)
            self._handles += [optimizer.register_step_pre_hook(before), optimizer.register_step_post_hook(after)]
            self._handles.append(optimizer.register_state_dict_pre_hook(self._restore))

    def set_members(self, members: Sequence[int]) -> None:
        """From the next step on, these ranks take part."""
        self._ranks = len(members)

    def close(self) -> None:
        """Leaves the optimizers alone from now on. May be called twice."""
        for handle in self._handles:
            handle.remove()
        self._handles = []

    def _before(self, optimizer: Optimizer, args: Any, kwargs: Any) -> None:
        self._restore(optimizer)
        users = self._users[id(optimizer)] = []
        for group in optimizer.param_groups:
            changed = local_hyperparameters(
                group, self._ranks, self._of_mean, is_decoupled=_decouples_decay(optimizer, group), boost=self._boost
            )
            users.append({name: group[name] for name in changed})
            group.update(changed)

    def _after(self, optimizer: Optimizer, args: Any, kwargs: Any) -> None:
        self._restore(optimizer)

    def _restore(self, optimizer: Optimizer) -> None:
        """Gives the user's numbers back; after a step that raised an error, which runs no post hook, too."""
        for group, users in zip(optimizer.param_groups, self._users.pop(id(optimizer), ()), strict=False):
            group.update(users)


def _decouples_decay(optimizer: Optimizer, group: Hyperparameters) -> bool:
    """Whether the optimizer shrinks the weights by lr times weight decay, as AdamW does, and most newer ones."""
    by_class = not isinstance(optimizer, torch.optim.Adam | torch.optim.NAdam | torch.optim.RAdam | torch.optim.Adamax)
    return group.get("decoupled_weight_decay", by_class)
