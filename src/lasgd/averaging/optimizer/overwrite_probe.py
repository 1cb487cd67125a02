"""Detects optimizers that overwrite the parameters from a master copy, and so discard averages."""

from __future__ import annotations

from contextlib import ExitStack

import torch
from torch import Tensor
from torch.optim import Optimizer

from lasgd.averaging.agreement.lifecycle import RunLifecycle
from lasgd.averaging.optimizer.inspection import optimizer_parameters
from lasgd.averaging.optimizer.local_steps import WriteObserver
from lasgd.averaging.optimizer.step_hooks import Order, StepStage, add_stage, remove_stage
from lasgd.errors import ConfigurationError
from lasgd.system.torch_distributed import local_tensor

OFFSET_STEPS = 32
"""The size of the offset that the probe adds, relative to the largest element of the previous
update."""
OFFSET_EPSILONS = 8
"""The offset also includes this many rounding errors of each weight, or it could round to zero."""
MIN_ELEMENTS = 16
"""The preferred minimum size of the probed parameter, because the result is a median."""
MIN_REMAINING = 0.25
"""An optimizer overwrites a parameter if less than this fraction of the offset remains after its
step."""


class OverwriteProbe(StepStage):
    """Adds an offset to a small parameter during an early step, and checks that it is preserved.

    It measures an update in step 2 and adds the offset in step 3. If the outcome is unclear, it
    tries again after step 4, 8, 16 and so on. Only those steps synchronize the GPU. The
    communicator never sees the offset.
    """

    def __init__(self, optimizer: Optimizer, writes: WriteObserver, lifecycle: RunLifecycle):
        self._writes = writes
        self._lifecycle = lifecycle
        self._steps = 0
        self._parameter: Tensor | None = None
        self._before: Tensor | None = None  # the parameter's values before the step in progress
        self._offset: Tensor | None = None
        self._undo = ExitStack()  # subtracts the offset, if it has been added
        self._has_passed = False
        self._optimizer = optimizer
        add_stage(optimizer, Order.OVERWRITE_PROBE, self)

    def close(self) -> None:
        """Removes the offset and the optimizer hooks."""
        self._undo.close()
        remove_stage(self._optimizer, self)

    def before_step(self, optimizer: Optimizer, has_closure: bool) -> None:
        """Copies the probed parameter, and adds the offset once its size is known."""
        if self._parameter is None:
            return
        if self._before is not None:  # hooks run twice if `step` calls `super().step`
            return
        values = self._parameter.data
        self._before = values.clone()
        if self._offset is not None:
            # The script's writes must be detected first, and the offset must not count as one.
            self._writes.check()
            self._undo.callback(values.sub_, self._offset)
            values.add_(self._offset)
            self._writes.accept()

    def after_step(self, optimizer: Optimizer) -> None:
        """Measures the update, or what remains of the offset."""
        self._steps += 1
        is_power_of_two = self._steps.bit_count() == 1
        if self._parameter is None and not self._has_passed and is_power_of_two:
            self._parameter = _choose_parameter(optimizer)
        if self._parameter is None or self._before is None:
            return

        values = self._parameter.data
        update = values.float() - self._before
        self._before = None
        if self._offset is None:
            self._offset = _create_offset(values, update)
            return

        # The offset is far larger than an update, so this is about 1 if the step has preserved it,
        # and about 0 if not.
        remaining = update / self._offset
        # A mask removes the offset too, but is no master copy. Its zeros must stay zeros.
        is_masked = values == 0
        remaining.masked_fill_(is_masked, torch.nan)
        self._offset.masked_fill_(is_masked, 0.0)
        self._undo.close()
        self._parameter = None
        self._offset = None
        self._has_passed = bool((remaining - 1).abs().nanmedian() < 1 - MIN_REMAINING)
        if remaining.abs().nanmedian() < MIN_REMAINING:
            self._fail(optimizer)

    def _fail(self, optimizer: Optimizer) -> None:
        error = ConfigurationError(
            f"{self._lifecycle.where}: {type(optimizer).__name__} overwrites the parameters "
            "from its own copy of them, which discards every average, so the ranks would train "
            "separate models. Use an optimizer that updates the parameters in place. For mixed "
            "precision, keep them in float32 and use torch.autocast"
        )
        # The lifecycle raises it at this step boundary, and at all later ones.
        self._lifecycle.fail(error, "the optimizer")


def _choose_parameter(optimizer: Optimizer) -> Tensor | None:
    """Returns a small, plain, real parameter that has a gradient, if there is one."""
    candidates = []
    for parameter in optimizer_parameters([optimizer]):
        values = local_tensor(parameter)
        is_plain = type(values.data) is Tensor and not values.is_complex()
        if is_plain and values.numel() and parameter.grad is not None:
            candidates.append(values)

    def preference(parameter: Tensor) -> tuple[int, bool, int]:
        # The parameters of the lowest precision are the most likely to have a master copy.
        return parameter.element_size(), parameter.numel() < MIN_ELEMENTS, parameter.numel()

    return min(candidates, key=preference, default=None)


def _create_offset(values: Tensor, update: Tensor) -> Tensor:
    """Returns an offset for `values` with alternating signs, which is far larger than `update`."""
    largest_update = update.abs().max().nan_to_num(0, 0)
    rounding_margin = OFFSET_EPSILONS * torch.finfo(values.dtype).eps * values.abs()
    size = OFFSET_STEPS * largest_update + rounding_margin
    parity = torch.arange(values.numel(), device=values.device) % 2
    signs = 1 - 2 * parity
    return size * signs.view(values.shape)
