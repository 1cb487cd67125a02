"""Observes the program's gradients for the facts that the update rule needs.

ClippingMonitor    by how much clipping shortens the steps of SGD
GradientCounter    how often a parameter has a gradient
"""

from __future__ import annotations

import math
import statistics
from collections import deque
from collections.abc import Iterable, Sequence

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from lasgd.averaging.optimizer.inspection import find_instances, optimizer_parameters
from lasgd.system.devices import HostCopy

INTERVAL_STEPS = 4
"""The steps from one measurement to the next."""
MIN_TOLERANCE = 1e-4
"""The relative rounding error of a norm that is summed in float32."""


class ClippingMonitor:
    """Measures by how much gradient clipping shortens the steps of SGD, without a GPU sync.

    A rank's gradient has more noise than the mean gradient, so clipping its norm shortens it more
    than it would under DDP. The program may clip with any function, so the monitor watches the
    result:

    - One gradient is measured after the backward pass and again at the step, which gives the
      factor.
    - The scale of a GradScaler is divided out.
    - The program may divide gradients for other reasons. So the factor counts only if the norm of
      all gradients is the same as in the previous measurement, which nothing but clipping
      achieves.
    - A step with a lower norm than its neighbour was not clipped. Its factor is that of the
      program's own division, as by the number of accumulated batches, and is divided out too.
    """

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
    # In the drop-in, `get_total_norm` returns an estimate of DDP's norm instead.
    norms = [norm.to(gradients[0].device) for norm in torch._foreach_norm(list(gradients))]
    return torch.linalg.vector_norm(torch.stack(norms)).float()


RECENT_GRADIENTS = 7
"""The number of recent intervals between a parameter's gradients that the estimate uses."""


class GradientCounter:
    """Tracks the parameters that have lacked a gradient in some step."""

    def __init__(self) -> None:
        self.probabilities: dict[int, float] = {}
        """The probability of a gradient in a step, by the id of a parameter that has lacked one."""
        # The recent numbers of steps between a parameter's gradients. The last is still growing.
        self._intervals: dict[int, deque[int]] = {}

    def count(self, parameters: Iterable[Tensor]) -> None:
        """Counts a step of these parameters."""
        for parameter in parameters:
            if parameter.grad is not None:
                if self._intervals and (key := id(parameter)) in self._intervals:
                    self.probabilities[key] = _probability(self._intervals[key])
                    self._intervals[key].append(1)
            elif parameter.requires_grad:
                key = id(parameter)
                intervals = self._intervals.setdefault(key, deque([1], RECENT_GRADIENTS))
                intervals[-1] += 1
                # No interval is complete yet, but the next gradient needs an estimate too.
                if len(intervals) == 1:
                    self.probabilities[key] = _probability(intervals)


def _probability(intervals: Sequence[int]) -> float:
    # Equal intervals are a schedule that all ranks follow. Under DDP, either all ranks would have a
    # gradient or none, as for an ordinary parameter.
    if len(intervals) > 1 and len(set(intervals)) == 1:
        return 1.0
    median = statistics.median_low(intervals)
    if median == 1:
        return 1.0
    # The intervals are geometrically distributed, so (1 - probability) ** median = 1/2. Each
    # distinct result needs a parameter group of its own, and rounding keeps them few.
    return max(0.01, round(1 - 0.5 ** (1 / median), 2))
