"""Corrects a rank's gradients for its drift from the other ranks, if they are weighted by shard.

On different data, a rank's gradient stays large while the mean gradient shrinks. Every pause of one
rank then moves the mean, and Adam, which divides by the rank's gradient, stalls. A control variate
h cancels the persistent difference:

    communicator      h <- DECAY h + GAIN (m - s) / (lr T)
    training thread   g <- g - rms(g) h               Adam and Muon; per tensor, where g is not zero
                      g <- g - (1 - momentum) h       SGD

m is the mean, s the weights that were sent, and T the number of local steps per cycle.

The h of all ranks must sum to zero, or they act as a constant gradient on the mean. The differences
m - s sum to zero, so it suffices that all ranks start from h = 0 in the same round: the first round
in which all ranks are ready, and again after a membership change.

Source: X. Liang et al., "Variance Reduced Local SGD with Lower Communication Complexity" (2019),
arXiv 1912.12844. Differences: rms(g) / lr converts Adam's steps to gradients, and the decay forgets
errors in the sum of all h.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from lasgd.averaging.interface.status import RankRequestFlags
from lasgd.averaging.model.replica import Replica
from lasgd.averaging.optimizer.step_hooks import Order, StepStage, add_stage, remove_stage
from lasgd.averaging.tensors.flat_layout import real_view
from lasgd.averaging.tensors.fragment_views import FragmentViews
from lasgd.averaging.update_rule.families import RMSPROP, Family, family_of
from lasgd.averaging.update_rule.hyperparameters import first_momentum
from lasgd.elastic.monitoring.component import RunComponent
from lasgd.elastic.progress.weighting import ShardWeighting
from lasgd.system import devices

GAIN = 0.25
DECAY = 0.99
MIN_CYCLE_STEPS = 2.5
"""The lower bound of T, the number of local steps per cycle."""
LR_DECAY = 0.9
"""The drift stems from earlier steps, so the learning rate by which it is divided decays by at most
this factor per step."""


class DriftCorrection(RunComponent, StepStage):
    """Corrects the gradients of SGD and Adam-like optimizers.

    The control variate h takes as much memory as the optimizers' parameters. Only the communicator
    writes h. The training thread reads it without a lock, as old and new elements are both valid.
    On MPS, h is on the host, and is copied in every step.
    """

    def __init__(
        self, optimizers: Sequence[Optimizer], replica: Replica, weighting: ShardWeighting
    ):
        """Adds itself to the optimizers' steps, where it sees the local learning rates."""
        self._replica = replica
        self._weighting = weighting
        self._families = {optimizer: family_of(optimizer) for optimizer in optimizers}
        self._states: dict[Tensor, tuple[Tensor, float]] = {}  # h and lr of each parameter
        self._first_step: int | None = None  # the step that allocates h
        self._lr_scale: float | None = None  # of the current step, if that is corrected
        for optimizer in optimizers:
            add_stage(optimizer, Order.DRIFT_CORRECTION, self)

    def close(self) -> None:
        """Removes the optimizer hooks and frees the memory."""
        for optimizer in self._families:
            remove_stage(optimizer, self)
        self._states = {}

    def reset(self) -> None:
        """Resets the control variates, which no longer sum to zero once a rank is lost."""
        with self._replica.fences.side_stream():
            # The list is a copy, because the training thread may add entries meanwhile.
            for variate, _ in list(self._states.values()):
                variate.zero_()

    def add_drift(self, views: FragmentViews, read_correction: Callable[[int], Tensor]) -> None:
        """Accumulates the distance between a snapshot and its mean, on the communicator thread."""
        if not self._weighting.corrects_drift:
            return
        correction = read_correction(0)
        cycle_steps = self._weighting.steps_per_round * len(self._replica.fragments)
        cycle_steps = max(MIN_CYCLE_STEPS, cycle_steps)
        offset = views.fragment.begin  # of `correction` in the flat layout
        for group in views.parameter_groups:
            for rows in group.rows:
                variate, lr = self._states.get(rows.slot.tensor(), (None, 0.0))
                if variate is None or not lr:
                    continue
                drift = correction[rows.begin - offset : rows.end - offset].view(rows.shape)
                variate_rows = rows.view(real_view(variate))
                variate_rows.mul_(DECAY)
                drift.mul_(GAIN / (lr * cycle_steps))
                variate_rows.add_(drift.to(variate_rows))

    def before_step(self, optimizer: Optimizer, has_closure: bool) -> None:
        """Corrects the gradients, if they exist yet."""
        self._lr_scale = None
        if self._weighting.is_enabled:
            self._lr_scale = self._weighting.scale(self._replica.counters.rank)
        if not has_closure:
            self.after_closure(optimizer)

    def after_closure(self, optimizer: Optimizer) -> None:
        """Corrects the gradients."""
        if self._lr_scale is not None:
            self._correct(optimizer, self._lr_scale)

    @torch.no_grad()
    def _correct(self, optimizer: Optimizer, lr_scale: float) -> None:
        family = self._families[optimizer]
        if family is not RMSPROP and family.momentum != "none":
            for group in optimizer.param_groups:
                # Without this rank's factor, all ranks divide by the same rate, so the h sum to 0.
                lr = float(group["lr"]) / lr_scale
                for parameter in group["params"]:
                    self._correct_parameter(parameter, group, family, lr)

        # The first step has only allocated h. After the second, this rank tells the others that it
        # is ready.
        counters = self._replica.counters
        if self._first_step is None:
            self._first_step = counters.local_steps
        counters.request(RankRequestFlags.CORRECT_DRIFT, counters.local_steps > self._first_step)

    def _correct_parameter(
        self, parameter: Tensor, group: dict[str, Any], family: Family, lr: float
    ) -> None:
        gradient = parameter.grad
        if gradient is None or gradient.is_sparse:
            return
        if parameter not in self._states:
            # A learning rate of 0 keeps the communicator away until the zeros have been written.
            device = parameter.device
            if devices.is_single_threaded(device):
                device = devices.CPU
            self._states[parameter] = torch.zeros_like(parameter, device=device), 0.0
            self._replica.fences.after_training()
            return
        variate, earlier_lr = self._states[parameter]
        self._states[parameter] = variate, max(lr, LR_DECAY * earlier_lr)
        variate = variate.to(gradient.device)

        if not family.is_normalized:
            gradient.sub_(variate, alpha=1 - first_momentum(group))
            return
        norm_dtype = torch.promote_types(gradient.dtype, torch.float32)
        norm = torch.linalg.vector_norm(gradient, dtype=norm_dtype)
        # Adam would turn even a tiny correction of an unused element into a full step.
        masked = variate * (gradient != 0)
        gradient.addcmul_(masked, norm, value=-1 / math.sqrt(gradient.numel() or 1))
