"""Code shared by the framework integrations: DDP's steps, epochs and schedules, driven by the progress of all ranks."""

from __future__ import annotations

import contextlib
import math
import os
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import astuple, dataclass
from typing import Any

import torch
from torch import Tensor, nn

import lasgd
from lasgd.algorithms import registry
from lasgd.api import attach
from lasgd.config import attach_arguments
from lasgd.core.flat_layout import memory_key
from lasgd.core.run_state import EndReason
from lasgd.errors import ConfigurationError, DataError
from lasgd.integrations.ranks import Ranks
from lasgd.protocol import PositiveCount
from lasgd.runtime.data.shared_loader import SharedLoader


@dataclass(frozen=True)
class TrainingPlan:
    """The length of a training as DDP would count it. All samples are summed over the ranks."""

    step_samples: int
    """The samples of one global step, including gradient accumulation. The last step of an epoch may have fewer."""
    epoch_samples: int
    samples: int
    seed: int = 0
    """The seed of the data order: the main rank's `torch.initial_seed()`, or that of the checkpoint."""

    @property
    def epoch_steps(self) -> int:
        """The global steps of a whole epoch."""
        return math.ceil(self.epoch_samples / self.step_samples)

    @property
    def epochs(self) -> int:
        """The number of epochs, of which the last may be incomplete."""
        return math.ceil(self.samples / self.epoch_samples)

    @property
    def steps(self) -> int:
        """The global steps of the whole training."""
        return self.step_at(self.samples - 1) + 1

    def step_at(self, samples: int) -> int:
        """Returns the number of global steps that `samples` samples complete."""
        epochs, rest = divmod(samples, self.epoch_samples)
        return epochs * self.epoch_steps + rest // self.step_samples

    def samples_at(self, steps: int) -> int:
        """Returns the samples of the first `steps` global steps."""
        epochs, rest = divmod(steps, self.epoch_steps)
        return epochs * self.epoch_samples + rest * self.step_samples


def wait_plan(
    ranks: Ranks,
    batch_size: int,
    dataset_size: int | None,
    *,
    epochs: float | None = None,
    max_steps: int | None = None,
    samples: int | None = None,
    accumulation: int = 1,
    drop_last: bool = False,
    saved: Mapping[str, Any] | None = None,
    is_shared: bool = True,
) -> TrainingPlan:
    """Agrees on the length of the next training, which is the smallest of the limits. Collective, once per training.

    Args:
        ranks: The connection to the other ranks. A joining rank gets the plan of the initial members.
        batch_size: The samples of one batch on this rank.
        dataset_size: The samples in the dataset, or None for a stream without a length, which counts as one epoch.
        epochs: The limit in epochs, which may be fractional.
        max_steps: The limit in global steps.
        samples: The limit in samples.
        accumulation: The batches per optimizer step on this rank.
        drop_last: Whether an epoch leaves out the samples that do not fill one batch on every rank.
        saved: The `FrameworkAdapter.state_dict` to resume from. A global step keeps the size that it had there.
        is_shared: Whether all ranks have the same dataset. Otherwise an epoch consists of the datasets of all ranks.
    """
    ranks.wait_next_training()
    batches, steps, sizes = zip(*ranks.wait_gather([batch_size, batch_size * accumulation, dataset_size]), strict=True)
    if is_shared and len(set(sizes)) > 1:
        raise DataError(
            f"the length of the training data differs between the ranks: {list(sizes)}. Give all ranks the same "
            'dataset, or pass the option weighting="shard" if each has its own data'
        )
    # An initial member that is lost before the training still counts, as it does in the world size.
    step_samples = saved["step_samples"] if saved else sum(steps) * ranks.world_size // len(steps)
    size = dataset_size if is_shared or None in sizes else sum(sizes)
    if size and drop_last:  # a smaller dataset is reported by the sampler
        size = min(size, saved["epoch_samples"]) if saved else size - size % sum(batches) or size
    limits = [samples, max_steps and max_steps * step_samples]
    if size:
        endless = TrainingPlan(step_samples, size, 0)
        step_limits = [max_steps, epochs and math.ceil(epochs * endless.epoch_steps)]
        limits = [samples, *(limit and endless.samples_at(limit) for limit in step_limits)]
    if not any(limits):
        raise ConfigurationError(
            "cannot infer the length of the training. Give it a number of steps, a number of epochs and a dataset with "
            "a length, or the samples of all ranks together as the option samples=..."
        )
    budget = min(filter(None, limits))
    plan = TrainingPlan(step_samples, size or budget, budget, saved["seed"] if saved else torch.initial_seed() % 2**32)
    fields = ranks.wait_agreed("plan", astuple(plan), schema=tuple[PositiveCount, PositiveCount, PositiveCount, int])
    agreed = TrainingPlan(*fields)
    if not ranks.is_joining and len({*ranks.wait_gather(plan.samples)}) > 1:
        raise ConfigurationError(
            f"the ranks disagree on the length of the training, which is {plan.steps:,} steps on rank {ranks.index}. "
            "Give all ranks the same number of steps or epochs"
        )
    return agreed


def multiples(before: int, after: int, every: int) -> range:
    """Returns the multiples of `every` that a counter has reached in advancing from `before` to `after`."""
    return range((before // every + 1) * every, after + 1, every)


class FrameworkAdapter:
    """Adapts `lasgd.attach` to a framework's loop over epochs, and counts the steps that DDP would have taken."""

    def __init__(
        self,
        ranks: Ranks,
        plan: TrainingPlan,
        model: nn.Module,
        optimizers: Any,
        saved: Mapping[str, Any] | None = None,
        steps_before: int = 0,
        **options: Any,
    ):
        """Calls `lasgd.attach` with `options`. Collective; load the model and the optimizers of a checkpoint first.

        The run resumes from the `state_dict` in `saved`, or after the `steps_before` global steps of a checkpoint that
        was written without lasgd.
        """
        algorithm = registry.find(options.get("algorithm", "lasgd"))
        if algorithm.averages_gradients or algorithm.uses_p2p:
            raise ConfigurationError(
                f"{algorithm.name} keeps no mean of the replicas during training, which this integration needs for "
                "validation and checkpoints. Use an algorithm that does, such as lasgd, or write your own loop"
            )
        if isinstance(options.get("run"), str | os.PathLike):  # the framework saves the checkpoints
            options["run"] = lasgd.Recorder(options["run"])
        self.ranks, self.plan, self._model = ranks, plan, model
        self._shares_data = options.get("weighting") != "shard"
        options = {"keep_mean": True} | options | {"samples": plan.samples, "group": ranks.group}
        self.averaging = attach(model, optimizers, **attach_arguments(**options))
        self.averaging.leadership.has_other_saver = True
        ranks.is_training = True
        if (saved or steps_before) and not self.averaging.has_joined:
            self.averaging.load_position_state(
                saved["position"] if saved else {"samples": plan.samples_at(steps_before)}
            )
        self._samples_at_start = self.averaging.counters.samples
        self.first_epoch = min(self.samples_done // plan.epoch_samples, plan.epochs - 1)
        """The epoch with which a new, resumed or joining rank starts."""
        self._step = self._max_step = min(plan.step_at(self.samples_done), plan.steps)
        self._mean: dict[str, Tensor] | None = None  # the evaluated mean, until the next batch
        self._is_swapped = False

    @property
    def samples_done(self) -> int:
        """The samples of all ranks as of the latest round, and those of this rank since then."""
        if (exact := self.averaging.shared_samples) is not None:
            return exact
        state, counters = self.averaging.run_state, self.averaging.counters
        samples = state.samples  # read first: a round in between may only lower the estimate
        uncounted = counters.samples - state.samples_by_rank.get(counters.rank, self._samples_at_start)
        return min(samples + uncounted, self.plan.samples)

    @property
    def global_step(self) -> int:
        """The number of steps that DDP would have taken. It reaches an epoch's last step when `epoch` has returned."""
        self._step = max(self._step, min(self.plan.step_at(self.samples_done), self._max_step))
        return self._step

    @property
    def progress(self) -> float:
        """The completed fraction of the global steps."""
        return self.global_step / self.plan.steps

    @property
    def epochs_done(self) -> float:
        """The fractional number of completed epochs."""
        return self.global_step / self.plan.epoch_steps

    @property
    def finished(self) -> bool:
        """Whether the run has ended, because its budget is used or a rank has stopped it."""
        return self.averaging.finished

    def state_dict(self) -> dict[str, Any]:
        """Returns the position in the training and in the data, JSON-serializable, for the framework's checkpoint."""
        position = self.averaging.position_state()
        return vars(self.plan) | {"samples": position["samples"], "global_step": self.global_step, "position": position}

    def share(self, loader: Any, seed: int | None = None) -> Iterable[Any]:
        """Returns the loader to pass to `epoch`, for an unsharded DataLoader. The default `seed` is the plan's."""
        return SharedLoader(loader, self.plan.seed if seed is None else seed) if self._shares_data else loader

    def epoch(self, number: int, loader: Iterable[Any]) -> Iterator[Any]:
        """Yields this rank's batches of an epoch, which may be none. Train on each before requesting the next.

        After the last epoch, and after `stop`, the model holds the final average.
        """
        last_step = min((number + 1) * self.plan.epoch_steps, self.plan.steps)
        self._max_step = last_step - 1
        for batch in self.averaging.epoch_batches(loader, number, self.plan.epoch_samples):
            self._mean = None
            yield batch
        self._mean = None
        if self.averaging.run_state.end in (None, EndReason.SAMPLES):
            self._step = max(self._step, last_step)

    def mean(self) -> dict[str, Tensor]:
        """Returns a read-only state dict of the mean of all replicas, or of the final average once the run has ended.

        An evaluated mean is returned until the next batch, so that a checkpoint holds the model that was evaluated.
        """
        return dict(self._mean or self.averaging.mean_weights(copy_frozen=False))

    @contextlib.contextmanager
    def use_mean_weights(self) -> Iterator[None]:
        """Context manager that loads the mean of all replicas into the model, and restores the local weights."""
        if self._is_swapped or not self.ranks.is_training:
            yield
            return
        weights = self.mean()
        _swap(self._model, weights)
        self._mean, self._is_swapped = self._model.state_dict(), True
        try:
            yield
        finally:
            _swap(self._model, weights)
            self._mean, self._is_swapped = weights, False

    def stop(self) -> None:
        """Asks all ranks to stop early. They still compute the final average."""
        self.averaging.stop(final_average=True)

    def finish(self, stop: bool = True) -> None:
        """Waits for the final average and closes the run, after which collectives work again. Idempotent.

        If the budget is not used up, all ranks stop early, or with `stop=False` continue without this one.
        """
        if self.ranks.is_training:
            if stop and not self.finished:
                self.stop()
            self._mean, self.ranks.is_training = None, False
            with self.ranks.group.staying_open():
                self.averaging.finish()
            self._step = self._max_step = max(self.ranks.wait_gather(self.global_step))

    def close(self, reason: str) -> None:
        """Leaves the run after an error. The errors on other ranks quote `reason`."""
        self.ranks.is_training = False
        self.averaging.close(reason)


@torch.no_grad()
def _swap(model: nn.Module, state: Mapping[str, Tensor]) -> None:
    """Exchanges the values of the model and the state dict, one tensor at a time to save memory."""
    tensors = model.state_dict(keep_vars=True).items()
    pairs = {memory_key(tensor): (tensor, state[name]) for name, tensor in tensors if isinstance(tensor, Tensor)}
    for key, (tensor, other) in pairs.items():
        if key != memory_key(other):  # frozen parameters are shared
            local = tensor.clone()
            tensor.copy_(other)
            other.copy_(local)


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

    def __init__(
        self, scheduler: Any, steps: float, run: FrameworkAdapter, is_between_epochs: Callable[[], bool] = bool
    ):
        super().__init__(scheduler, steps, lambda: run.progress)
        self._counters, self._last_step, self._is_per_epoch = run.averaging.counters, 0, False
        self._is_between_epochs = is_between_epochs

    def catch_up(self) -> None:
        """Follows the run's progress without a call from user code, if that steps after every optimizer step."""
        if self._last_step and not self._is_per_epoch:
            super().step()

    def step(self) -> None:
        """Follows the run's progress if called after every optimizer step, and otherwise steps the scheduler once."""
        new_steps, self._last_step = self._counters.local_steps - self._last_step, self._counters.local_steps
        # It is sticky, because a slow rank may take only one step in an epoch.
        self._is_per_epoch |= new_steps > 1 or self._is_between_epochs()
        if self._is_per_epoch:
            self._scheduler.step()
        else:
            super().step()
