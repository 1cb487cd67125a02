"""Removes from a rank's gradients the part that pulls it away from the other ranks, when ranks are weighted by shard.

On different data, a rank's gradient stays large while the mean gradient shrinks. Every pause of one
rank then moves the mean, and Adam, which divides by the rank's gradient, stalls. A control variate
h cancels the persistent difference:

    communicator      h <- DECAY h + GAIN (m - s) / (lr T)      m: the mean, s: the weights sent, T: steps per cycle
    training thread   g <- g - rms(g) h                         for each tensor, where g is not zero; Adam and Muon
                      g <- g - (1 - momentum) h                 SGD

The h of all ranks must sum to zero, or they act as a constant gradient on the mean. The m - s do,
so it suffices that all ranks start from zero in the same round: the first in which all are ready,
and again after a membership change.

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

from lasgd.library.core.flat_layout import real_view
from lasgd.library.core.fragment_views import FragmentViews
from lasgd.library.core.outer_momentum import is_normalized
from lasgd.library.core.replica import Replica
from lasgd.library.core.shard_weighting import ShardWeighting
from lasgd.library.runtime.lifecycle.component import RuntimeComponent
from lasgd.library.runtime.optimizer.optimizer_hooks import wrap_closure

GAIN = 0.25
DECAY = 0.99
MIN_CYCLE_STEPS = 2.5
LR_DECAY = 0.9
"""The drift stems from earlier steps, so the learning rate by which it is divided falls by at most
this per step."""


class DriftCorrection(RuntimeComponent):
    """Corrects the gradients of SGD and Adam-like optimizers.

    It stores one copy of their parameters once it is active.

    Only the communicator writes h. The training thread reads it without a lock, as old and new
    elements are both valid.
    """

    def __init__(
        self, optimizers: Sequence[Optimizer], replica: Replica, weighting: ShardWeighting
    ):
        """Create it after the HyperparameterOverride, so that its hooks see the local learning rates."""
        self._replica = replica
        self._weighting = weighting
        self._states: dict[Tensor, tuple[Tensor, float]] = {}  # h and lr of each parameter
        self._first_step: int | None = None  # the first one with weighting, which allocates h
        hook: Any = torch.compiler.disable(self._before_step)
        self._handles = [optimizer.register_step_pre_hook(hook) for optimizer in optimizers]

    def close(self) -> None:
        """Removes the optimizer hooks and frees the memory."""
        for handle in self._handles:
            handle.remove()
        self._states = {}

    def set_members(self, members: Sequence[int]) -> None:
        """Resets h, because that of a lost rank is missing from the sum."""
        with self._replica.fences.side_stream():
            for history, _ in list(self._states.values()):
                history.zero_()

    def add_drift(self, views: FragmentViews, get_mean: Callable[[], Tensor]) -> None:
        """Accumulates the distance between a snapshot and its mean, on the communicator thread."""
        if not self._weighting.corrects_drift:
            return
        mean = get_mean()
        steps = max(MIN_CYCLE_STEPS, self._weighting.steps_per_round * len(self._replica.fragments))
        for group in views.parameter_groups:
            for rows, sent in zip(group.rows, group.sent, strict=True):
                history, lr = self._states.get(rows.slot.tensor(), (None, 0.0))
                if history is not None and lr:
                    drift = mean[
                        rows.begin - views.fragment.begin : rows.end - views.fragment.begin
                    ].view_as(sent)
                    part = rows.view(real_view(history))
                    part.mul_(DECAY).add_((drift - sent).mul_(GAIN / (lr * steps)).to(part))

    def _before_step(
        self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> Any:
        if (scale := self._weighting.scale(self._replica.counters.rank)) is None:
            return None

        def corrected(
            closure: Callable[[], Any],
        ) -> Any:  # the gradients do not exist until the closure has run
            loss = closure()
            self._correct(optimizer, scale)
            return loss

        if not any(map(callable, (kwargs.get("closure"), *args[1:2]))):
            self._correct(optimizer, scale)
        return wrap_closure(args, kwargs, corrected)

    @torch.no_grad()
    def _correct(self, optimizer: Optimizer, scale: float) -> None:
        for group in (
            group
            for group in optimizer.param_groups
            if is_normalized(group) or "dampening" in group
        ):
            lr = float(group["lr"]) / scale
            for parameter in group["params"]:
                if (gradient := parameter.grad) is None or gradient.is_sparse:
                    continue
                # lr 0 keeps the communicator away until the zeros are written
                if parameter not in self._states:
                    self._states[parameter] = torch.zeros_like(parameter), 0.0
                    continue
                history, earlier_lr = self._states[parameter]
                self._states[parameter] = history, max(lr, LR_DECAY * earlier_lr)
                if not is_normalized(group):
                    gradient.sub_(history, alpha=1 - group["momentum"])
                    continue
                rms = torch.linalg.vector_norm(
                    gradient, dtype=torch.promote_types(gradient.dtype, torch.float32)
                )
                # Adam would turn even a tiny correction of an unused element into a full step.
                gradient.addcmul_(
                    history * (gradient != 0), rms, value=-1 / math.sqrt(gradient.numel() or 1)
                )
        counters = self._replica.counters
        if self._first_step is None:
            self._first_step = counters.local_steps
        counters.can_correct_drift = counters.local_steps > self._first_step
