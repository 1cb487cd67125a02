"""A drop-in `Trainer` for Hugging Face Transformers that trains with lasgd instead of DistributedDataParallel.

Every process keeps its rank and its data shard, but the Trainer runs in non-distributed mode. The differences from DDP:

    epochs        are equal fractions of the work of all ranks together, however many steps this rank contributes
    steps         for logging, evaluation and checkpoint intervals are this rank's local steps
    end of run    all ranks finish together and then hold the final average
    evaluation    uses the mean of all replicas, on every rank, with the full evaluation set
    checkpoints   hold the mean; rank 0 writes them, and any number of ranks can resume from them
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterable, Iterator, Mapping
from itertools import islice
from pathlib import Path
from typing import Any

from torch.optim.lr_scheduler import ReduceLROnPlateau

from lasgd.extras import incompatible_framework_error, require_attributes
from lasgd.integrations.accelerate import PartialState, disable_distributed, unsharded_loaders
from lasgd.integrations.framework_adapter import FrameworkAdapter, ProgressScheduler

try:
    import transformers
    from transformers.optimization import GreedyLR
    from transformers.trainer_utils import IntervalStrategy, SaveStrategy

    require_attributes(
        transformers.Trainer, "_get_dataloader", "_init_training_state", "_run_epoch", "_finalize_training"
    )
except ImportError as error:
    raise incompatible_framework_error("transformers", error) from error

PROGRESS_FILE = "lasgd.json"
"""The file in each checkpoint folder that stores how many samples all ranks have processed."""


class Trainer(transformers.Trainer):
    """A `transformers.Trainer` that averages models in the background. Pass options as `averaging={"wire": "int8"}`.

    To combine it with another Trainer subclass, inherit from both: `class Mine(Trainer, SFTTrainer)`.
    """

    def __init__(self, *args: Any, averaging: Mapping[str, Any] | None = None, **kwargs: Any):
        self._options = dict(averaging or {})
        self._run: FrameworkAdapter | None = None
        self._samples_before = 0  # the sample count in the checkpoint being resumed
        super().__init__(*args, **kwargs)

    def create_accelerator_and_postprocess(self) -> None:
        """Creates the Accelerator in non-distributed mode, so that it neither wraps the model nor runs collectives."""
        disable_distributed(PartialState())
        self.args.average_tokens_across_devices = False
        config: Any = self.args.accelerator_config
        config.dispatch_batches = False  # otherwise rank 0 loads and broadcasts all batches
        super().create_accelerator_and_postprocess()

    def _get_dataloader(self, *args: Any, is_training: bool = False, **kwargs: Any) -> Any:
        if is_training:
            return super()._get_dataloader(*args, is_training=True, **kwargs)
        with unsharded_loaders(self.accelerator):
            return super()._get_dataloader(*args, **kwargs)

    # Training

    def set_initial_training_values(self, args: Any, dataloader: Any) -> tuple[Any, ...]:
        """Derives the run's epochs, steps and sample budget from the training arguments."""
        values = super().set_initial_training_values(args, dataloader)
        self._epochs, self._steps = values[0] if values[0] < sys.maxsize else 1, values[-1]
        self._samples = self._options.get("samples", self._steps * self.get_total_train_batch_size(args))
        return values

    def _init_training_state(
        self,
        max_steps: Any,
        num_update_steps_per_epoch: Any,
        num_train_epochs: Any,
        resume_from_checkpoint: Any,
        trial: Any,
    ) -> tuple[int, int]:
        if self._run is not None:  # left over from an attempt that failed
            self._run.averaging.close("the Trainer is restarting")
            self._run = None
        super()._init_training_state(
            max_steps, num_update_steps_per_epoch, num_train_epochs, resume_from_checkpoint, trial
        )
        path = Path(resume_from_checkpoint or "") / PROGRESS_FILE
        if resume_from_checkpoint and path.exists():
            self._samples_before = json.loads(path.read_text())["samples"]
        else:  # no checkpoint, or one saved without lasgd, which records only the epoch
            fraction = (self.state.epoch or 0) * num_update_steps_per_epoch / max_steps
            self._samples_before = round(fraction * self._samples)
        epochs_done = round(self._samples_before / self._samples * self._epochs)
        return (epochs_done if self._samples_before >= self._samples else min(epochs_done, self._epochs - 1)), 0

    def _run_epoch(self, *args: Any, **kwargs: Any) -> None:
        if self._run is None:
            self._attach(kwargs["epoch"])
        assert self._run is not None
        steps = self._run.epoch(
            kwargs["epoch"], _MicroBatchLoader(kwargs["train_dataloader"], self.args.gradient_accumulation_steps)
        )
        kwargs |= {"train_dataloader": steps, "steps_trained_in_current_epoch": 0}
        super()._run_epoch(
            *args, **kwargs | dict.fromkeys(("steps_in_epoch", "num_update_steps_per_epoch"), sys.maxsize)
        )

    def _attach(self, epochs_before: int) -> None:
        model: Any = self.model
        batch_size = self._train_batch_size * self.args.gradient_accumulation_steps
        options = {"batch_size": batch_size} | self._options | {"samples": self._samples}
        self._run = run = FrameworkAdapter(
            model,
            self.optimizer,
            epochs=self._epochs,
            samples_before=self._samples_before,
            epochs_before=epochs_before,
            **options,
        )
        if not isinstance(self.lr_scheduler, ReduceLROnPlateau | GreedyLR):
            schedule: Any = ProgressScheduler(self.lr_scheduler, self._steps, lambda: run.progress)
            self.lr_scheduler = self.callback_handler.lr_scheduler = schedule

    def get_batch_samples(self, epoch_iterator: Iterator[Any], num_batches: int, device: Any) -> tuple[list, Any]:
        """Returns the batches of one step, or none at the end of the epoch."""
        if self._run is None:
            return super().get_batch_samples(epoch_iterator, num_batches, device)
        batches = next(epoch_iterator, [])
        if not batches:
            self.control.should_epoch_stop = True
            self.state.epoch = self._run.epochs_done
            if self._run.averaging.finished:
                self.control.should_training_stop = True
                self.control.should_evaluate |= self.args.eval_strategy == IntervalStrategy.STEPS
                self.control.should_save |= self.args.save_strategy == SaveStrategy.STEPS
        self.state.max_steps = max(self.state.max_steps, self.state.global_step + 2)  # a fast rank must not stop
        return super().get_batch_samples(iter(batches), len(batches), device)

    def _finalize_training(self, *args: Any, **kwargs: Any) -> Any:
        if self._run is not None:
            self._run.finish()
            self.state.epoch = self._run.epochs_done
            self._run = None
        return super()._finalize_training(*args, **kwargs)

    def log(self, logs: dict[str, float], *args: Any, **kwargs: Any) -> None:
        """Logs metrics, with the epoch computed from the progress of all ranks together."""
        if self._run is not None:
            self.state.epoch = self._run.epochs_done
        super().log(logs, *args, **kwargs)

    def evaluate(self, *args: Any, **kwargs: Any) -> dict[str, float]:
        """Evaluates the mean of all replicas."""
        if self._run is None:
            return super().evaluate(*args, **kwargs)
        with self._run.use_mean_weights():
            return super().evaluate(*args, **kwargs)

    # Checkpoints

    def _save_checkpoint(self, *args: Any, **kwargs: Any) -> None:
        if self.args.should_save:
            super()._save_checkpoint(*args, **kwargs)

    def _save(self, output_dir: str | None = None, state_dict: dict[str, Any] | None = None) -> None:
        if self._run is not None and state_dict is None and self.args.should_save:
            state_dict = self._run.mean()
        super()._save(output_dir, state_dict)

    def _save_optimizer_and_scheduler(self, output_dir: str) -> None:
        super()._save_optimizer_and_scheduler(output_dir)
        if self._run is not None:
            (Path(output_dir) / PROGRESS_FILE).write_text(json.dumps({"samples": self._run.samples_done}))


class _MicroBatchLoader:
    """Wraps a data loader to yield lists of micro-batches, one list per optimizer step."""

    def __init__(self, loader: Iterable[Any], batches: int):
        self._loader, self._batches = loader, batches

    def __iter__(self) -> Iterator[list[Any]]:
        remaining = iter(self._loader)
        while len(step := list(islice(remaining, self._batches))) == self._batches:  # drops an incomplete step
            yield step

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)
