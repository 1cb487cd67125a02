"""A PyTorch Lightning strategy that trains with lasgd: `Trainer(strategy=LasgdStrategy())`.

Lightning launches ranks as for DistributedDataParallel, but no default process group is created, so its reductions and
gathers are no-ops and cannot block. The differences from DDP:

    barriers      synchronize only before and after training
    epochs        are equal fractions of the work of all ranks together, however many batches this rank contributes
    end of run    all ranks finish together, and hold the final average before they validate and save
    validation    uses the mean of all replicas, on every rank, with the full validation set
    checkpoints   hold the mean; rank 0 writes them, and any number of ranks can resume from them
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
from lasgd.extras import incompatible_framework_error, require_attributes
from lasgd.integrations.framework_adapter import FrameworkAdapter, ProgressScheduler, UserSteppedScheduler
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
    """A Lightning strategy that averages the modules of all ranks in the background.

    It accepts the arguments of `lasgd.attach` and the fields of `lasgd.AveragingConfig`. By default, `samples` is
    inferred from the Trainer's max_epochs or max_steps, and `batch_size` from the data loader.
    """

    strategy_name = "lasgd"

    def __init__(self, **options: Any):
        super().__init__()
        self.run: FrameworkAdapter | None = None
        """The current run during `fit`, otherwise None. `run.averaging` is the handle returned by `lasgd.attach`."""
        self._options = options
        self._steps = 0.0  # steps per rank if all ranks were equally fast
        self._samples_before: int | None = None  # the sample count in the checkpoint being resumed, if it has one
        self._validation_context = ExitStack()
        self._store: torch.distributed.Store | None = None  # for barriers before and after training
        self._broadcasts = 0

    # Distributed setup and collectives

    def setup_distributed(self) -> None:
        """Exports the rank and rendezvous address as environment variables, without creating a process group."""
        if torch.distributed.is_initialized():
            raise ConfigurationError(
                "torch.distributed has a process group, in which Lightning makes ranks wait for each other. Leave out "
                "init_process_group"
            )
        self.set_world_ranks()
        cluster = self.cluster_environment
        assert cluster is not None
        os.environ["RANK"], os.environ["WORLD_SIZE"] = str(cluster.global_rank()), str(cluster.world_size())
        os.environ["MASTER_ADDR"], os.environ["MASTER_PORT"] = cluster.main_address, str(cluster.main_port)
        config = attach_arguments(**self._options)["config"]
        if self.world_size > 1 and self._store is None and not config.policy.survives_lost_rank:
            self._store = wait_rendezvous(config.start_timeout_s).store

    def barrier(self, *args: Any, **kwargs: Any) -> None:
        """Waits for all ranks before and after training. During training it is a no-op."""
        self.broadcast(None)

    def broadcast(self, obj: Any, src: int = 0) -> Any:
        """Returns rank `src`'s JSON-serializable `obj`. During training it returns the local `obj` without blocking."""
        if self._store is None or self.run is not None:
            return obj
        assert self._timeout is not None
        self._broadcasts += 1
        value_keys, ack_keys = (
            [f"{kind}/{self._broadcasts}/{rank}" for rank in range(self.world_size)] for kind in ("value", "ack")
        )
        try:
            self._store.set(value_keys[self.global_rank], json.dumps(obj, default=os.fspath))
            self._store.wait(value_keys, self._timeout)
            payload = self._store.get(value_keys[src])
            self._store.set(ack_keys[self.global_rank], "yes")
            if self.is_global_zero:  # rank 0 hosts the store and may exit after this
                self._store.wait(ack_keys, self._timeout)
        except STORE_ERRORS as error:
            raise PeerError(
                f"rank {self.global_rank} of {self.world_size}: timed out waiting for other ranks before or after "
                f"training ({first_line(error)}). Call fit, test and save_checkpoint on all ranks"
            ) from error
        return json.loads(payload)

    def _setup_model(self, model: nn.Module) -> Any:
        return model  # DDPStrategy would wrap it in DDP

    def reduce_boolean_decision(self, decision: bool, all: bool = True) -> bool:
        """Returns this rank's `decision` without reducing it across ranks, which would block."""
        return decision

    @property
    def distributed_sampler_kwargs(self) -> dict[str, Any]:
        """Sampler arguments that shard only the training data, because validation results are not reduced."""
        return super().distributed_sampler_kwargs if self._trainer.training else {"num_replicas": 1, "rank": 0}

    # Training

    @property
    def _trainer(self) -> Any:
        assert self.lightning_module is not None
        return self.lightning_module.trainer

    def setup(self, trainer: Any) -> None:
        """Sets up the model and optimizers, rejects unsupported Trainer options, and determines the total steps."""
        if self._layer_sync is not None:
            raise ConfigurationError("sync_batchnorm=True makes ranks wait for each other in every step; leave it out")
        if trainer.reload_dataloaders_every_n_epochs:
            raise ConfigurationError("LasgdStrategy keeps its data loader; leave out reload_dataloaders_every_n_epochs")
        if trainer.overfit_batches:
            raise ConfigurationError(
                "LasgdStrategy does not support overfit_batches; leave it out, and give the data "
                "loader a torch.utils.data.Subset"
            )
        ParallelStrategy.setup(self, trainer)
        if trainer.state.fn == TrainerFn.FITTING:
            self._steps = trainer.estimated_stepping_batches
            trainer.fit_loop.epoch_loop.max_steps = -1  # a fast rank may take more than 1/n of all steps

    def on_train_start(self) -> None:
        """Attaches the model, and makes epochs and schedulers follow the progress of all ranks together."""
        module: Any = self.lightning_module
        trainer, loop = module.trainer, module.trainer.fit_loop
        options = dict(self._options)
        options["batch_size"] = batch_size = options.get("batch_size") or _batch_size(trainer)
        samples = options.pop("samples", self._steps * batch_size * self.world_size)
        if not 0 < samples < math.inf:
            raise ConfigurationError(
                "cannot infer the length of the run from the Trainer. Set max_epochs or max_steps, or the budget of "
                "all ranks together: LasgdStrategy(samples=...)"
            )
        steps = samples / batch_size / self.world_size
        epochs = max(1, math.ceil(steps * trainer.accumulate_grad_batches / trainer.num_training_batches))
        if trainer.max_epochs and trainer.max_epochs > 0:
            epochs = min(epochs, trainer.max_epochs)
        samples_before, self._samples_before = self._samples_before, None  # for this training only
        if samples_before is None:
            samples_before = _steps_before(trainer) * batch_size * self.world_size
        self.run = run = FrameworkAdapter(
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

        loop._combined_loader = CombinedLoader(_EpochIterable(batches), "max_size_cycle")
        loop._data_fetcher.setup(loop._combined_loader)
        iter(loop._data_fetcher)
        loop.max_batches = math.inf
        if trainer.val_check_interval == 1.0:
            trainer.val_check_batch = math.inf

    def optimizer_step(self, optimizer: Any, closure: Callable[[], Any], model: Any = None, **kwargs: Any) -> Any:
        """Steps the optimizer, except for the batch that Lightning has already prefetched when the run ends."""
        if self.run is not None and self.run.averaging.finished:
            return closure()
        return super().optimizer_step(optimizer, closure, model, **kwargs)

    def on_validation_start(self) -> None:
        """Loads the mean of all replicas into the model for validation."""
        if self.run is not None:
            self._validation_context.enter_context(self.run.use_mean_weights())

    def on_validation_end(self) -> None:
        """Restores this rank's local weights after validation."""
        self._validation_context.close()

    def on_train_end(self) -> None:
        """Finishes the run, so that all ranks have the same model and the same checkpoint paths."""
        if self.run is not None:
            self.run.finish()
            self.run = None
            for callback in self._trainer.checkpoint_callbacks:
                if isinstance(callback, ModelCheckpoint):  # names files after this rank's steps, but rank 0 writes them
                    callback.best_model_path = self.broadcast(callback.best_model_path)
                    callback.last_model_path = self.broadcast(callback.last_model_path)

    def on_exception(self, exception: BaseException) -> None:
        """Closes the run and reports the exception to the other ranks."""
        if self.run is not None:
            self.run.averaging.close(f"{type(exception).__name__}: {exception}")
            self.run = None

    # Checkpoints

    def lightning_module_state_dict(self) -> dict[str, Any]:
        """Returns the mean of all replicas on rank 0 during training, and the local state dict otherwise."""
        if self.run is None or not self.is_global_zero:
            return super().lightning_module_state_dict()
        return self.run.mean()

    def save_checkpoint(self, checkpoint: dict[str, Any], filepath: Any, storage_options: Any = None) -> None:
        """Writes the checkpoint on rank 0, adding the number of samples that all ranks have processed."""
        if self.run is not None:
            checkpoint["lasgd"] = {"samples": self.run.samples_done}
        super().save_checkpoint(checkpoint, filepath, storage_options)

    def load_checkpoint(self, checkpoint_path: Any, *args: Any, **kwargs: Any) -> dict[str, Any]:
        """Loads a checkpoint, including the sample count from which training resumes."""
        checkpoint = super().load_checkpoint(checkpoint_path, *args, **kwargs)
        if self._trainer.state.fn == TrainerFn.FITTING:
            self._samples_before = checkpoint.get("lasgd", {}).get("samples")
        return checkpoint


class _EpochIterable:
    """An iterable without a length that replaces Lightning's training loader. Each iteration is one epoch."""

    def __init__(self, batches: Callable[[], Iterator[Any]]):
        self._batches = batches

    def __iter__(self) -> Iterator[Any]:
        return self._batches()


def _batch_size(trainer: Any) -> int:
    """Returns the samples per optimizer step of this rank, including gradient accumulation."""
    loader = trainer.train_dataloader
    size = getattr(loader, "batch_size", None) or getattr(getattr(loader, "batch_sampler", None), "batch_size", None)
    if not isinstance(size, int):
        raise ConfigurationError(
            "cannot infer the batch size from the data loader. Pass the samples per optimizer step of one rank: "
            "LasgdStrategy(batch_size=...)"
        )
    return size * trainer.accumulate_grad_batches


def _steps_before(trainer: Any) -> int:
    """Returns the steps per rank completed before a checkpoint that was saved without lasgd.

    If the world size has changed, so has the number of steps per epoch, and only complete epochs count.
    """
    if trainer.num_training_batches == math.inf:
        return trainer.global_step
    steps_per_epoch = math.ceil(trainer.num_training_batches / trainer.accumulate_grad_batches)
    is_same = trainer.global_step // steps_per_epoch == trainer.current_epoch
    return trainer.global_step if is_same else trainer.current_epoch * steps_per_epoch
