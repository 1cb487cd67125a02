"""An exponential moving average of a rank's replica, which `--ema` asks for."""

from __future__ import annotations

import copy
from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim.swa_utils import get_ema_multi_avg_fn


class MovingAverage:
    """Follows `model`. Used by the training thread.

    Each rank has its own, because any rank may be the one that writes the results of an elastic run. All come close to
    each other, as the replicas do.

    At first less of the average stays in a step, (1 + n) / (10 + n) after n steps, so that the random values with which
    training begins are soon forgotten. Source: the documentation of TensorFlow's ExponentialMovingAverage.
    """

    def __init__(self, model: nn.Module, kept: float):
        """`kept`: the share of the average that stays in a local step."""
        self._followed, self._kept, self._steps = model, kept, 0
        self.model = copy.deepcopy(model)
        """A model with the average in it."""

    @torch.no_grad()
    def step_done(self) -> None:
        """Takes the replica in, at a step boundary."""
        averages, values = [], []
        for own, followed in zip(_tensors(self.model), _tensors(self._followed), strict=True):
            if self._steps and own.is_floating_point():
                averages.append(own)
                values.append(followed)
            else:
                own.copy_(followed)
        if averages:
            kept = min(self._kept, (1 + self._steps) / (10 + self._steps))
            get_ema_multi_avg_fn(kept)(averages, values, None)
        self._steps += 1

    def reset_to_model(self) -> None:
        """Forgets everything, because the replica held NaN or had run away, and starts from its present values."""
        self._steps = 0
        self.step_done()

    def state_dict(self) -> dict[str, Any]:
        """What a checkpoint needs."""
        return {"steps": self._steps, "model": self.model.state_dict()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Goes on from a state."""
        self._steps = state["steps"]
        self.model.load_state_dict(state["model"])


def _tensors(model: nn.Module) -> list[Tensor]:
    return [*model.parameters(), *model.buffers()]
