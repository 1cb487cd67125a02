"""A drop-in `Accelerator` for Hugging Face Accelerate that trains with lasgd instead of DistributedDataParallel.

Every process keeps its rank and its shard of the data, but Accelerate runs in non-distributed mode: it does not wrap
the model, and its barriers, reductions and gathers are no-ops. The differences from DDP:

    data          the first prepared loader is for training; each loop over it is one epoch, an equal fraction of the
                  work of all ranks together. Other loaders are not sharded
    end of run    all ranks finish together and then hold the final average
    checkpoints   hold the mean of all replicas; rank 0 writes them, and any number of ranks can resume from them
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Iterator, Mapping
from itertools import islice
from typing import Any

import torch
from torch.optim.lr_scheduler import ReduceLROnPlateau

from lasgd.errors import ConfigurationError
from lasgd.extras import incompatible_framework_error
from lasgd.integrations.framework_adapter import FrameworkAdapter, UserSteppedScheduler
from lasgd.rendezvous.group import RankGroup
from lasgd.rendezvous.torchrun import keep_store_alive
from lasgd.runtime.averaging import Averaging
from lasgd.runtime.membership.broadcast import wait_broadcast

try:
    import accelerate
    from accelerate.data_loader import IterableDatasetShard
    from accelerate.state import PartialState
    from accelerate.utils import DistributedType
except ImportError as error:
    raise incompatible_framework_error("accelerate", error) from error


class Accelerator(accelerate.Accelerator):
    """An `accelerate.Accelerator` that averages models in the background. It takes two additional arguments.

    Args:
        epochs: The number of times that the script iterates over its training data.
        averaging: Arguments of `lasgd.attach` or fields of `lasgd.AveragingConfig`, such as {"wire": "int8"}.
    """

    def __init__(self, *args: Any, epochs: int, averaging: Mapping[str, Any] | None = None, **kwargs: Any):
        disable_distributed(PartialState(cpu=kwargs.get("cpu", False)))
        super().__init__(*args, **kwargs)
        self.dataloader_config.dispatch_batches = False  # otherwise rank 0 loads and broadcasts all batches
        self._epochs, self._options = epochs, dict(averaging or {})
        self._run: FrameworkAdapter | None = None
        self._batches_left = 0  # until this rank has processed 1/n of the budget
        self._hit_step_limit = False  # the script broke out of its training loop after that point
        self._resumed = _CheckpointedSampleCount(self)
        self.register_for_checkpointing(self._resumed)

    @property
    def averaging(self) -> Averaging:
        """The handle returned by `lasgd.attach`. It is available from the first training batch on."""
        if self._run is None:
            raise ConfigurationError("there is no averaging before the first batch of the training data")
        return self._run.averaging

    def prepare_data_loader(self, data_loader: Any, *args: Any, **kwargs: Any) -> Any:
        """Prepares the first data loader for training, and others for evaluation."""
        if self._dataloaders:
            with unsharded_loaders(self):
                return super().prepare_data_loader(data_loader, *args, **kwargs)
        return _EpochLoader(super().prepare_data_loader(data_loader, *args, **kwargs), self)

    def skip_first_batches(self, dataloader: Any, num_batches: int = 0) -> Any:
        """Skips no training batches, because after `load_state` the remaining epochs divide the remaining budget."""
        if isinstance(dataloader, _EpochLoader):
            return dataloader
        return super().skip_first_batches(dataloader, num_batches)

    def wait_for_everyone(self) -> None:
        """Waits for the final average if the script's step limit ended this rank's training. Otherwise a no-op."""
        if self._run is not None and self._hit_step_limit:
            self._run.averaging.wait_end()

    def get_state_dict(self, model: Any, unwrap: bool = True) -> Any:
        """Returns the state dict of the mean of all replicas on the main process, and the local one elsewhere."""
        if unwrap:  # False in save_state, after which training may continue
            self.wait_for_everyone()
        if self._run is None or model is not self._models[0] or not self.is_main_process:
            return super().get_state_dict(model, unwrap)
        return self._run.mean()

    def save_state(self, *args: Any, **kwargs: Any) -> Any:
        """Saves a checkpoint on the main process only, as ranks are at different steps. Other ranks just count it."""
        settings = self.project_configuration
        if self.is_local_main_process if settings.save_on_each_node else self.is_main_process:
            return super().save_state(*args, **kwargs)
        settings.iteration += 1
        return None

    def end_training(self) -> None:
        """Waits for the other ranks if this one has processed its 1/n of the budget, or else stops all ranks early."""
        if self._run is not None:
            if self._batches_left <= 0:
                self._run.averaging.wait_end()
            self._run.finish()
        super().end_training()

    def ensure_attached(self, loader: Any) -> FrameworkAdapter:
        """Returns the run, attaching the prepared model and optimizers on the first call."""
        if self._run is None:
            if len(self._models) != 1 or not self._optimizers:
                raise ConfigurationError(
                    f"prepare one model and its optimizers before the first batch; {len(self._models)} models and "
                    f"{len(self._optimizers)} optimizers are prepared. An nn.ModuleList can hold several models"
                )
            options = self._options
            batch_size = options.pop("batch_size", None) or self._samples_per_step(loader)
            samples = options.pop("samples", None) or self._epochs * _samples_per_epoch(loader)
            self._run = FrameworkAdapter(
                self._models[0],
                self._optimizers,
                samples=samples,
                epochs=self._epochs,
                samples_before=self._resumed.samples,
                epochs_before=round(self._resumed.samples / samples * self._epochs),
                batch_size=batch_size,
                **options,
            )
            remaining = (samples - self._resumed.samples) * self.gradient_accumulation_steps
            self._batches_left = remaining // (batch_size * self.num_processes)
            if (order := getattr(loader, "synchronized_generator", None)) and not self._run.averaging.has_joined:
                _wait_same_order(order, self._run.averaging.group, self._run.averaging.config.start_timeout_s)
            steps = samples / batch_size / (self.num_processes if self.split_batches else 1)
            for prepared in self._schedulers if self.step_scheduler_with_optimizer else ():
                if not isinstance(prepared.scheduler, ReduceLROnPlateau):
                    prepared.scheduler = UserSteppedScheduler(prepared.scheduler, steps, self._run)
        return self._run

    def _samples_per_step(self, loader: Any) -> int:
        sampler = loader.batch_sampler
        if not isinstance(getattr(sampler, "batch_size", None), int):
            raise ConfigurationError(
                "cannot infer the batch size from the data loader. Pass the samples per optimizer step of one rank: "
                'Accelerator(averaging={"batch_size": ...})'
            )
        shards = self.num_processes if getattr(sampler, "split_batches", False) else 1
        return sampler.batch_size // shards * self.gradient_accumulation_steps


def _samples_per_epoch(loader: Any) -> int:
    """Returns the samples per epoch of all ranks together, excluding those removed by `drop_last`."""
    samples, sampler, shards = loader.total_dataset_length, loader.batch_sampler, 1
    if isinstance(loader.dataset, IterableDatasetShard):  # then both totals of the loader are those of one rank
        dataset: Any = loader.dataset.dataset
        samples, shards = len(dataset), loader.dataset.num_processes
    if getattr(sampler, "drop_last", False) and getattr(sampler, "batch_size", None):
        samples = samples - samples % (loader.total_batch_size * shards) or samples  # 0 is reported later
    return samples


def disable_distributed(state: PartialState) -> None:
    """Puts Accelerate into non-distributed mode, while keeping the rank and world size for data sharding."""
    if state.distributed_type not in (DistributedType.NO, DistributedType.MULTI_CPU, DistributedType.MULTI_GPU):
        raise ConfigurationError(f"lasgd cannot train with Accelerate's {state.distributed_type.value}")
    state.distributed_type = DistributedType.NO
    state.num_processes = int(os.environ.get("WORLD_SIZE", 1))
    state.process_index = int(os.environ.get("RANK", 0))
    state.local_process_index = int(os.environ.get("LOCAL_RANK", 0))
    if torch.distributed.is_initialized():
        store = torch.distributed.distributed_c10d._get_default_store()
        keep_store_alive(store)
        wait_all_connected(store, torch.distributed.get_world_size())
        torch.distributed.destroy_process_group()


def wait_all_connected(store: torch.distributed.Store, ranks: int, timeout_s: float = 60.0) -> None:
    """Blocks until all `ranks` have connected, so that none destroys the process group during its setup."""
    deadline_s = time.monotonic() + timeout_s
    store.add("lasgd/connected", 1)
    while store.add("lasgd/connected", 0) < ranks and time.monotonic() < deadline_s:
        time.sleep(0.01)


def _wait_same_order(order: torch.Generator, group: RankGroup, timeout_s: float) -> None:
    """Broadcasts the state of rank 0's shuffling generator, so that all ranks shard the same permutation."""
    state = order.get_state()
    wait_broadcast(group, [state], timeout_s)
    order.set_state(state)


@contextlib.contextmanager
def unsharded_loaders(accelerator: accelerate.Accelerator) -> Iterator[None]:
    """Context manager in which prepared data loaders are not sharded, so that every rank gets all data."""
    state: Any = accelerator.state
    ranks, state.num_processes = state.num_processes, 1
    try:
        yield
    finally:
        state.num_processes = ranks


class _EpochLoader:
    """Wraps the training loader so that each iteration lasts until all ranks together have completed an epoch."""

    def __init__(self, loader: Any, accelerator: Accelerator):
        self._loader, self._accelerator = loader, accelerator
        self._epochs_started = 0

    def __iter__(self) -> Iterator[Any]:
        run, accelerator = self._accelerator.ensure_attached(self._loader), self._accelerator
        self._epochs_started += 1
        accelerator._hit_step_limit = False
        batch = None
        try:
            for batch in run.epoch(run.epochs_before + self._epochs_started - 1, self._loader):
                accelerator._batches_left -= 1
                yield batch
        except GeneratorExit:
            accelerator._hit_step_limit = accelerator._batches_left <= 0
            raise
        if batch is None:  # the run has ended, but the script may use the loss after its loop
            run.finish()
            try:
                yield from islice(self._loader, 1)
            finally:
                run.finish()  # restores the final average, which the script's step has changed

    def __len__(self) -> int:
        return len(self._loader)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)


class _CheckpointedSampleCount:
    """Stores the number of samples processed by all ranks in Accelerate's checkpoints."""

    def __init__(self, accelerator: Accelerator):
        self._accelerator, self.samples = accelerator, 0

    def state_dict(self) -> dict[str, int]:
        run = self._accelerator._run
        return {"samples": self.samples if run is None else run.samples_done}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.samples = state["samples"]
