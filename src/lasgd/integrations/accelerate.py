"""Accelerate: `Accelerator(epochs=10)` from this module trains an ordinary script on ranks that never wait.

Every rank has a number and a part of the data, as with DistributedDataParallel. But Accelerate takes it for the only
process, so it wraps no model, and its barriers, reductions and gatherings do nothing. What changes:

    the data      the first data loader that is prepared is for training, and each loop over it is one of the epochs: an
                  equal part of what all ranks do together. Of the other loaders, every rank gets all data
    the end       is agreed by all ranks, who then hold the last exact average
    a checkpoint  holds the mean of all replicas; rank 0 writes it, and any number of ranks can go on from it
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
from lasgd.integrations.framework_run import UserSteppedScheduler, FrameworkRun
from lasgd.extras import incompatible_framework_error
from lasgd.rendezvous.group import Group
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
    """Takes the arguments of Accelerate's own Accelerator, and two more.

    Args:
        epochs: How often the script goes over its training data.
        averaging: Further arguments of `lasgd.attach`, such as {"wire": "int8"}.
    """

    def __init__(self, *arguments: Any, epochs: int, averaging: Mapping[str, Any] | None = None, **named: Any):
        disable_distributed(PartialState(cpu=named.get("cpu", False)))
        super().__init__(*arguments, **named)
        self.dataloader_config.dispatch_batches = False  # rank 0 would read for all
        self._epochs, self._options = epochs, dict(averaging or {})
        self._run: FrameworkRun | None = None
        self._batches_left = 0  # until this rank has done its share of the training
        self._is_cut_short = False  # since then, the script has left its loop over the training data
        self._resumed = _Done(self)
        self.register_for_checkpointing(self._resumed)

    @property
    def averaging(self) -> Averaging:
        """What `lasgd.attach` has returned, from the first batch on."""
        if self._run is None:
            raise ConfigurationError("there is no averaging before the first batch of the training data")
        return self._run.averaging

    def prepare_data_loader(self, data_loader: Any, *arguments: Any, **named: Any) -> Any:
        """Prepares the first data loader for training, and others for evaluation."""
        if self._dataloaders:
            with unsharded_loaders(self):
                return super().prepare_data_loader(data_loader, *arguments, **named)
        return _TrainingData(super().prepare_data_loader(data_loader, *arguments, **named), self)

    def skip_first_batches(self, dataloader: Any, num_batches: int = 0) -> Any:
        """Skips none of the training data: after `load_state`, the epochs share out what is left of it."""
        if isinstance(dataloader, _TrainingData):
            return dataloader
        return super().skip_first_batches(dataloader, num_batches)

    def wait_for_everyone(self) -> None:
        """Waits for the last average if a limit of the script has ended this rank's training, and else for nobody."""
        if self._run is not None and self._is_cut_short:
            self._run.averaging.wait_end()

    def get_state_dict(self, model: Any, unwrap: bool = True) -> Any:
        """The mean of all replicas."""
        if unwrap:  # not for save_state, after which a script may go on
            self.wait_for_everyone()
        if self._run is None or model is not self._models[0] or not self.is_main_process:
            return super().get_state_dict(model, unwrap)
        return self._run.mean()

    def save_state(self, *arguments: Any, **named: Any) -> Any:
        """Saves on rank 0, because every rank is at another step. The others count the checkpoint."""
        settings = self.project_configuration
        if self.is_local_main_process if settings.save_on_each_node else self.is_main_process:
            return super().save_state(*arguments, **named)
        settings.iteration += 1
        return None

    def end_training(self) -> None:
        """Ends the training on all ranks; early, unless this one has done its share of it, and then waits for them."""
        if self._run is not None:
            if self._batches_left <= 0:
                self._run.averaging.wait_end()
            self._run.finish()
        super().end_training()

    def begun(self, loader: Any) -> FrameworkRun:
        """Returns the training, and begins it with the first batch."""
        if self._run is None:
            if len(self._models) != 1 or not self._optimizers:
                raise ConfigurationError(
                    f"prepare one model and its optimizers before the first batch; {len(self._models)} models and "
                    f"{len(self._optimizers)} optimizers are prepared. An nn.ModuleList can hold several models"
                )
            options = self._options
            batch_size = options.pop("batch_size", None) or self._samples_of_a_step(loader)
            samples = options.pop("samples", None) or self._epochs * _samples_of_an_epoch(loader)
            self._run = FrameworkRun(
                self._models[0],
                self._optimizers,
                samples=samples,
                epochs=self._epochs,
                samples_before=self._resumed.samples,
                epochs_before=round(self._resumed.samples / samples * self._epochs),
                batch_size=batch_size,
                **options,
            )
            share = (samples - self._resumed.samples) * self.gradient_accumulation_steps
            self._batches_left = share // (batch_size * self.num_processes)
            if (order := getattr(loader, "synchronized_generator", None)) and not self._run.averaging.has_joined:
                _wait_same_order(order, self._run.averaging.group, self._run.averaging.config.start_timeout_s)
            steps = samples / batch_size / (self.num_processes if self.split_batches else 1)
            for prepared in self._schedulers if self.step_scheduler_with_optimizer else ():
                if not isinstance(prepared.scheduler, ReduceLROnPlateau):
                    prepared.scheduler = UserSteppedScheduler(prepared.scheduler, steps, self._run)
        return self._run

    def _samples_of_a_step(self, loader: Any) -> int:
        sampler = loader.batch_sampler
        if not isinstance(getattr(sampler, "batch_size", None), int):
            raise ConfigurationError(
                "the data loader does not say how many samples a batch has. Give those of one step of one rank: "
                'Accelerator(averaging={"batch_size": ...})'
            )
        parts = self.num_processes if getattr(sampler, "split_batches", False) else 1
        return sampler.batch_size // parts * self.gradient_accumulation_steps


def _samples_of_an_epoch(loader: Any) -> int:
    """Those of all ranks, without what the data loader drops."""
    samples, sampler, parts = loader.total_dataset_length, loader.batch_sampler, 1
    if isinstance(loader.dataset, IterableDatasetShard):  # then both totals of the loader are those of one rank
        whole: Any = loader.dataset.dataset
        samples, parts = len(whole), loader.dataset.num_processes
    if getattr(sampler, "drop_last", False) and getattr(sampler, "batch_size", None):
        samples = samples - samples % (loader.total_batch_size * parts) or samples  # none: the first batch says so
    return samples


def disable_distributed(state: PartialState) -> None:
    """Lets Accelerate take this process for the only one, although it has a number and a part of the data."""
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
    """Waits until all `ranks` have called this: one that left earlier would break the connections of those who still
    make them."""
    deadline_s = time.monotonic() + timeout_s
    store.add("lasgd/connected", 1)
    while store.add("lasgd/connected", 0) < ranks and time.monotonic() < deadline_s:
        time.sleep(0.01)


def _wait_same_order(order: torch.Generator, group: Group, timeout_s: float) -> None:
    """Gives every rank rank 0's order of the data, of which each takes every n-th batch."""
    state = order.get_state()
    wait_broadcast(group, [state], timeout_s)
    order.set_state(state)


@contextlib.contextmanager
def unsharded_loaders(accelerator: accelerate.Accelerator) -> Iterator[None]:
    """Data loaders that are prepared in the `with` block give every rank all data."""
    state: Any = accelerator.state
    ranks, state.num_processes = state.num_processes, 1
    try:
        yield
    finally:
        state.num_processes = ranks


class _TrainingData:
    """The prepared data loader, but each loop over it is an epoch of all ranks."""

    def __init__(self, loader: Any, accelerator: Accelerator):
        self._loader, self._accelerator = loader, accelerator
        self._loops = 0

    def __iter__(self) -> Iterator[Any]:
        run, accelerator = self._accelerator.begun(self._loader), self._accelerator
        self._loops += 1
        accelerator._is_cut_short = False
        batch = None
        try:
            for batch in run.epoch(run.epochs_before + self._loops - 1, self._loader):
                accelerator._batches_left -= 1
                yield batch
        except GeneratorExit:
            accelerator._is_cut_short = accelerator._batches_left <= 0
            raise
        if batch is None:  # the end is agreed, but the script may use the loss after its loop
            run.finish()
            try:
                yield from islice(self._loader, 1)
            finally:
                run.finish()  # puts the last average back, which the script's step has changed

    def __len__(self) -> int:
        return len(self._loader)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)


class _Done:
    """What Accelerate's checkpoints keep of the averaging: how many samples all ranks have processed."""

    def __init__(self, accelerator: Accelerator):
        self._accelerator, self.samples = accelerator, 0

    def state_dict(self) -> dict[str, int]:
        run = self._accelerator._run
        return {"samples": self.samples if run is None else run.samples_done}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.samples = state["samples"]
