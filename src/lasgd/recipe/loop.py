"""The training loop of one rank: an ordinary PyTorch loop with `lasgd.attach` around it."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor, nn

from lasgd.emulation.slow_steps import SlowStepEmulator
from lasgd.library.checkpoint.checkpointer import Checkpointer
from lasgd.library.common import devices
from lasgd.library.recording.rank_reports import WarningLog
from lasgd.library.runtime.averaging import Averaging
from lasgd.recipe import local_step
from lasgd.recipe.data.batches import Batch
from lasgd.recipe.moving_average import MovingAverage
from lasgd.recipe.settings import TrainSettings


class TrainingLoop:
    """Runs one rank's training loop until the run finishes. Not thread-safe."""

    def __init__(
        self,
        settings: TrainSettings,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        batches: Iterable[Batch],
        averaging: Averaging,
        *,
        padding: SlowStepEmulator,
        checkpointer: Checkpointer,
        notes: WarningLog,
        moving_average: MovingAverage | None,
    ):
        self._settings = settings
        self._model = model
        self._optimizer = optimizer
        self._batches = batches
        self._averaging = averaging
        self._padding = padding
        self._checkpointer = checkpointer
        self._notes = notes
        self._moving_average = moving_average
        self._forward: Any = averaging.model  # it has the DDP wrapper, if there is one
        if settings.compile:
            self._forward = torch.compile(averaging.model)
        self._device = next(model.parameters()).device
        ddp = averaging.runtime.workers.ddp
        if ddp is not None:
            # DDP sends gradients during the backward pass, which must be slowed down as well.
            ddp.on_bucket(self._wait_bucket)
        if moving_average is not None:
            # It has averaged the unhealthy weights that a recovery discards.
            averaging.runtime.on_recovery(moving_average.reset_to_model)

    def run(self) -> None:
        """Trains until the final average is in the model, and saves checkpoints when due."""
        for batch in self._averaging.batches(self._batches):
            loss = self._local_step(batch)
            self._averaging.log(loss=loss)
            if self._moving_average is not None:
                self._moving_average.update()
            self._checkpointer.save_if_due()

    def _local_step(self, batch: Batch) -> Tensor:
        self._notes.add_skipped(batch.skipped)
        images, labels = batch.on(self._device)
        self._padding.begin()
        loss = local_step.compute_gradients(self._forward, images, labels, self._settings)
        self._wait_device()
        self._padding.wait_step_end()
        local_step.step_optimizer(self._optimizer, self._settings, self._averaging.progress)
        return loss

    def _wait_bucket(self) -> None:
        self._wait_device()
        self._padding.wait_gradient_ready()

    def _wait_device(self) -> None:
        # Step padding measures time on the host. Without padding, nothing needs to synchronize.
        if not self._padding.is_idle:
            devices.wait_device(self._device)
