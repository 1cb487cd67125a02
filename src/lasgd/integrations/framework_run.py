"""What the integrations have in common: a framework's own training loop, as one of many ranks goes through it."""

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


class FrameworkRun:
    """A training that all ranks share: the budget is that of all ranks, and so are its epochs."""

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
        """`samples` and `epochs` are those of the whole training, of which a part was done before a checkpoint.

        `options` are further arguments of `lasgd.attach`, which is called here.
        """
        algorithm = registry.find(options.get("algorithm", "lasgd"))
        if algorithm.averages_gradients or algorithm.uses_p2p:
            raise ConfigurationError(
                f"{algorithm.name} keeps no mean of the replicas during the training, which other libraries validate "
                "and save here. Take an algorithm that does, such as lasgd, or write a loop of your own"
            )
        self._model, self._samples, self._samples_before = model, samples, samples_before
        options = {"keep_mean": True, "samples": samples - samples_before} | options
        self.averaging = attach(model, optimizers, **attach_arguments(**options))
        self._last_average: dict[str, Tensor] | None = None
        self._shown: dict[str, Tensor] | None = None  # since this rank's latest batch
        self._epochs_left = epochs - epochs_before
        self.epochs_before = epochs_before

    @property
    def samples_done(self) -> int:
        """Samples that all ranks have processed since the beginning of the training."""
        return self._samples_before + round(self.averaging.progress * (self._samples - self._samples_before))

    @property
    def progress(self) -> float:
        """Share of the whole training that is done."""
        return self.samples_done / self._samples

    @property
    def epochs_done(self) -> float:
        """How many epochs all ranks have done: from n on when the n-th has ended."""
        return round(self.epochs_before + self.averaging.progress * self._epochs_left, 6)  # 49 * (1 / 49) is below 1

    def epoch(self, number: int, loader: Iterable[Any]) -> Iterator[Any]:
        """The batches of an epoch on this rank. After those of the last one, the model is the last exact average.

        There is at least one until the end is agreed, because frameworks and scripts use the loss after their loops.
        """
        is_last = number + 1 >= self.epochs_before + self._epochs_left  # and ends with the run
        for batch in self.averaging.batches(loader):
            self._shown = None
            yield batch
            if not is_last and self.epochs_done >= number + 1:
                break
        self._shown = None
        if self.averaging.finished:
            self.mean()

    def mean(self) -> dict[str, Tensor]:
        """A state dict of the mean of all replicas; once all have agreed to end, of the last exact average.

        That one is kept, because a framework may go through the model again for a batch that it has fetched ahead.
        A mean that was shown is kept until the next batch, so that a checkpoint holds the model that was evaluated.

        Read its tensors, and change nothing in them: frozen parameters are the model's own, and others are kept here.
        """
        if self._shown is not None:
            return dict(self._shown)
        if self._last_average is None:
            is_last = self.averaging.finished  # asked first: the end may be agreed at any moment
            mean = self.averaging.lent_mean_weights()
            if not is_last:
                return mean
            self._last_average = mean
        return dict(self._last_average)  # for whoever takes entries out of it

    @contextlib.contextmanager
    def use_mean_weights(self) -> Iterator[None]:
        """The model holds the mean of all replicas within the `with` block, and this rank's own values again after it.
        Frozen parameters stay as they are.

        Rounds go on meanwhile, and may find either in the model, or both. That is harmless: what a rank sends is
        subtracted from what it gets back (see lasgd.core.replica), so its own steps are kept whatever it sends.
        """
        mean = self._shown = self.mean()
        own = self.averaging.replica.layout.state_dict(self._model, None)
        load(self._model, mean)
        try:
            yield
        finally:
            load(self._model, own)

    def finish(self) -> None:
        """Ends the training: early on all ranks, if it has ended on this one before its time."""
        if not self.averaging.finished:
            self.averaging.stop()
        self.averaging.wait_end()
        self._shown = None
        load(self._model, self.mean())
        self.averaging.finish()


class ProgressScheduler:
    """Stands in for a scheduler that a framework advances with this rank's steps.

    The scheduler advances as often as it would with DistributedDataParallel, but by the progress of all ranks. So fast
    and slow ranks have the same learning rate, and the schedule ends when the training does.
    """

    def __init__(self, scheduler: Any, steps: float, progress: Callable[[], float]):
        """`steps` is how often the scheduler advances in the whole training, `progress` the share that is done."""
        self._scheduler, self._steps, self._progress = scheduler, steps, progress
        self._taken = scheduler.last_epoch

    def step(self) -> None:
        """Advances the scheduler to the place that belongs to the progress, often by nothing."""
        due = int(self._progress() * self._steps + 1e-6)
        while self._taken < min(due, getattr(self._scheduler, "total_steps", due)):  # OneCycleLR refuses more
            self._scheduler.step()
            self._taken += 1

    def __getattr__(self, name: str) -> Any:
        return getattr(self._scheduler, name)


class UserSteppedScheduler(ProgressScheduler):
    """Stands in for a scheduler that the script itself advances.

    Follows the progress if the script does so after each step, and the script if it does so rarely.
    """

    def __init__(self, scheduler: Any, steps: float, run: FrameworkRun):
        super().__init__(scheduler, steps, lambda: run.progress)
        self._counters, self._seen, self._is_rare = run.averaging.counters, 0, False

    def step(self) -> None:
        """Advances the scheduler to the place that belongs to the progress, or by one."""
        new, self._seen = self._counters.local_steps - self._seen, self._counters.local_steps
        self._is_rare |= new > 1  # and stays so: a slow rank may take a single step in an epoch
        if self._is_rare:
            self._scheduler.step()
        else:
            super().step()
