"""Code shared by the framework integrations: epochs, schedulers and the mean model, driven by global progress."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from torch import Tensor, nn

from lasgd.algorithms import registry
from lasgd.api import attach
from lasgd.config import attach_arguments
from lasgd.errors import ConfigurationError
from lasgd.runtime.mean_model import load


class FrameworkAdapter:
    """Adapts `lasgd.attach` to a framework's epoch-based loop. The budget and the epochs count all ranks together."""

    def __init__(
        self,
        model: nn.Module,
        optimizers: Any,
        samples: int,
        epochs: int,
        samples_before: int = 0,
        epochs_before: int = 0,
        **options: Any,
    ):
        """Calls `lasgd.attach` with `options`, for what remains of a run of `samples` samples in `epochs` epochs.

        `samples_before` and `epochs_before` were completed before the checkpoint that the run resumes from.
        """
        algorithm = registry.find(options.get("algorithm", "lasgd"))
        if algorithm.averages_gradients or algorithm.uses_p2p:
            raise ConfigurationError(
                f"{algorithm.name} keeps no mean of the replicas during training, which this integration needs for "
                "validation and checkpoints. Use an algorithm that does, such as lasgd, or write your own loop"
            )
        self._model, self._samples, self._samples_before = model, samples, samples_before
        options = {"keep_mean": True, "samples": samples - samples_before} | options
        self.averaging = attach(model, optimizers, **attach_arguments(**options))
        self._final_average: dict[str, Tensor] | None = None
        self._evaluated_mean: dict[str, Tensor] | None = None  # valid until this rank's next batch
        self._epochs_left = epochs - epochs_before
        self.epochs_before = epochs_before

    @property
    def samples_done(self) -> int:
        """Samples that all ranks have processed since the beginning of the training."""
        return self._samples_before + round(self.averaging.progress * (self._samples - self._samples_before))

    @property
    def progress(self) -> float:
        """The completed fraction of the whole run, including the progress before resuming."""
        return self.samples_done / self._samples

    @property
    def epochs_done(self) -> float:
        """The fractional number of epochs that all ranks together have completed."""
        return round(self.epochs_before + self.averaging.progress * self._epochs_left, 6)  # 49 * (1 / 49) is below 1

    def epoch(self, number: int, loader: Iterable[Any]) -> Iterator[Any]:
        """Yields this rank's batches until all ranks together have completed epoch `number`.

        It yields at least one unless the run has ended, because scripts use the loss after their loops. After the last
        epoch the model holds the final average.
        """
        is_last = number + 1 >= self.epochs_before + self._epochs_left  # the last epoch ends with the run
        for batch in self.averaging.batches(loader):
            self._evaluated_mean = None
            yield batch
            if not is_last and self.epochs_done >= number + 1:
                break
        self._evaluated_mean = None
        if self.averaging.finished:
            self.mean()

    def mean(self) -> dict[str, Tensor]:
        """Returns a read-only state dict of the mean of all replicas, or of the final average once the run has ended.

        The final average is cached, because a framework may still run a prefetched batch through the model. An
        evaluated mean is cached until the next batch, so that a checkpoint holds the model that was evaluated.
        """
        if self._evaluated_mean is not None:
            return dict(self._evaluated_mean)
        if self._final_average is None:
            is_last = self.averaging.finished  # read first, because the run may end at any moment
            mean = self.averaging.mean_weights(copy_frozen=False)
            if not is_last:
                return mean
            self._final_average = mean
        return dict(self._final_average)  # a copy, because callers may remove entries

    @contextlib.contextmanager
    def use_mean_weights(self) -> Iterator[None]:
        """Context manager that loads the mean of all replicas into the model, and restores the local weights on exit.

        Rounds continue meanwhile and may read either. That is harmless: a rank's snapshot (the weights that it sent) is
        subtracted from the mean that it receives (core/replica.py), so its local steps are preserved whatever the
        snapshot holds.
        """
        mean = self._evaluated_mean = self.mean()
        local_weights = self.averaging.replica.layout.state_dict(self._model, None)
        load(self._model, mean)
        try:
            yield
        finally:
            load(self._model, local_weights)

    def finish(self) -> None:
        """Ends the run and loads the mean into the model. If the budget is not used up, all ranks stop early."""
        if not self.averaging.finished:
            self.averaging.stop()
        self.averaging.wait_end()
        self._evaluated_mean = None
        load(self._model, self.mean())
        self.averaging.finish()


class ProgressScheduler:
    """Wraps a learning rate scheduler so that it follows the progress of all ranks instead of this rank's steps.

    It advances as often as it would with DistributedDataParallel. Fast and slow ranks therefore have the same learning
    rate, and the schedule ends with the run.
    """

    def __init__(self, scheduler: Any, steps: float, progress: Callable[[], float]):
        """Wraps `scheduler`, which takes `steps` steps in the whole run. `progress` returns the completed fraction."""
        self._scheduler, self._steps, self._progress = scheduler, steps, progress
        self._steps_taken = scheduler.last_epoch

    def step(self) -> None:
        """Steps the wrapped scheduler zero or more times, until it matches the progress of the run."""
        due = int(self._progress() * self._steps + 1e-6)
        while self._steps_taken < min(due, getattr(self._scheduler, "total_steps", due)):  # OneCycleLR refuses more
            self._scheduler.step()
            self._steps_taken += 1

    def __getattr__(self, name: str) -> Any:
        return getattr(self._scheduler, name)


class UserSteppedScheduler(ProgressScheduler):
    """Wraps a learning rate scheduler that user code steps, either after each optimizer step or once per epoch."""

    def __init__(self, scheduler: Any, steps: float, run: FrameworkAdapter):
        super().__init__(scheduler, steps, lambda: run.progress)
        self._counters, self._last_step, self._is_per_epoch = run.averaging.counters, 0, False

    def step(self) -> None:
        """Follows the run's progress if called after every optimizer step, and otherwise steps the scheduler once."""
        new_steps, self._last_step = self._counters.local_steps - self._last_step, self._counters.local_steps
        self._is_per_epoch |= new_steps > 1  # sticky, because a slow rank may take only one step in an epoch
        if self._is_per_epoch:
            self._scheduler.step()
        else:
            super().step()
