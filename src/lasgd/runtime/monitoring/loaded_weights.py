"""Notices weights that are loaded in the middle of a run, because the mean of all ranks takes them for a local step."""

from __future__ import annotations

import warnings
from typing import Any

from torch import nn

from lasgd.core.replica import Replica
from lasgd.runtime.lifecycle.component import Component
from lasgd.runtime.lifecycle.optimizer_hooks import ModelHook


class LoadedWeights(Component):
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
        if not self._has_begun or self._replica.is_frozen or self._replica.holds_other_values:
            return
        warnings.warn(
            "weights were loaded into the model in the middle of the run. The mean of all ranks takes the difference "
            "for something that this rank has learnt, and goes on in that direction. To evaluate other weights, do so "
            "within `with averaging.other_weights():`. To go back to earlier ones, end this averaging, load them, and "
            "attach anew",
            stacklevel=4,
        )
