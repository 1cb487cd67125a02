"""Notices parameters that optimizers get after `attach`. Nobody averages them, so the ranks' copies would differ."""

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
    """Used by the communicator."""

    def __init__(self, model: nn.Module, optimizers: Sequence[Optimizer], replica: Replica, lifecycle: Lifecycle):
        self._model, self._optimizers, self._replica, self._lifecycle = model, optimizers, replica, lifecycle
        self._known = {id(parameter): parameter for parameter in self._parameters()}

    def check(self) -> None:
        """Raises ConfigurationError if there are any. Called in every round, so it counts before it looks."""
        count = sum(len(group["params"]) for optimizer in self._optimizers for group in optimizer.param_groups)
        if count == len(self._known):
            return
        # What has been put in the place of an averaged parameter is averaged there.
        held = self._known.keys() | {id(place.tensor()) for place in self._replica.layout.slots}
        for parameter in self._parameters():
            if parameter.requires_grad and id(parameter) not in held:
                names = [repr(name) for name, own in tuple(self._model.named_parameters()) if own is parameter]
                which = names[0] if names else f"of shape {tuple(parameter.shape)}"
                raise ConfigurationError(
                    f"{self._lifecycle.where}: the parameter {which} has been given to an optimizer since lasgd.attach "
                    "was called, and would not be averaged. End this averaging, and attach anew after adding it"
                )

    def _parameters(self) -> Iterator[nn.Parameter]:
        for optimizer in self._optimizers:
            for group in optimizer.param_groups:
                yield from tuple(group["params"])


class WeightLoadingMonitor(Component):
    """Warns if the model's `load_state_dict` is called between two local steps."""

    def __init__(self, model: nn.Module, replica: Replica):
        self._replica, self._has_begun = replica, False
        self._handle = model.register_load_state_dict_post_hook(ModelHook(self._see))

    def begin(self) -> None:
        """Until now a checkpoint could be loaded."""
        self._has_begun = True

    def close(self) -> None:
        """Looks no longer."""
        self._handle.remove()

    def _see(self, model: nn.Module, keys: Any) -> None:
        if not self._has_begun or self._replica.is_frozen or self._replica.has_swapped_weights:
            return
        warnings.warn(
            "weights were loaded into the model in the middle of the run. The mean of all ranks takes the difference "
            "for something that this rank has learnt, and goes on in that direction. To evaluate other weights, do so "
            "within `with averaging.other_weights():`. To go back to earlier ones, end this averaging, load them, and "
            "attach anew",
            stacklevel=4,
        )
