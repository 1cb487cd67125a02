"""Optimizer hooks that substitute the local hyperparameters of core/momentum.py for the duration of each step."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch.optim import Optimizer

from lasgd.core.momentum import BoostStrength, Hyperparameters, local_hyperparameters
from lasgd.runtime.lifecycle.component import Component


class HyperparameterOverride(Component):
    """Overrides learning rate, momentum and weight decay during each `optimizer.step()`, and restores them afterwards.

    Schedulers, logs and checkpoints therefore always see the user's values in `param_groups`.
    """

    def __init__(self, optimizers: Sequence[Optimizer], ranks: int, outer_momentum: float, boost: BoostStrength = 0.0):
        self._ranks, self._outer_momentum = ranks, outer_momentum
        self._boost: BoostStrength = boost
        self._originals: dict[int, list[dict[str, Any]]] = {}
        self._handles = []
        for optimizer in optimizers:
            # A compiled step would otherwise trace the hooks, and recompile for every learning rate.
            before: Any = torch.compiler.disable(self._override)
            after: Any = torch.compiler.disable(self._restore)
            self._handles += [optimizer.register_step_pre_hook(before), optimizer.register_step_post_hook(after)]
            self._handles.append(optimizer.register_state_dict_pre_hook(self._restore))

    def set_members(self, members: Sequence[int]) -> None:
        """Updates the world size by which hyperparameters are scaled, from the next step on."""
        self._ranks = len(members)

    def close(self) -> None:
        """Removes the optimizer hooks. It is safe to call this more than once."""
        for handle in self._handles:
            handle.remove()
        self._handles = []

    def _override(self, optimizer: Optimizer, args: Any, kwargs: Any) -> None:
        self._restore(optimizer)
        originals = self._originals[id(optimizer)] = []
        for group in optimizer.param_groups:
            overrides = local_hyperparameters(
                group,
                self._ranks,
                self._outer_momentum,
                is_decoupled=_decouples_decay(optimizer, group),
                boost=self._boost,
            )
            originals.append({name: group[name] for name in overrides})
            group.update(overrides)

    def _restore(self, optimizer: Optimizer, *_: Any) -> None:
        """Restores the user's hyperparameters. Also called before a step, because a failed step runs no post hook."""
        for group, originals in zip(optimizer.param_groups, self._originals.pop(id(optimizer), ()), strict=False):
            group.update(originals)


def _decouples_decay(optimizer: Optimizer, group: Hyperparameters) -> bool:
    """Returns whether the optimizer uses decoupled weight decay, as AdamW and most newer optimizers do."""
    by_class = not isinstance(optimizer, torch.optim.Adam | torch.optim.NAdam | torch.optim.RAdam | torch.optim.Adamax)
    return group.get("decoupled_weight_decay", by_class)
