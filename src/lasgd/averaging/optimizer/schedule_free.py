"""Passes the corrections of the parameters on to the state of a schedule-free optimizer.

Its parameters are y = beta1 x + (1 - beta1) z, where z takes the gradient steps and x is the mean
of all earlier z. If only y were averaged, the ranks' z would drift apart without bound, and so
would the weights x that are evaluated. Source: A. Defazio et al., "The Road Less Scheduled" (2024),
arXiv 2405.15682.
"""

from __future__ import annotations

import torch
from torch import Tensor
from torch.optim import Optimizer

from lasgd.averaging.update_rule.hyperparameters import schedule_free_response


class ScheduleFreeCorrection:
    """Corrects z by as much as explains the correction of y. It keeps a copy of the parameters."""

    def __init__(self, optimizer: Optimizer):
        self._optimizer = optimizer
        self._copies: dict[Tensor, Tensor] = {}
        self._is_saved = False

    @torch.no_grad()
    def save(self) -> None:
        """Copies the parameters after a step, before any correction is applied to them."""
        for parameter in self._optimizer.state:
            if parameter not in self._copies:
                self._copies[parameter] = torch.empty_like(parameter)
            self._copies[parameter].copy_(parameter)
        self._is_saved = True

    @torch.no_grad()
    def apply(self, cycle_steps: float) -> None:
        """Corrects z for the change of the parameters since `save`, unless that has been done."""
        if not self._is_saved:
            return
        self._is_saved = False
        for group in self._optimizer.param_groups:
            response = schedule_free_response(group, cycle_steps)
            for parameter in group["params"]:
                state = self._optimizer.state.get(parameter, {})  # a recovery clears it
                if "z" in state and parameter in self._copies:
                    state["z"].sub_(self._copies[parameter].sub_(parameter), alpha=1 / response)
