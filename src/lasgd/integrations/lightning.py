"""Lightning: `Trainer(strategy=LasgdStrategy())` trains a LightningModule on ranks that never wait for each other.

Lightning treats every rank as one of many, as with DistributedDataParallel. But torch.distributed gets no process
group, so that Lightning's reductions and gatherings do nothing, and no rank can wait in them. What changes:

    a barrier     is one before and after the training; during it, nobody waits
    an epoch      is an equal part of what all ranks do together, however many batches of this rank that takes
    the end       is agreed by all ranks, who then hold the last exact average before they validate and save
    validation    is that of the mean of all replicas, on every rank, with all validation data
    a checkpoint  holds the mean; rank 0 writes it, and any number of ranks can go on from it
"""

from __future__ import annotations

import json
import math
import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

import torch
from torch import nn

from lasgd.config import attach_arguments
from lasgd.errors import ConfigurationError, PeerError
from lasgd.integrations.framework_run import UserSteppedScheduler, FrameworkRun, ProgressScheduler
from lasgd.extras import require_attributes, incompatible_framework_error
from lasgd.rendezvous.torchrun import wait_rendezvous
from lasgd.transport.failure_reports import STORE_ERRORS
from lasgd.transport.gloo_process_group import first_line

try:
    from lightning.pytorch.callbacks import ModelCheckpoint
    from lightning.pytorch.strategies import DDPStrategy, ParallelStrategy
    from lightning.pytorch.trainer.states import TrainerFn
    from lightning.pytorch.utilities import CombinedLoader

    require_attributes(DDPStrategy, "setup_distributed", "_setup_model", "lightning_module_state_dict")
except ImportError as error:
    raise incompatible_framework_error("lightning", error) from error


class LasgdStrategy(DDPStrategy):
    """Averages the LightningModules of all ranks in the background. The arguments are those of `lasgd.attach`.

    The budget follows from the Trainer's max_epochs or max_steps, as with DistributedDataParallel, and the batch size
    from the data loader. Give `samples` or `batch_size` where they do not follow.
    """

    strategy_name = "lasgd"

    def __init__(self, **options: Any):
        super().__init__()
        self.run: FrameworkRun | None = None
        """The training, while there is one. `run.averaging` is what `lasgd.attach` has returned."""
        self._options = options
        self._steps = 0.0  # of every rank, if all were equally fast
        self._samples_before: int | None = None  # used before the checkpoint from which this run goes on, if it says so
        self._shown_mean = ExitStack()
        self._store: torch.distributed.Store | None = None  # in which ranks wait before and after the training
        self._broadcasts = 0

    # Ranks that Lightning cannot make wait

    def setup_distributed(self) -> None:
        """Makes the ranks known to lasgd, and no process group."""
        if torch.distributed.is_initialized():
            raise ConfigurationError(
                "torch.distributed has a process group, in which Lightning makes ranks wait for each other. Leave out "
                "init_process_group"
            )
        self.set_world_ranks()
        places = self.cluster_environment
        assert places is not None
        os.environ["RANK"], os.environ["WORLD_SIZE"] = str(places.global_rank()), str(places.world_size())
        os.environ["MASTER_ADDR"], os.environ["MASTER_PORT"] = places.main_address, str(places.main_port)
        config = attach_arguments(**self._options)["config"]
        if self.world_size > 1 and self._store is None and not config.policy.survives_lost_rank:
            self._store = wait_rendezvous(config.start_timeout_s).store

    def barrier(self, *arguments: Any, **named: Any) -> None:
        """Waits for all ranks, but not during the training."""
        self.broadcast(None)

    def broadcast(self, obj: Any, src: int = 0) -> Any:
        """What rank `src` has, if JSON can hold it; during the training, when nobody waits, what this rank has."""
        if self._store is None or self.run is not None:
            return obj
        assert self._timeout is not None
        self._broadcasts += 1
        told, heard = (
            [f"{what}/{self._broadcasts}/{rank}" for rank in range(self.world_size)] for what in ("told", "heard")
        )
        try:
            self._store.set(told[self.global_rank], json.dumps(obj, default=os.fspath))
            self._store.wait(told, self._timeout)
            found = self._store.get(told[src])
            self._store.set(heard[self.global_rank], "yes")
            if self.is_global_zero:  # its process holds the store, and may end after this
                self._store.wait(heard, self._timeout)
        except STORE_ERRORS as error:
            raise PeerError(
                f"rank {self.global_rank} of {self.world_size}: has waited in vain for the others, before or after the "
                f"training ({first_line(error)}). Call fit, test and save_checkpoint on all ranks"
            ) from error
        return json.loads(found)

    def _setup_model(self, model: nn.Module) -> Any:
        return model  # where the parent would wrap it

    def reduce_boolean_decision(self, decision: bool, all: bool = True) -> bool:
        """This rank's own decision."""
        return decision

    @property
    def distributed_sampler_kwargs(self) -> dict[str, Any]:
        """Every rank trains on its part of the data, and validates on all, because nobody puts the results together."""
        return super().distributed_sampler_kwargs if self._trainer.training else {"num_replicas": 1, "rank": 0}

    # The training

    @property
    def _trainer(self) -> Any:
        assert self.lightning_module is not None
        return self.lightning_module.trainer

    def setup(self, trainer: Any) -> None:
        """Prepares the model and its optimizers, and finds out how long the training is."""
        if self._layer_sync is not None:
            raise ConfigurationError("sync_batchnorm=True makes ranks wait for each other in every step; leave it out")
        if trainer.reload_dataloaders_every_n_epochs:
            raise ConfigurationError("LasgdStrategy keeps its data loader; leave out reload_dataloaders_every_n_epochs")
        if trainer.overfit_batches:
            raise ConfigurationError(
                "LasgdStrategy trains on all data, whatever overfit_batches says; leave it out, and give the data "
                "loader a torch.utils.data.Subset"
            )
        ParallelStrategy.setup(self, trainer)
        if trainer.state.fn == TrainerFn.FITTING:
            self._steps = trainer.estimated_stepping_batches
            trainer.fit_loop.epoch_loop.max_steps = -1  # this rank may take more steps than its share

    def on_train_start(self) -> None:
        """Attaches the model. From now on an epoch, and the training, ends when all ranks agree that it does."""
        module: Any = self.lightning_module
        trainer, loop = module.trainer, module.trainer.fit_loop
        options = dict(self._options)
        options["batch_size"] = batch_size = options.get("batch_size") or _batch_size(trainer)
        samples = options.pop("samples", self._steps * batch_size * self.world_size)
        if not 0 < samples < math.inf:
            raise ConfigurationError(
                "the Trainer does not say how long the training is. Give it max_epochs or max_steps, or the budget of "
                "all ranks together: LasgdStrategy(samples=...)"
            )
        steps = samples / batch_size / self.world_size
        epochs = max(1, math.ceil(steps * trainer.accumulate_grad_batches / trainer.num_training_batches))
        if trainer.max_epochs and trainer.max_epochs > 0:
            epochs = min(epochs, trainer.max_epochs)
        samples_before, self._samples_before = self._samples_before, None  # for this training only
        if samples_before is None:
            samples_before = _steps_before(trainer) * batch_size * self.world_size
        self.run = run = FrameworkRun(
            module,
            self.optimizers,
            samples=samples,
            epochs=epochs,
            samples_before=samples_before,
            epochs_before=trainer.current_epoch,
            **options,
        )
        configs: list[Any] = self.lr_scheduler_configs
        for config in configs:
            if config.reduce_on_plateau:
                continue
            if not module.automatic_optimization:
                config.scheduler = UserSteppedScheduler(config.scheduler, steps, run)
            else:
                total = (steps if config.interval == "step" else epochs) / config.frequency
                config.scheduler = ProgressScheduler(config.scheduler, total, lambda: run.progress)

        loader = loop._combined_loader

        def batches() -> Iterator[Any]:
            batch = None
            for batch, _, _ in run.epoch(trainer.current_epoch, loader):
                yield batch
            if batch is None and run.averaging.finished:  # without a batch Lightning neither validates nor saves
                yield next(iter(loader))[0]
            trainer.should_stop |= run.averaging.finished

        loop._combined_loader = CombinedLoader(_Epochs(batches), "max_size_cycle")
        loop._data_fetcher.setup(loop._combined_loader)
        iter(loop._data_fetcher)
        loop.max_batches = math.inf
        if trainer.val_check_interval == 1.0:
            trainer.val_check_batch = math.inf

    def optimizer_step(self, optimizer: Any, closure: Callable[[], Any], model: Any = None, **named: Any) -> Any:
        """Takes no step after the agreed end, at which Lightning has already fetched one more batch."""
        if self.run is not None and self.run.averaging.finished:
            return closure()
        return super().optimizer_step(optimizer, closure, model, **named)

    def on_validation_start(self) -> None:
        """Puts the mean into the model."""
        if self.run is not None:
            self._shown_mean.enter_context(self.run.use_mean_weights())

    def on_validation_end(self) -> None:
        """Puts this rank's own values back."""
        self._shown_mean.close()

    def on_train_end(self) -> None:
        """Ends the training on all ranks, with the same model."""
        if self.run is not None:
            self.run.finish()
            self.run = None
            for callback in self._trainer.checkpoint_callbacks:
                if isinstance(callback, ModelCheckpoint):  # names files after this rank's steps, but rank 0 writes them
                    callback.best_model_path = self.broadcast(callback.best_model_path)
                    callback.last_model_path = self.broadcast(callback.last_model_path)

    def on_exception(self, exception: BaseException) -> None:
        """Tells the other ranks."""
        if self.run is not None:
            self.run.averaging.close(f"{type(exception).__name__}: {exception}")
            self.run = None

    # Checkpoints

    def lightning_module_state_dict(self) -> dict[str, Any]:
        """The mean, where it is going to be written."""
        if self.run is None or not self.is_global_zero:
            return super().lightning_module_state_dict()
        return self.run.mean()

    def save_checkpoint(self, checkpoint: dict[str, Any], filepath: Any, storage_options: Any = None) -> None:
        """Writes on rank 0, together with the samples that all ranks have processed."""
        if self.run is not None:
            checkpoint["lasgd"] = {"samples": self.run.samples_done}
        super().save_checkpoint(checkpoint, filepath, storage_options)

    def load_checkpoint(self, checkpoint_path: Any, *arguments: Any, **named: Any) -> dict[str, Any]:
        """Reads a checkpoint, and from where the training goes on."""
        checkpoint = super().load_checkpoint(checkpoint_path, *arguments, **named)
        if self._trainer.state.fn == TrainerFn.FITTING:
            self._samples_before = checkpoint.get("lasgd", {}).get("samples")
        return checkpoint


class _Epochs:
    """What Lightning takes for a data loader without a length. Each pass is an epoch."""

    def __init__(self, batches: Callable[[], Iterator[Any]]):
        self._batches = batches

    def __iter__(self) -> Iterator[Any]:
        return self._batches()


def _batch_size(trainer: Any) -> int:
    """Samples of one step of this rank."""
    loader = trainer.train_dataloader
    found = getattr(loader, "batch_size", None) or getattr(getattr(loader, "batch_sampler", None), "batch_size", None)
    if not isinstance(found, int):
        raise ConfigurationError(
            "the data loader does not say how many samples a batch has. Give those of one step of one rank: "
            "LasgdStrategy(batch_size=...)"
        )
    return found * trainer.accumulate_grad_batches


def _steps_before(trainer: Any) -> int:
    """Steps of each rank before a checkpoint that was made without lasgd.

    With another number of ranks an epoch had another number of steps. Then only the epochs count.
    """
    if trainer.num_training_batches == math.inf:
        return trainer.global_step
    in_epoch = math.ceil(trainer.num_training_batches / trainer.accumulate_grad_batches)
    is_same = trainer.global_step // in_epoch == trainer.current_epoch
    return trainer.global_step if is_same else trainer.current_epoch * in_epoch
