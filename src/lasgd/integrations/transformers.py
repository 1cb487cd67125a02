"""A drop-in `Trainer` for Hugging Face Transformers that trains with lasgd instead of DistributedDataParallel (DDP).

The Trainer runs in non-distributed mode on every rank. The differences from DDP:

    data          all ranks share one order of the samples, of which fast ranks take more
    steps         `global_step` counts the samples of all ranks in DDP's steps. After each local step, the callbacks and
                  the scheduler run once for every global step that has been completed since the previous one
    evaluation    uses the mean of all replicas, on every rank, with the full evaluation set
    checkpoints   hold the mean; one rank per disk writes them, and any number of ranks can resume from them
"""

from __future__ import annotations

import contextlib
import copy
import math
from collections.abc import Iterator, Mapping
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

from torch.optim.lr_scheduler import ReduceLROnPlateau
from torch.utils.data import DistributedSampler

from lasgd.errors import ConfigurationError
from lasgd.extras import incompatible_framework_error, require_attributes
from lasgd.integrations.accelerate import disable_distributed, unsharded_loaders
from lasgd.integrations.framework_adapter import FrameworkAdapter, ProgressScheduler, wait_plan
from lasgd.integrations.ranks import Ranks
from lasgd.integrations.trainer_metrics import TrainerMetrics
from lasgd.runtime.data.shared_loader import SharedLoader

try:
    import transformers
    from accelerate import PartialState
    from transformers.optimization import GreedyLR
    from transformers.trainer_pt_utils import LengthGroupedSampler
    from transformers.trainer_utils import has_length

    from lasgd.integrations import trainer_checkpoints
    from lasgd.integrations.accelerate_collectives import Collectives

    require_attributes(
        transformers.Trainer, "_init_training_state", "_prepare_for_training", "_run_epoch", "_finalize_training"
    )
except ImportError as error:
    raise incompatible_framework_error("transformers", error) from error

GLOBAL_EVENTS = ("on_step_begin", "on_step_end", "on_epoch_end")
"""The callback events that follow the progress of all ranks. The other events of a step occur in every local step."""


class Trainer(transformers.Trainer):
    """A `transformers.Trainer` that averages models in the background. Pass options as `averaging={"wire": "int8"}`.

    To combine it with another Trainer subclass, inherit from both: `class Mine(Trainer, SFTTrainer)`.
    """

    model: Any
    optimizer: Any
    lr_scheduler: Any
    accelerator: Any

    def __init__(self, *args: Any, averaging: Mapping[str, Any] | None = None, **kwargs: Any):
        self._options = dict(averaging or {})
        self._run: Any = None  # the FrameworkAdapter, during a training
        self._saved: dict[str, Any] | None = None  # its state in the checkpoint being resumed
        self._received = contextlib.ExitStack()  # deletes a checkpoint that another rank has sent
        self._ranks, self._is_alone, self._holds_mean = Ranks.connect(self._options), False, False
        super().__init__(*args, **kwargs)

    def create_accelerator_and_postprocess(self) -> None:
        """Creates the Accelerator in non-distributed mode, so that it does not wrap the model."""
        args: Any = self.args
        _refuse_unsupported(args, self._ranks)
        args.average_tokens_across_devices = False  # each local step is normalized by its own tokens
        args.accelerator_config.dispatch_batches = False  # otherwise rank 0 loads and broadcasts all batches
        if self._ranks.is_elastic:  # the original needs torch's default process group
            args.main_process_first = _main_process_first
        with self._alone():
            super().create_accelerator_and_postprocess()
        self.accelerator.prepare_data_loader = self._prepare_loader

    @contextlib.contextmanager
    def _alone(self) -> Iterator[None]:
        """Context manager in which Accelerate's collectives return this rank's values. Outside, they are exact."""
        was_alone, self._is_alone = self._is_alone, True
        disable_distributed(self._ranks)
        try:
            yield
        finally:
            self._is_alone, no_loop = was_alone, SimpleNamespace(run=None, settle=lambda: None)
            Collectives.active = None if was_alone else Collectives(self._ranks, no_loop)  # type: ignore[arg-type]

    def _prepare_loader(self, loader: Any, *args: Any, **kwargs: Any) -> Any:
        """Prepares a loader, which is not sharded if its results are not gathered. Training uses the original."""
        with unsharded_loaders(self.accelerator) if self._is_alone else contextlib.nullcontext():
            prepared: Any = type(self.accelerator).prepare_data_loader(self.accelerator, loader, *args, **kwargs)
        prepared.unprepared = getattr(loader, "unprepared", loader)
        return prepared

    def _get_dataloader(self, *args: Any, is_training: bool = False, **kwargs: Any) -> Any:
        with contextlib.nullcontext() if is_training else self._alone():
            return super()._get_dataloader(*args, is_training=is_training, **kwargs)

    def is_world_process_zero(self) -> bool:
        """Returns whether this is the lowest live rank."""
        return self._ranks.is_main

    def hyperparameter_search(self, *args: Any, **kwargs: Any) -> Any:
        """Raises ConfigurationError, because the search backends coordinate the ranks through DDP."""
        raise ConfigurationError("hyperparameter_search needs DDP. Train one Trainer per configuration in a loop")

    # Before training

    def train(self, resume_from_checkpoint: Any = None, *args: Any, **kwargs: Any) -> Any:
        """Trains with all ranks. It resumes from the newest checkpoint of any rank, or joins a run in progress.

        With `resume_from_checkpoint=True`, training starts from the beginning if no rank has a checkpoint.
        """
        ranks, output_dir = self._ranks, self._output_dir
        ranks.wait_writer(output_dir)
        folder = None
        try:
            if resume_from_checkpoint and not ranks.is_joining:
                folder = trainer_checkpoints.wait_checkpoint(
                    ranks, resume_from_checkpoint, output_dir, self._received, self.model
                )
            with self._alone():
                return super().train(folder and str(folder), *args, **kwargs)
        except BaseException as error:
            leave = ranks.group.leave if self._run is None else self._run.close
            leave(f"{type(error).__name__}: {error}")
            raise
        finally:
            self._run = self._saved = None
            self._received.close()

    def _load_from_checkpoint(self, resume_from_checkpoint: str, *args: Any, **kwargs: Any) -> None:
        saved = trainer_checkpoints.read_progress(Path(resume_from_checkpoint), self.model)
        self._saved = None if self.args.ignore_data_skip else saved
        super()._load_from_checkpoint(resume_from_checkpoint, *args, **kwargs)

    def _issue_warnings_after_load(self, load_result: Any) -> None:
        if names := load_result.unexpected_keys if load_result.missing_keys else ():
            raise ConfigurationError(f"the checkpoint holds {names[0]} of another model. Use another output_dir")
        super()._issue_warnings_after_load(load_result)

    def set_initial_training_values(self, args: Any, dataloader: Any) -> tuple[Any, ...]:
        """Agrees with the other ranks on DDP's numbers of epochs and steps, and on the samples that they take."""
        if self._run is not None:
            self._run.close("auto_find_batch_size is trying a smaller batch")
        loader: Any = getattr(dataloader, "unprepared", dataloader)
        sampler, batch_size = getattr(loader, "sampler", None), getattr(loader, "batch_size", None)
        is_shared = loader is not dataloader or isinstance(sampler, DistributedSampler)  # else DDP would not shard it
        is_shared &= self._options.get("weighting") != "shard"
        if is_shared and (batches := SharedLoader(loader)).size:
            batch_size, size = batches.batch_size, batches.size
        elif is_shared:
            size = len(loader.dataset) if has_length(loader.dataset) else None
        else:
            size = len(loader) * (batch_size or self._train_batch_size) if has_length(loader) else None
        self._batch_size = batch_size or self._train_batch_size
        limit = {"max_steps": args.max_steps} if args.max_steps > 0 else {"epochs": args.num_train_epochs}
        self._plan = plan = wait_plan(
            self._ranks,
            self._batch_size,
            size,
            accumulation=args.gradient_accumulation_steps,
            drop_last=getattr(loader, "drop_last", False),
            saved=self._saved,
            is_shared=is_shared,
            **{"samples": self._options["samples"]} if "samples" in self._options else limit,
        )
        if isinstance(sampler, LengthGroupedSampler):  # its order depends on the batch size, which may differ by rank
            sampler.batch_size = plan.step_samples
        seed = plan.seed if args.data_seed is None else args.data_seed
        self._loader = SharedLoader(cast(Any, loader), seed) if is_shared else loader
        self._epoch_batches = math.ceil(plan.epoch_samples * args.gradient_accumulation_steps / plan.step_samples)
        examples = size or plan.samples
        return plan.epochs, plan.epoch_steps, examples, plan.samples, plan.step_samples, self._epoch_batches, plan.steps

    def _prepare_for_training(self, *args: Any, **kwargs: Any) -> Any:
        prepared, state, model = super()._prepare_for_training(*args, **kwargs), self.state, self.model
        self._received.close()
        options = {"batch_size": self._batch_size * self.args.gradient_accumulation_steps} | self._options
        self._run = FrameworkAdapter(
            self._ranks, self._plan, model, self.optimizer, self._saved, state.global_step, **options
        )
        optimizer = getattr(self.lr_scheduler, "optimizer", self.optimizer)
        optimizer._opt_called = True  # or torch warns if a global step precedes this rank's first step
        while self._run.averaging.has_joined and state.global_step < self._run.global_step:
            self._count_step()
        if state.global_step and not isinstance(self._loader, SharedLoader) and not self.args.ignore_data_skip:
            passes, steps = divmod(state.global_step, self._plan.epoch_steps)
            estimate = [{"passes": passes, "batches": steps * self.args.gradient_accumulation_steps}]
            position = trainer_checkpoints.read_loader_state(self._output_dir, state.global_step)
            self._run.averaging.load_loader_state(position or estimate)
        self._metrics_of_ranks = TrainerMetrics(self, self._run)
        self._evaluated: tuple[Any, dict[str, float]] = (None, {})
        self._progress: Any = "start"  # identifies the mean that an evaluation would see
        self._is_within_step, self._grad_norm, self._position = False, None, self._run.state_dict()
        return prepared

    # Training

    def _run_epoch(self, **loop: Any) -> None:  # type: ignore[override]
        run, last_step = self._run, min((loop["epoch"] + 1) * self._plan.epoch_steps, self._plan.steps)
        if self.state.global_step >= last_step:  # this rank has joined later
            return
        for batches in self._local_steps(loop["epoch"]) if self._ranks.is_training else ():
            self._position = run.state_dict()  # before the step, because the mean in a checkpoint lags as well
            self._begin_global_step()
            self._local_step(batches, loop)
            self._end_global_steps(last_step, loop)
            if self.control.should_training_stop:
                break
        if self.control.should_training_stop or run.global_step < last_step or last_step == self._plan.steps:
            run.finish()  # after a stop, all ranks continue counting up to the step of the fastest one
        self._position = run.state_dict()
        self._end_global_steps(last_step, loop)
        self.control.should_training_stop |= not self._ranks.is_training and run.global_step <= last_step
        self.control = self.callback_handler.on_epoch_end(self.args, self.state, self.control)
        self._log_save_evaluate(loop)

    def _local_steps(self, epoch: int) -> Iterator[list[Any]]:
        """Yields the batches of each local step in the epoch."""
        batches = []
        for batch in self._run.epoch(epoch, self._loader):
            batches.append(batch)
            if len(batches) == self.args.gradient_accumulation_steps or self._run.averaging.is_last_batch:
                yield batches
                batches = []

    def _local_step(self, batches: list[Any], loop: dict[str, Any]) -> None:
        """Runs one optimizer step as an epoch of the base class, without anything that belongs to a global step."""
        handler, state = self.callback_handler, self.state
        counters = state.global_step, state.epoch
        paused = self.lr_scheduler if self._follows_metric else ProgressScheduler(self.lr_scheduler, 0, lambda: 0.0)
        one_step = {"train_dataloader": batches, "steps_in_epoch": len(batches), "num_update_steps_per_epoch": 1}

        def keep_grad_norm(_: Any, grad_norm: Any, *args: Any, **kwargs: Any) -> None:
            self._grad_norm = grad_norm

        self._tr_loss.zero_()
        with (
            _replaced(handler, **dict.fromkeys(GLOBAL_EVENTS, lambda *_: self.control)),
            _replaced(self, lr_scheduler=paused, _maybe_log_save_evaluate=keep_grad_norm),
        ):
            super()._run_epoch(**loop | one_step | {"resume_from_checkpoint": None})
        state.global_step, state.epoch = counters
        self._metrics_of_ranks.add_step(self._tr_loss.item())

    def _begin_global_step(self) -> None:
        if not self._is_within_step:
            self._is_within_step = True
            self.control = self.callback_handler.on_step_begin(self.args, self.state, self.control)

    def _end_global_steps(self, last_step: int, loop: dict[str, Any]) -> None:
        """Runs the scheduler and the callbacks for each step up to `last_step` that the ranks have completed."""
        run, state = self._run, self.state
        last_step = min(run.global_step, last_step)
        self._progress = run.averaging.run_state.samples, self._ranks.is_training
        self._follow_main_rank()
        while state.global_step < last_step and not self.control.should_training_stop:
            if self.control.should_epoch_stop:
                raise ConfigurationError(
                    "a callback has set control.should_epoch_stop, but an epoch of lasgd trains on all its samples. "
                    "Use a smaller dataset, or set control.should_training_stop"
                )
            self._begin_global_step()
            learning_rate, self._is_within_step = self._get_learning_rate(), False
            self._count_step()
            self._metrics_of_ranks.update_totals()
            self.control = self.callback_handler.on_step_end(self.args, state, self.control)
            self._log_save_evaluate(loop, learning_rate)

    def _count_step(self) -> None:
        if not self._follows_metric:
            self.lr_scheduler.step()
        self.state.global_step += 1
        epochs, steps = divmod(self.state.global_step, self._plan.epoch_steps)
        self.state.epoch = epochs + steps * self.args.gradient_accumulation_steps / self._epoch_batches

    @property
    def _follows_metric(self) -> bool:
        return isinstance(self.lr_scheduler, ReduceLROnPlateau | GreedyLR)

    def _follow_main_rank(self) -> None:
        """Takes over the loggers if the main rank was lost, and adopts learning rates that depend on its metrics."""
        ranks, state, handler = self._ranks, self.state, self.callback_handler
        disable_distributed(ranks)
        if ranks.is_main and not state.is_world_process_zero:
            state.is_world_process_zero = True
            if self.args.push_to_hub:
                self.init_hf_repo()
            for callback in handler.callbacks:
                if type(callback).__module__.startswith("transformers."):
                    callback._initialized = False  # loggers set it on other ranks too, without connecting
                    with _replaced(handler, callbacks=[callback]):
                        handler.call_event("on_train_begin", self.args, state, self.control)
        groups = self.optimizer.param_groups if self._follows_metric and ranks.is_training else ()
        for index, group in enumerate(groups):
            lr = self._run.averaging.all_reduce(f"trainer/lr/{index}", group["lr"] if ranks.is_main else None)
            group["lr"] = group["lr"] if math.isnan(lr) else lr

    def _log_save_evaluate(self, loop: dict[str, Any], learning_rate: float | None = None) -> None:
        if self.control.should_log:
            self.model.train()  # TRL chooses the metrics to log by the mode
            self._metrics_of_ranks.update_totals()
            self._tr_loss.fill_(self._metrics_of_ranks.loss() * (self.state.global_step - self._globalstep_last_logged))
        arguments = [loop[name] for name in ("model", "trial", "epoch", "ignore_keys_for_eval", "start_time")]
        with self._use_mean() if self.control.should_evaluate or self.control.should_save else contextlib.nullcontext():
            self._maybe_log_save_evaluate(self._tr_loss, self._grad_norm, *arguments, learning_rate=learning_rate)

    def _finalize_training(self, *args: Any, **kwargs: Any) -> Any:
        self._run.finish()
        self._metrics_of_ranks.update_totals()
        steps = self.state.global_step - self._initial_global_step
        self._total_loss_scalar = self._metrics_of_ranks.mean_loss() * steps
        self._tr_loss.zero_()
        self._run = None
        trainer_checkpoints.wait_best_model(self._ranks, self)
        with _replaced(self, _load_best_model=lambda: None):
            return super()._finalize_training(*args, **kwargs)

    # Evaluation

    @contextlib.contextmanager
    def _use_mean(self) -> Iterator[None]:
        if self._run is None or not self._ranks.is_training or self._holds_mean:
            yield
            return
        with self._run.use_mean_weights(), _replaced(self, _holds_mean=True):
            yield
            self.optimizer.train()  # a schedule-free optimizer has changed the weights for the evaluation

    def evaluate(self, *args: Any, **kwargs: Any) -> dict[str, float]:
        """Evaluates the mean of all replicas, which the callbacks see too."""
        with self._use_mean():
            return super().evaluate(*args, **kwargs)

    def evaluation_loop(self, *args: Any, **kwargs: Any) -> Any:
        """Runs the mean of all replicas on the whole dataset, without communicating."""
        with self._alone(), self._use_mean():
            return super().evaluation_loop(*args, **kwargs)

    def _evaluate(self, *args: Any, **kwargs: Any) -> dict[str, float]:
        """Evaluates, or repeats the metrics if the mean is unchanged, which does not count toward any patience."""
        (progress, metrics), handler = self._evaluated, self.callback_handler
        if progress != self._progress:
            self._evaluated = self._progress, super()._evaluate(*args, **kwargs)
            return self._evaluated[1]
        self.model.eval()
        self.log(dict(metrics))
        callbacks = [each for each in handler.callbacks if not isinstance(each, transformers.EarlyStoppingCallback)]
        with _replaced(handler, callbacks=callbacks):
            self.control = handler.on_evaluate(self.args, self.state, self.control, metrics)
        return metrics

    # Checkpoints

    @property
    def _output_dir(self) -> Path:
        return Path(self.args.output_dir or "")

    def _save_checkpoint(self, *args: Any, **kwargs: Any) -> None:
        output_dir, step = self._output_dir, self.state.global_step
        if self._run is not None and not isinstance(self._loader, SharedLoader):
            trainer_checkpoints.write_loader_state(output_dir, step, self._run.averaging.loader_state())
        if self._ranks.is_writer(output_dir):
            if self._run is not None:
                trainer_checkpoints.write_progress(output_dir / f"checkpoint-{step}", self.model, self._position)
            with _replaced(self.args.distributed_state, process_index=0, local_process_index=0):
                super()._save_checkpoint(*args, **kwargs)

    def _save(self, output_dir: str | None = None, state_dict: dict[str, Any] | None = None) -> None:
        if self._ranks.is_main or self._ranks.is_writer(self._output_dir):
            args = copy.copy(self.args)
            vars(args).pop("main_process_first", None)  # so that training_args.bin can be read without lasgd
            as_main = _replaced(args.distributed_state, process_index=0, local_process_index=0)
            with as_main, _replaced(self, args=args), self._use_mean():
                super()._save(output_dir, state_dict)


def _refuse_unsupported(args: Any, ranks: Ranks) -> None:
    """Raises ConfigurationError for settings with which lasgd cannot give DDP's result."""
    for is_used, message in (
        (
            args.fsdp or args.deepspeed or args.parallelism_config,
            "each rank needs the whole model. Remove fsdp, deepspeed and parallelism_config",
        ),
        (
            args.auto_find_batch_size and (ranks.world_size > 1 or ranks.is_elastic),
            "one rank cannot restart alone with auto_find_batch_size. Set per_device_train_batch_size on each machine; "
            "the values may differ",
        ),
        (
            args.train_sampling_strategy == "batch_rebalance",
            "batch_rebalance needs ranks that step together. Use train_sampling_strategy='group_by_length'",
        ),
        (
            args.accelerator_config.split_batches,
            "each rank loads its own batches. Remove split_batches and set the batch size of one rank",
        ),
        (
            args.enable_jit_checkpoint and ranks.is_elastic,
            "one preempted machine would stop the whole elastic run. Remove enable_jit_checkpoint and use save_steps",
        ),
        (
            getattr(args, "precompute_ref_log_probs", False),
            "the ranks cannot gather reference log probabilities. Remove precompute_ref_log_probs",
        ),
        (
            hasattr(args, "num_generations"),
            "online trainers such as GRPO gather the rewards of all ranks in every step. Train them with DDP",
        ),
    ):
        if is_used:
            raise ConfigurationError(f"lasgd's Trainer does not support these arguments: {message}")


def _main_process_first(local: bool = True, desc: str = "") -> Any:
    return PartialState().local_main_process_first() if local else PartialState().main_process_first()


@contextlib.contextmanager
def _replaced(target: Any, **attributes: Any) -> Iterator[None]:
    """Context manager in which `target` has other instance attributes."""
    previous = {name: vars(target)[name] for name in attributes if name in vars(target)}
    vars(target).update(attributes)
    try:
        yield
    finally:
        for name in attributes:
            del vars(target)[name]
        vars(target).update(previous)
