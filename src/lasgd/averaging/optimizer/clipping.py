"""Measures by how much gradient clipping shortens the steps of SGD.

A rank's gradient has more noise than the mean gradient, so clipping its norm shortens it more than
it would under DDP. The program may clip with any function, so the monitor watches the result:

- One gradient is measured after the backward pass and again at the step, which gives the factor.
- The scale of a GradScaler is divided out.
- The program may divide gradients for other reasons. So the factor counts only if the norm of all
  gradients is the same as in the previous measurement, which nothing but clipping achieves.
- A step with a lower norm than its neighbour was not clipped. Its factor is that of the program's
  own division, as by the number of accumulated batches, and is divided out too.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from lasgd.averaging.optimizer.step_hooks import find_instances, optimizer_parameters
from lasgd.system.devices import HostCopy

INTERVAL_STEPS = 4
"""The steps from one measurement to the next."""
MIN_TOLERANCE = 1e-4
"""The relative rounding error of a norm that is summed in float32."""


class ClippingMonitor:
    """Watches the gradients of some optimizers, without synchronizing a GPU."""

    def __init__(self, optimizers: Sequence[Optimizer], clipped: Optimizer | None):
        """Measures the factor for the optimizer `clipped`, and the norm over all `optimizers`."""
        self.factor = 1.0
        """The smaller of the factors by which clipping has divided the last two measured steps."""
        self._optimizers = sorted(optimizers, key=lambda each: each is clipped)
        self._scalers: list[torch.GradScaler] | None = None  # searched once, which takes long
        self._steps = 0
        self._hook: RemovableHandle | None = None
        self._unclipped: tuple[Tensor, Tensor] | None = None  # a parameter, and its gradient's norm
        self._in_flight: HostCopy | None = None
        self._tolerance = MIN_TOLERANCE
        self._previous_ratio = 1.0
        self._previous_norm = math.nan
        self._divisor = 1.0  # by which the program divides the gradients, apart from clipping

    def measure(self) -> None:
        """Measures the gradients, if that is due. Call it once they have been clipped."""
        if self._unclipped is None:
            return
        parameter, unclipped = self._unclipped
        self.close()
        if parameter.grad is None:
            return
        ratio = unclipped / _norm([parameter.grad])
        # The norm takes a pass over all gradients, which a program that does not clip is spared.
        norm = torch.full_like(ratio, math.nan)
        if self._previous_ratio > 1 and self._scalers is None:
            self._scalers = find_instances(torch.GradScaler)
        for scaler in self._scalers or ():
            if (scale := getattr(scaler, "_scale", None)) is not None:  # `get_scale` synchronizes
                ratio = ratio / scale.to(ratio.device)
        if self._previous_ratio > 1:
            norm = _norm([each.grad for each in self._with_gradients()])  # pyright: ignore
        self._tolerance = max(MIN_TOLERANCE, torch.finfo(parameter.dtype).eps)
        self._in_flight = HostCopy(torch.stack([ratio, norm]))

    def step_done(self) -> None:
        """Reads the latest measurement if it has arrived, and prepares the next one."""
        if self._in_flight is not None and self._in_flight.is_complete:
            ratio, norm = self._in_flight.wait().tolist()
            self._in_flight = None
            self._add_measurement(ratio, norm)

        if self._steps % INTERVAL_STEPS == 0 and self._in_flight is None:
            self.close()
            if candidates := self._with_gradients():
                # The output layer comes last, and its gradient is rarely zero.
                self._hook = candidates[-1].register_post_accumulate_grad_hook(self._on_gradient)
        self._steps += 1

    def _add_measurement(self, ratio: float, norm: float) -> None:
        # The divisor lasts, so the rounding of two clipped norms must never pass for a difference.
        margin = 1 + 4 * self._tolerance
        self.factor = 1.0
        if math.isclose(norm, self._previous_norm, rel_tol=self._tolerance):
            self.factor = max(1.0, min(ratio, self._previous_ratio) / self._divisor)
        elif margin * norm < self._previous_norm:
            self._divisor = max(1.0, ratio)
        elif norm > margin * self._previous_norm:  # neither holds for a norm that is NaN
            self._divisor = max(1.0, self._previous_ratio)
        self._previous_ratio = ratio
        self._previous_norm = norm

    def close(self) -> None:
        """Removes the hook of the measurement that is being prepared."""
        if self._hook is not None:
            self._hook.remove()
        self._hook = None
        self._unclipped = None

    def _on_gradient(self, parameter: Tensor) -> None:
        assert parameter.grad is not None
        self._unclipped = parameter, _norm([parameter.grad])

    def _with_gradients(self) -> list[Tensor]:
        # The norm of a sharded gradient would need a collective.
        return [
            parameter
            for parameter in optimizer_parameters(self._optimizers)
            if parameter.requires_grad
            and type(parameter.grad) is Tensor
            and not parameter.grad.is_sparse
        ]


@torch.no_grad()
def _norm(gradients: Sequence[Tensor]) -> Tensor:
    """Returns the joint L2 norm as a float32 scalar, as `clip_grad_norm_` computes it."""
    return torch.nn.utils.get_total_norm(gradients).float()
