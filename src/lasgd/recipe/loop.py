"""The training loop of one rank: an ordinary PyTorch loop with `lasgd.attach` around it."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from lasgd import Averaging, Checkpointer
from lasgd.lab.emulation.slow_steps import SlowStepEmulator
from lasgd.recipe import local_step
from lasgd.recipe.data.batches import Batch
from lasgd.recipe.moving_average import MovingAverage
from lasgd.recipe.resume import RecipeCheckpointState
from lasgd.recipe.settings import TrainSettings
from lasgd.recording.rank_reports import WarningLog


class TrainingLoop:
    """Runs one rank's training loop until the run finishes. Not thread-safe."""

    def __init__(
        self,
        settings: TrainSettings,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        batches: Iterator[Batch],
        averaging: Averaging,
        *,
        padding: SlowStepEmulator,
        checkpointer: Checkpointer,
        notes: WarningLog,
        state: RecipeCheckpointState,
        moving_average: MovingAverage | None = None,
        at_boundary: Sequence[Callable[[], None]] = (),
    ):
        """Prepares the training loop. The callbacks in `at_boundary` run after every local step."""
        self._settings, self._model, self._optimizer, self._batches = settings, model, optimizer, batches
        self._averaging, self._padding, self._checkpointer, self._notes = averaging, padding, checkpointer, notes
        self._at_boundary, self._moving_average, self._state = at_boundary, moving_average, state
        self._forward: Any = torch.compile(averaging.model) if settings.compile else averaging.model
        self._device = next(model.parameters()).device
        self._first_batch: Batch | None = None
        averaging.on_bucket(self._wait_bucket)
        if moving_average is not None:
            averaging.on_recovery(moving_average.reset_to_model)

    def run(self) -> None:
        """Trains until `averaging.finished`, and saves the checkpoints that become due."""
        while not self._averaging.finished:
            batch, self._first_batch = self._first_batch or next(self._batches), None
            self._averaging.log(loss=self._local_step(batch))
            if self._moving_average is not None:
                self._moving_average.update()
            for callback in self._at_boundary:
                callback()
            self._checkpointer.save_if_due()
        self._checkpointer.save_if_due()  # stopping or leaving makes one more checkpoint due

    def fetch(self) -> None:
        """Loads the first batch in advance, so that starting the data workers does not count as training time."""
        self._first_batch = next(self._batches)

    def _local_step(self, batch: Batch) -> Tensor:
        self._notes.add_skipped(batch.skipped)
        images, labels = batch.on(self._device)
        self._padding.begin()
        loss = local_step.compute_gradients(self._forward, images, labels, self._settings)
        self._wait_device()
        self._padding.wait_step_end()
        self._state.position = batch.position + len(batch.labels)
        local_step.step_optimizer(self._optimizer, self._settings, self._averaging.progress)
        return loss

    def _wait_bucket(self) -> None:
        self._wait_device()
        self._padding.wait_gradient_ready()

    def _wait_device(self) -> None:
        if self._device.type == "cuda" and not self._padding.is_idle:
            torch.cuda.current_stream(self._device).synchronize()  # step padding measures time on the host
