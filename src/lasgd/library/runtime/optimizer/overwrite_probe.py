"""Detects optimizers that overwrite the parameters from their own master copy, and so discard every correction."""

from __future__ import annotations

from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from lasgd.library.common.errors import ConfigurationError
from lasgd.library.runtime.lifecycle.component import RuntimeComponent
from lasgd.library.runtime.lifecycle.phase import RunLifecycle
from lasgd.library.runtime.optimizer.optimizer_hooks import WriteObserver, optimizer_parameters

OFFSET_STEPS = 32
"""The size of the offset, relative to the largest element of the previous update."""
MIN_ELEMENTS = 16
MIN_REMAINING = 0.25
"""An optimizer overwrites a parameter if less than this fraction of the offset remains after its
step."""


class OverwriteProbe(RuntimeComponent):
    """Adds an offset to a small parameter during one early step, and checks that the step preserves it.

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
        self._undo = ExitStack()
        self._is_done = False
        pre: Any = torch.compiler.disable(self._before_step)
        post: Any = torch.compiler.disable(self._after_step)
        self._handles = [
            optimizer.register_step_pre_hook(pre),
            optimizer.register_step_post_hook(post),
        ]

    def close(self) -> None:
        """Removes the offset and the optimizer hooks."""
        self._undo.close()
        for handle in self._handles:
            handle.remove()

    def _before_step(self, *_: Any) -> None:
        # hooks run twice if a step calls its parent's
        if self._parameter is not None and self._before is None:
            values = self._parameter.data
            self._before = values.clone()
            if self._offset is not None:
                self._writes.check()
                self._undo.callback(values.sub_, self._offset)
                values.add_(self._offset)
                self._writes.accept()

    def _after_step(self, optimizer: Optimizer, *_: Any) -> None:
        self._steps += 1
        if self._parameter is None and not self._is_done and self._steps.bit_count() == 1:
            # The parameters of the lowest precision are the most likely to have a master copy.
            trained = [
                p
                for p in optimizer_parameters([optimizer])
                if p.grad is not None and type(p.data) is Tensor
            ]
            trained = [p for p in trained if not p.is_complex()]
            trained.sort(key=lambda p: (p.element_size(), p.numel() < MIN_ELEMENTS, p.numel()))
            self._parameter = next(iter(trained), None)
        if self._parameter is None or self._before is None:
            return
        values = self._parameter.data
        update = values.float() - self._before
        self._before = None
        if self._offset is None:
            size = (
                OFFSET_STEPS * update.abs().max().nan_to_num(0, 0)
                + 8 * torch.finfo(values.dtype).eps * values.abs()
            )
            self._offset = size * (
                1 - 2 * (torch.arange(values.numel(), device=values.device) % 2)
            ).view(values.shape)
            return
        remaining = update / self._offset
        self._undo.close()
        self._parameter = self._offset = None
        self._is_done = bool((remaining - 1).abs().nanmedian() < 1 - MIN_REMAINING)
        if remaining.abs().nanmedian() < MIN_REMAINING:
            error = ConfigurationError(
                f"{self._lifecycle.where}: {type(optimizer).__name__} overwrites the parameters "
                "from its own copy of them, which discards every average, so the ranks would train "
                "separate models. Use an optimizer that updates the parameters in place. For mixed "
                "precision, keep them in float32 and use torch.autocast"
            )
            # raised at this step boundary, and at all later ones
            self._lifecycle.fail(error, "the optimizer")
