"""A PyTorch Lightning strategy that trains with lasgd: `Trainer(strategy=LasgdStrategy())`.

Lightning launches ranks as for DistributedDataParallel (DDP). The strategy's collectives are real before and after
training, and never wait during it. Meanwhile every rank evaluates the mean of all replicas on the whole validation set.
Checkpoints hold that mean, and one rank per disk writes them.
"""

from __future__ import annotations

import math
import os
import warnings
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from torch import Tensor, nn

from lasgd.config import attach_arguments
from lasgd.errors import ConfigurationError
from lasgd.extras import incompatible_framework_error, require_attributes
from lasgd.integrations.framework_adapter import FrameworkAdapter, TrainingPlan, wait_plan
from lasgd.integrations.ranks import Ranks
from lasgd.processes.rank_process import STATE_FILE
from lasgd.runtime.data.shared_loader import SharedLoader

try:
    from lightning.pytorch import callbacks
    from lightning.pytorch.strategies import DDPStrategy, ParallelStrategy
    from lightning.pytorch.utilities import rank_zero_only
    from lightning.pytorch.utilities.signature_utils import is_param_in_hook_signature
    from torchmetrics import Metric

    from lasgd.integrations import lightning_data, lightning_loops
    from lasgd.integrations.lightning_checkpoints import CheckpointConnector

    require_attributes(DDPStrategy, "setup_distributed", "_setup_model", "lightning_module_state_dict")
except ImportError as error:
    raise incompatible_framework_error("lightning", error) from error

UNLIMITED_SAMPLES = 2**48
"""The budget of a training that only a callback ends. Rounds count it exactly in float64."""


class LasgdStrategy(DDPStrategy):
    """A Lightning strategy that averages the modules of all ranks in the background.

    It accepts the arguments of `lasgd.attach` and the fields of `lasgd.AveragingConfig`. The length of the training is
    the Trainer's, unless `samples` is less, and `batch_size` is by default that of the data loader.
    """

    strategy_name = "lasgd"

    def __init__(self, **options: Any):
        super().__init__()
        self.run: FrameworkAdapter | None = None
        """The current run during training, otherwise None. `run.averaging` is the handle returned by `lasgd.attach`."""
        self.loader: Any = None
        """The training data that the run iterates over."""
        self.plan: TrainingPlan | None = None
        """The length of the current or latest training."""
        self._options = options
        self._is_elastic = bool(attach_arguments(**options)["config"].lighthouse)
        self._ranks: Ranks | None = None
        self._validation_context, self._fit_context = ExitStack(), ExitStack()

    # Ranks and collectives

    @property
    def global_rank(self) -> int:
        """The position of this rank among the live ranks, which changes in an elastic run if a lower one is lost."""
        return self._ranks.index if self._ranks else super().global_rank

    @property
    def world_size(self) -> int:
        """The number of ranks that started the training."""
        return self._ranks.world_size if self._ranks else super().world_size

    @property
    def distributed_sampler_kwargs(self) -> dict[str, Any]:
        """The arguments with which Lightning shards a data loader."""
        return {"num_replicas": self.world_size, "rank": self.global_rank % self.world_size}

    def set_world_ranks(self) -> None:
        """Sets the rank. An elastic run connects when the Trainer is created, unless Lightning launches more ranks."""
        cluster: Any = self.cluster_environment
        is_launched = self.num_processes == 1 or cluster.creates_processes_externally
        if is_launched and self._is_elastic:
            self._ranks = self._ranks or Ranks.connect(self._options)
        super().set_world_ranks()

    def setup_distributed(self) -> None:
        """Connects to the other ranks. A static run also gets the default process group, for the script's own use."""
        self.set_world_ranks()
        if self.world_size > 1 and not self._is_elastic:
            super().setup_distributed()
        cluster: Any = self.cluster_environment
        os.environ["MASTER_ADDR"], os.environ["MASTER_PORT"] = cluster.main_address, str(cluster.main_port)
        for _ in range(2):  # a static run connects by these variables, and an elastic one learns them by connecting
            os.environ["RANK"], os.environ["WORLD_SIZE"] = str(self.global_rank), str(self.world_size)
            self._ranks = self._ranks if self._ranks and self._ranks.group.is_open else Ranks.connect(self._options)
        vars(rank_zero_only)["rank"] = self.global_rank
        trainer, self.plan = self._trainer, None
        lightning_loops.install(trainer)
        trainer._checkpoint_connector.__class__ = CheckpointConnector
        trainer._checkpoint_connector.prepare(self._ranks)
        if trainer.state.fn == "fit":
            _check_trainer(trainer)
            self._fit_context.enter_context(_local_torchmetrics())
        self.barrier()

    def barrier(self, *args: Any, **kwargs: Any) -> None:
        """Waits for all ranks, except during training."""
        if self._ranks and not self._trainer.interrupted:
            self._ranks.wait_barrier()

    def broadcast(self, obj: Any, src: int = 0) -> Any:
        """Returns rank `src`'s `obj`, which holds tensors and built-in types. During training it returns `obj`."""
        return self._ranks.wait_broadcast(obj, src) if self._ranks else obj

    def all_gather(self, tensor: Tensor, group: Any = None, sync_grads: bool = False) -> Tensor:
        """Stacks the tensors of all ranks. In evaluation and training this rank stands for all, and the size is 1."""
        if self.run is not None and self._trainer.training:
            if self._trainer._results.batch is not None:
                raise ConfigurationError(
                    "all_gather in a training step makes ranks wait for each other. Compute the loss from this rank's "
                    "batch, and log numbers with self.log(..., sync_dist=True)"
                )
            warnings.warn("between epochs, all_gather returns only the values of this rank's batches", stacklevel=2)
        if self._ranks is None or self.run is not None or self._evaluates_all:
            return tensor.unsqueeze(0)
        return torch.stack(self._ranks.wait_gather(tensor.detach())).to(tensor.device)

    def reduce(self, tensor: Any, group: Any = None, reduce_op: Any = "mean") -> Any:
        """Reduces over all ranks. During training, a sum is extrapolated from this rank's share of the samples."""
        op = str(getattr(reduce_op, "name", reduce_op or "sum")).lower().replace("avg", "mean")
        if not isinstance(tensor, Tensor) or self._ranks is None or (op == "sum" and self._evaluates_all):
            return tensor
        if self.run is not None:
            return tensor * self._trainer.fit_loop.epoch_loop.sum_factor() if op == "sum" else tensor
        values = torch.stack(self._ranks.wait_gather(tensor.detach())).to(tensor.device)
        if op == "mean":
            return values.sum(0) / len(values)
        return {"sum": torch.sum, "product": torch.prod, "min": torch.amin, "max": torch.amax}[op](values, 0)

    def reduce_boolean_decision(self, decision: bool, all: bool = True) -> bool:
        """Combines the decisions of all ranks, except during training."""
        return (min if all else max)(self._ranks.wait_gather(bool(decision))) if self._ranks else decision

    def process_dataloader(self, dataloader: Any) -> Any:
        """Gives every rank the whole evaluation set where metrics cannot be reduced."""
        return lightning_data.unsharded(dataloader, self.world_size) if self._evaluates_all else dataloader

    def _setup_model(self, model: nn.Module) -> Any:
        return model  # DDPStrategy would wrap it in DDP

    @property
    def _trainer(self) -> Any:
        assert self.lightning_module is not None
        return self.lightning_module.trainer

    @property
    def _checkpoints(self) -> CheckpointConnector:
        return self._trainer._checkpoint_connector

    @property
    def _evaluates_all(self) -> bool:
        """Whether every rank evaluates the whole dataset. Sharding needs a process group and ranks that may wait."""
        trainer = self._trainer
        is_sharded = trainer.state.fn != "fit" and torch.distributed.is_initialized()
        return (trainer.evaluating or trainer.sanity_checking) and not is_sharded

    # Training

    def setup(self, trainer: Any) -> None:
        """Sets up the model and the optimizers. Like DDP, it evaluates and predicts with the weights of rank 0."""
        ParallelStrategy.setup(self, trainer)
        if trainer.state.fn != "fit":
            self._broadcast_weights()

    def plan_training(self) -> None:
        """Agrees on the length of the training, once its loaders and its checkpoint are known. Collective."""
        trainer, loop, ranks, options = self._trainer, self._trainer.fit_loop, self._ranks, self._options
        if self.plan is not None or not self._checkpoints.is_restored or loop._combined_loader is None:
            return
        assert ranks is not None
        accumulation, batches, saved = trainer.accumulate_grad_batches, loop.max_batches, self._checkpoints.position
        data = loop._combined_loader, self.world_size, options.get("weighting") != "shard"
        self.loader, size = lightning_data.training_data(*data)
        if "batch_size" not in options and not isinstance(size, int):
            raise ConfigurationError(
                "cannot infer the batch size from the data loader. Pass the samples per optimizer step of one rank: "
                "LasgdStrategy(batch_size=...)"
            )
        self._batch_size = size = size or options["batch_size"] // accumulation
        is_shared = isinstance(self.loader, SharedLoader)
        samples = (self.loader.size or self.loader.dataset.length) if is_shared else None
        limit = trainer.limit_train_batches
        if batches < math.inf and (not is_shared or self.loader.drop_last or limit != 1 or isinstance(limit, int)):
            own_samples = sum(ranks.wait_gather((batches if is_shared else batches + -batches % accumulation) * size))
            is_resized = saved is not None and saved["world_size"] != self.world_size
            samples = saved["epoch_samples"] if saved and is_resized else min(own_samples, samples or own_samples)
        is_automatic = trainer.lightning_module.automatic_optimization  # otherwise max_steps counts every optimizer
        limits = {"epochs": max(0, trainer.max_epochs), "max_steps": is_automatic * max(0, trainer.max_steps)}
        limits["samples"] = options.get("samples", UNLIMITED_SAMPLES)
        self.plan = plan = wait_plan(ranks, size, samples, accumulation=accumulation, saved=saved, **limits)
        self.loader = lightning_data.training_data(*data, plan.seed)[0]
        if is_shared:  # a shortened epoch is the beginning of a permutation of its own
            self.loader.size = min(self.loader.size, plan.epoch_samples)
        if batches < math.inf and math.ceil(batches / accumulation) != plan.epoch_steps:  # unequal or changed batches
            loop.max_batches = math.ceil(plan.epoch_samples * accumulation / plan.step_samples)
            if isinstance(interval := trainer.val_check_interval, float) and trainer.val_check_batch:
                trainer.val_check_batch = max(1, int(loop.max_batches * interval))

    def wait_first_step(self) -> int:
        """Returns the global steps that the state of the Trainer has completed. Collective."""
        trainer, saved = self._trainer, self._checkpoints.position
        assert self.plan is not None
        if trainer.num_training_batches == math.inf and "samples" not in self._options:
            _check_without_epochs(trainer)
        return saved["global_step"] if saved else self.broadcast(_steps_before(trainer, self.plan))

    def start_run(self, step: int) -> FrameworkAdapter:
        """Attaches the model, for a training that continues after `step` global steps. Collective."""
        trainer, plan, ranks, saved = self._trainer, self.plan, self._ranks, self._checkpoints.position
        assert plan is not None and ranks is not None
        self._checkpoints.start_training()
        if STATE_FILE in os.environ:  # Lightning's handler would end the process before the rank has left the run
            trainer._signal_connector.teardown()
        options = self._options | {"batch_size": self._batch_size * trainer.accumulate_grad_batches}
        module = trainer.lightning_module
        is_shared = isinstance(self.loader, SharedLoader)
        self.run = run = FrameworkAdapter(
            ranks, plan, module, self.optimizers, saved if is_shared else None, step, **options
        )
        if step and not is_shared:
            passes, rest = divmod(step, plan.epoch_steps)
            estimate = [{"passes": passes, "batches": rest * trainer.accumulate_grad_batches}]
            run.averaging.load_loader_state(self._checkpoints.loader_state or estimate)
        return run

    def on_train_batch_start(self, batch: Any, batch_idx: int) -> None:
        """Makes this rank take over the logging if all lower ranks are lost."""
        if vars(rank_zero_only)["rank"] != self.global_rank:
            vars(rank_zero_only)["rank"] = self.global_rank
            for callback in self._trainer.callbacks:
                if isinstance(callback, callbacks.ThroughputMonitor):
                    callback.on_train_start(self._trainer)

    def optimizer_step(self, optimizer: Any, closure: Callable[[], Any], model: Any = None, **kwargs: Any) -> Any:
        """Steps the optimizer, unless the batch only stands in for an epoch in which this rank had none."""
        if not self._trainer.fit_loop.epoch_loop.is_updating:
            return closure()
        return super().optimizer_step(optimizer, closure, model, **kwargs)

    def on_validation_start(self) -> None:
        """Loads the mean of all replicas into the model for validation."""
        if self.run is not None:
            self._validation_context.enter_context(self.run.use_mean_weights())

    def on_validation_end(self) -> None:
        """Restores this rank's local weights after validation."""
        self._validation_context.close()

    def finish_run(self, counters: list[int]) -> list[int]:
        """Waits for the final average. Returns the largest `counters` of any rank, which differ after an early stop."""
        assert self.run is not None and self._ranks is not None
        self.run.finish()
        self._update_position()
        self.run = self.loader = None
        self._checkpoints.end_training(is_agreed=True)
        return max(self._ranks.wait_gather(counters))

    def on_train_end(self) -> None:
        """Gives all ranks the same weights, if callbacks have replaced the final average with an average over time."""
        if self._has_callback(callbacks.WeightAveraging | callbacks.StochasticWeightAveraging):
            self._broadcast_weights()

    def on_exception(self, exception: BaseException) -> None:
        """Leaves the run. The errors on the other ranks quote `exception`."""
        reason = f"{type(exception).__name__}: {exception}"
        if "Default process group has not been initialized" in reason:
            exception.add_note(
                "An elastic run has no process group. Use trainer.global_rank, trainer.world_size and the methods "
                "of trainer.strategy, and lasgd.ElasticSampler instead of DistributedSampler"
            )
        self._validation_context.close()
        if self.run is not None:
            self.run.close(reason)
        if self.plan is not None:
            self._checkpoints.end_training(is_agreed=False)
        self.run = self.loader = None

    def teardown(self) -> None:
        """Ends a call of the Trainer."""
        self._fit_context.close()
        super().teardown()

    def _has_callback(self, kind: Any) -> bool:
        return any(isinstance(callback, kind) for callback in self._trainer.callbacks)

    @torch.no_grad()
    def _broadcast_weights(self) -> None:
        module = self._trainer.lightning_module
        for tensor in (*module.parameters(), *module.buffers()) if self.world_size > 1 else ():
            if not nn.parameter.is_lazy(tensor):
                tensor.copy_(self.broadcast(tensor.data))

    # Checkpoints

    def lightning_module_state_dict(self) -> dict[str, Any]:
        """Returns the mean of all replicas during training, and the module's state dict otherwise."""
        return super().lightning_module_state_dict() if self.run is None else self.run.mean()

    def save_checkpoint(self, checkpoint: dict[str, Any], filepath: Any, storage_options: Any = None) -> None:
        """Writes the checkpoint, with the position in the data, on one rank per disk."""
        trainer, run = self._trainer, self.run
        if trainer.interrupted and trainer.state.stage and not (run and run.averaging.counters.local_steps):
            return  # an error before the first step, such as a wrong checkpoint, must not replace a good one
        if not isinstance(self._checkpoints, CheckpointConnector):  # the Trainer has not run yet
            return super().save_checkpoint(checkpoint, filepath, storage_options)
        self._update_position()
        self._checkpoints.save(checkpoint, filepath, storage_options)

    def remove_checkpoint(self, filepath: Any) -> None:
        """Removes a checkpoint from every disk."""
        self._checkpoints.remove(filepath)

    def load_model_state_dict(self, checkpoint: Any, strict: bool = True) -> None:
        """Loads the weights of a checkpoint. Raises ConfigurationError if they belong to another model."""
        try:
            super().load_model_state_dict(checkpoint, strict)
        except RuntimeError as error:
            raise ConfigurationError(
                f"the checkpoint {self._trainer.ckpt_path} belongs to another model. Use the original model, or start "
                f"a new run in another folder. {error}"
            ) from error

    def _update_position(self) -> None:
        if self.run is not None:
            counts = {"global_step": self._trainer.fit_loop.epoch_loop.step, "world_size": self.world_size}
            self._checkpoints.position = self.run.state_dict() | counts
            self._checkpoints.loader_state = self.run.averaging.loader_state()


@contextmanager
def _local_torchmetrics() -> Iterator[None]:
    """Context manager in which torchmetrics does not synchronize, as if there were no process group."""
    metric: Any = Metric
    sync, metric.sync = metric.sync, lambda *args, **kwargs: None
    try:
        yield
    finally:
        metric.sync = sync


def _check_trainer(trainer: Any) -> None:
    """Raises ConfigurationError for options and callbacks that cannot give the result of DDP."""
    module = trainer.lightning_module

    def has(kind: type) -> bool:
        return any(isinstance(callback, kind) for callback in trainer.callbacks)

    has_batch_norm = any(isinstance(layer, nn.modules.batchnorm._BatchNorm) for layer in module.modules())
    for is_used, feature, remedy in (
        (trainer.strategy._layer_sync, "sync_batchnorm=True", "Leave it out; the running statistics are averaged"),
        (trainer.reload_dataloaders_every_n_epochs, "reload_dataloaders_every_n_epochs", "Call fit once per loader"),
        (trainer.overfit_batches, "overfit_batches", "Give the data loader a torch.utils.data.Subset"),
        (
            is_param_in_hook_signature(module.training_step, "dataloader_iter", explicit=True),
            "training_step(dataloader_iter)",
            "Use training_step(batch, batch_idx)",
        ),
        (
            has(callbacks.GradientAccumulationScheduler),
            "GradientAccumulationScheduler",
            "Use a constant accumulate_grad_batches",
        ),
        (has(callbacks.ModelPruning), "ModelPruning", "Prune with torch.nn.utils.prune before or after fit"),
        (has(callbacks.LearningRateFinder), "LearningRateFinder", "Find the learning rate with Trainer(devices=1)"),
        (has(callbacks.BatchSizeFinder), "BatchSizeFinder", "Find the batch size with Trainer(devices=1)"),
        (
            has(callbacks.StochasticWeightAveraging) and has_batch_norm,
            "StochasticWeightAveraging with batch normalization",
            "Use WeightAveraging, which averages the buffers too",
        ),
    ):
        if is_used:
            raise ConfigurationError(f"LasgdStrategy does not support {feature}. {remedy}")


def _check_without_epochs(trainer: Any) -> None:
    """Raises ConfigurationError if a training on a stream without a length depends on the ends of epochs."""
    has_epoch_schedule = any(config.interval == "epoch" for config in trainer.lr_scheduler_configs)
    validates = trainer.enable_validation and trainer.val_check_batch == math.inf
    if trainer.max_epochs > 0 or validates or (has_epoch_schedule and trainer.lightning_module.automatic_optimization):
        raise ConfigurationError(
            "the training data has no length, so ranks cannot agree on the end of an epoch. Give the dataset a "
            "__len__ or set limit_train_batches, or count in steps: max_steps, val_check_interval, interval='step'"
        )


def _steps_before(trainer: Any, plan: TrainingPlan) -> int:
    """Returns the global steps of a checkpoint that was saved without lasgd.

    If the world size has changed, so has the number of steps per epoch, and only complete epochs count.
    """
    loop, is_automatic = trainer.fit_loop, trainer.lightning_module.automatic_optimization
    step = trainer.global_step if is_automatic else loop.epoch_loop.batch_progress.total.processed
    epochs = loop.epoch_progress.current
    first = epochs.processed * plan.epoch_steps
    is_within_epoch = epochs.ready > epochs.processed and first <= step <= first + plan.epoch_steps
    return step if is_within_epoch or (is_automatic and trainer.max_steps > 0) else first
