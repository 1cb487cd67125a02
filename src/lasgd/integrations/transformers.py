"""Hugging Face Transformers: `Trainer` from this module trains on ranks that never wait for each other.

Every rank has a number and a part of the data, as with DistributedDataParallel, but is on its own for the Trainer. What
changes:

    an epoch      is an equal part of what all ranks do together, however many steps of this rank that takes
    a step        that the Trainer counts, for logging, evaluation and checkpoints, is one of this rank
    the end       is agreed by all ranks, who then hold the last exact average
    evaluation    is that of the mean of all replicas, on every rank, with all data
    a checkpoint  holds the mean; rank 0 writes it, and any number of ranks can go on from it
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterable, Iterator, Mapping
from itertools import islice
from pathlib import Path
from typing import Any

from torch.optim.lr_scheduler import ReduceLROnPlateau

from lasgd.integrations.accelerate import PartialState, disable_distributed, unsharded_loaders
from lasgd.integrations.framework_run import FrameworkRun, ProgressScheduler
from lasgd.extras import require_attributes, incompatible_framework_error

try:
    import transformers
    from transformers.optimization import GreedyLR
    from transformers.trainer_utils import IntervalStrategy, SaveStrategy

    require_attributes(transformers.Trainer, "_get_dataloader", "_init_training_state", "_run_epoch", "_finalize_training")
except ImportError as error:
    raise incompatible_framework_error("transformers", error) from error

DONE_FILE = "lasgd.json"
"""In each checkpoint: how many samples all ranks have processed."""


class Trainer(transformers.Trainer):
    """Takes what Transformers' own takes, and in `averaging` further arguments of `lasgd.attach`: {"wire": "int8"}.

    Where a script has another Trainer, inherit from both: `class Mine(Trainer, SFTTrainer)`.
    """

    def __init__(self, *arguments: Any, averaging: Mapping[str, Any] | None = None, **named: Any):
        self._options = dict(averaging or {})
        self._run: FrameworkRun | None = None
        self._samples_before = 0  # used before the checkpoint from which this training goes on
        super().__init__(*arguments, **named)

    def create_accelerator_and_postprocess(self) -> None:
        """Keeps Accelerate from wrapping the model, and from waiting."""
        disable_distributed(PartialState())
        self.args.average_tokens_across_devices = False
        loading: Any = self.args.accelerator_config
        loading.dispatch_batches = False  # rank 0 would read for all
        super().create_accelerator_and_postprocess()

    def _get_dataloader(self, *arguments: Any, is_training: bool = False, **named: Any) -> Any:
        if is_training:
            return super()._get_dataloader(*arguments, is_training=True, **named)
        with unsharded_loaders(self.accelerator):
            return super()._get_dataloader(*arguments, **named)

    # The training

    def set_initial_training_values(self, args: Any, dataloader: Any) -> tuple[Any, ...]:
        """Finds out how long the training is."""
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
        if self._run is not None:  # of an earlier attempt, which an error has ended
            self._run.averaging.close("the Trainer begins again")
            self._run = None
        super()._init_training_state(
            max_steps, num_update_steps_per_epoch, num_train_epochs, resume_from_checkpoint, trial
        )
        done = Path(resume_from_checkpoint or "") / DONE_FILE
        if resume_from_checkpoint and done.exists():
            self._samples_before = json.loads(done.read_text())["samples"]
        else:  # the checkpoint, if there is one, was made without lasgd and knows only the epoch
            share = (self.state.epoch or 0) * num_update_steps_per_epoch / max_steps
            self._samples_before = round(share * self._samples)
        epochs_done = round(self._samples_before / self._samples * self._epochs)
        return (epochs_done if self._samples_before >= self._samples else min(epochs_done, self._epochs - 1)), 0

    def _run_epoch(self, *arguments: Any, **lifecycle: Any) -> None:
        if self._run is None:
            self._begin(lifecycle["epoch"])
        assert self._run is not None
        steps = self._run.epoch(
            lifecycle["epoch"], _Steps(lifecycle["train_dataloader"], self.args.gradient_accumulation_steps)
        )
        lifecycle |= {"train_dataloader": steps, "steps_trained_in_current_epoch": 0}
        super()._run_epoch(
            *arguments, **lifecycle | dict.fromkeys(("steps_in_epoch", "num_update_steps_per_epoch"), sys.maxsize)
        )

    def _begin(self, epochs_before: int) -> None:
        model: Any = self.model
        batch_size = self._train_batch_size * self.args.gradient_accumulation_steps
        options = {"batch_size": batch_size} | self._options | {"samples": self._samples}
        self._run = run = FrameworkRun(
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
        self.state.max_steps = max(self.state.max_steps, self.state.global_step + 2)  # not the end for a fast rank
        return super().get_batch_samples(iter(batches), len(batches), device)

    def _finalize_training(self, *arguments: Any, **named: Any) -> Any:
        if self._run is not None:
            self._run.finish()
            self.state.epoch = self._run.epochs_done
            self._run = None
        return super()._finalize_training(*arguments, **named)

    def log(self, logs: dict[str, float], *arguments: Any, **named: Any) -> None:
        """Logs with the epoch of all ranks."""
        if self._run is not None:
            self.state.epoch = self._run.epochs_done
        super().log(logs, *arguments, **named)

    def evaluate(self, *arguments: Any, **named: Any) -> dict[str, float]:
        """Evaluates the mean of all replicas."""
        if self._run is None:
            return super().evaluate(*arguments, **named)
        with self._run.use_mean_weights():
            return super().evaluate(*arguments, **named)

    # Checkpoints

    def _save_checkpoint(self, *arguments: Any, **named: Any) -> None:
        if self.args.should_save:
            super()._save_checkpoint(*arguments, **named)

    def _save(self, output_dir: str | None = None, state_dict: dict[str, Any] | None = None) -> None:
        if self._run is not None and state_dict is None and self.args.should_save:
            state_dict = self._run.mean()
        super()._save(output_dir, state_dict)

    def _save_optimizer_and_scheduler(self, output_dir: str) -> None:
        super()._save_optimizer_and_scheduler(output_dir)
        if self._run is not None:
            (Path(output_dir) / DONE_FILE).write_text(json.dumps({"samples": self._run.samples_done}))


class _Steps:
    """A data loader that gives the batches of a whole step at a time."""

    def __init__(self, loader: Iterable[Any], batches: int):
        self._loader, self._batches = loader, batches

    def __iter__(self) -> Iterator[list[Any]]:
        remaining = iter(self._loader)
        while len(step := list(islice(remaining, self._batches))) == self._batches:  # what is left over is no step
            yield step

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)
