"""Detects changes to the model after `attach` that break averaging: added parameters and loaded weights."""

from __future__ import annotations

import warnings
from collections.abc import Iterator, Sequence
from typing import Any

from torch import nn
from torch.optim import Optimizer

from lasgd.core.replica import Replica
from lasgd.errors import ConfigurationError
from lasgd.runtime.lifecycle.component import Component
from lasgd.runtime.lifecycle.optimizer_hooks import ModelHook
from lasgd.runtime.lifecycle.phase import Lifecycle


class AddedParameterCheck:
    """Detects parameters that were added to an optimizer after `attach` and would therefore not be averaged."""

    def __init__(self, model: nn.Module, optimizers: Sequence[Optimizer], replica: Replica, lifecycle: Lifecycle):
        self._model, self._optimizers, self._replica, self._lifecycle = model, optimizers, replica, lifecycle
        self._known = {id(parameter): parameter for parameter in self._parameters()}

    def check(self) -> None:
        """Raises ConfigurationError if an optimizer has gained a trainable parameter. Cheap enough for every round."""
        count = sum(len(group["params"]) for optimizer in self._optimizers for group in optimizer.param_groups)
        if count == len(self._known):
            return
        # A parameter that replaced an averaged one in its module is averaged instead of it.
        covered = self._known.keys() | {id(slot.tensor()) for slot in self._replica.layout.slots}
        for parameter in self._parameters():
            if parameter.requires_grad and id(parameter) not in covered:
                names = [repr(name) for name, other in tuple(self._model.named_parameters()) if other is parameter]
                label = names[0] if names else f"of shape {tuple(parameter.shape)}"
                raise ConfigurationError(
                    f"{self._lifecycle.where}: the parameter {label} has been given to an optimizer since lasgd.attach "
                    "was called, and would not be averaged. Close this averaging, and attach again after adding it"
                )

    def _parameters(self) -> Iterator[nn.Parameter]:
        for optimizer in self._optimizers:
            for group in optimizer.param_groups:
                yield from tuple(group["params"])


class WeightLoadingMonitor(Component):
    """Warns if the model's `load_state_dict` is called between two local steps."""

    def __init__(self, model: nn.Module, replica: Replica):
        self._replica, self._has_begun = replica, False
        self._handle = model.register_load_state_dict_post_hook(ModelHook(self._on_load))

    def begin(self) -> None:
        """Enables the warning about loaded weights. Loading a checkpoint before the first gradient is legitimate."""
        self._has_begun = True

    def close(self) -> None:
        """Removes the `load_state_dict` hook."""
        self._handle.remove()

    def _on_load(self, model: nn.Module, keys: Any) -> None:
        if not self._has_begun or self._replica.is_frozen or self._replica.has_swapped_weights:
            return
        warnings.warn(
            "weights were loaded into the model in the middle of the run. Averaging treats the difference as a "
            "training update, and outer momentum amplifies it. To evaluate other weights, use "
            "`with averaging.other_weights():`. To roll back, close this averaging, load them, and attach again",
            stacklevel=4,
        )
