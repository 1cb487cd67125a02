"""The exponential moving average (EMA) of the model weights that `--ema` enables."""

from __future__ import annotations

import copy
from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim.swa_utils import get_ema_multi_avg_fn


class MovingAverage:
    """An exponential moving average of a model's parameters and buffers.

    Only the training thread may use it.

    Every rank keeps one, because any rank may end up writing the results. After n steps the
    effective decay is min(decay, (1 + n) / (10 + n)), so that the random initialization fades
    quickly, as in TensorFlow's ExponentialMovingAverage.
    """

    def __init__(self, model: nn.Module, decay: float):
        self._source = model
        self._decay = decay
        self._steps = 0
        self.model = copy.deepcopy(model)
        """A copy of the model that holds the averaged weights."""

    @torch.no_grad()
    def update(self) -> None:
        """Blends the model's current weights into the moving average.

        Call it after every optimizer step.
        """
        averages = []
        values = []
        for average, value in zip(_tensors(self.model), _tensors(self._source), strict=True):
            if self._steps and average.is_floating_point():
                averages.append(average)
                values.append(value)
            else:  # the first step, or an integer buffer such as BatchNorm's counter
                average.copy_(value)
        if averages:
            decay = min(self._decay, (1 + self._steps) / (10 + self._steps))
            get_ema_multi_avg_fn(decay)(averages, values, None)
        self._steps += 1

    def reset_to_model(self) -> None:
        """Restarts the average from the current weights, after a recovery from divergence."""
        self._steps = 0
        self.update()

    def state_dict(self) -> dict[str, Any]:
        """Returns the averaged weights and the step count for a checkpoint."""
        return {"steps": self._steps, "model": self.model.state_dict()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restores the averaged weights and the step count from a checkpoint."""
        self._steps = state["steps"]
        self.model.load_state_dict(state["model"])


def _tensors(model: nn.Module) -> list[Tensor]:
    return [*model.parameters(), *model.buffers()]
