"""Puts other values into an optimizer's parameter groups for the duration of one step.

Nothing else in lasgd writes a hyperparameter of the program, so its schedulers, logs and
checkpoints see its own values between two steps.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from torch.optim import Optimizer

TEMPORARY = "lasgd_temporary"
"""The key that marks a parameter group which exists only during a step."""


class Substitution:
    """Remembers the program's values until `undo`."""

    def __init__(self, optimizer: Optimizer):
        self._optimizer = optimizer
        self._originals: list[tuple[dict[str, Any], dict[str, Any]]] = []  # each with its group
        self._rates: dict[int, tuple[Any, int]] = {}  # that were put in, by the id of the group

    def replace(self, group: dict[str, Any], values: Mapping[str, Any]) -> None:
        """Gives a parameter group these values. Call it at most once for each group."""
        self._originals.append((group, {name: group[name] for name in values}))
        group.update(values)
        if "lr" in values:
            self._rates[id(group)] = _read_rate(group)

    def add_group(self, group: Mapping[str, Any]) -> None:
        """Appends a temporary parameter group."""
        self._optimizer.param_groups.append({**group, TEMPORARY: True})

    def read_original_groups(self) -> list[dict[str, Any]]:
        """Returns copies of the replaced groups as the program knows them."""
        return [group | originals for group, originals in self._originals]

    def keep_changed_rates(self) -> bool:
        """Exempts the learning rates that the step has changed from `undo`. Returns if any has."""
        has_changed = False
        for group, originals in self._originals:
            if "lr" not in originals:
                continue
            rate, version = self._rates[id(group)]
            new_rate, new_version = _read_rate(group)
            if new_rate is not rate or new_version != version:
                del originals["lr"]
                has_changed = True
        return has_changed

    def undo(self) -> None:
        """Restores the program's groups and values."""
        groups = self._optimizer.param_groups
        # The list is changed in place, because the program may hold a reference to it.
        groups[:] = [group for group in groups if TEMPORARY not in group]
        for group, originals in self._originals:
            group.update(originals)


def _read_rate(group: Mapping[str, Any]) -> tuple[Any, int]:
    """Returns the learning rate, and if it is a tensor, the count of its in-place operations."""
    return group["lr"], getattr(group["lr"], "_version", 0)
