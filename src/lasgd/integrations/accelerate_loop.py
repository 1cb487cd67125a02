"""Follows the training loop of an Accelerate script through its prepared loaders and optimizers."""

from __future__ import annotations

import atexit
import contextlib
import math
import sys
import time
import warnings
from collections.abc import Iterator, Sized
from itertools import islice
from typing import Any

import torch
from accelerate.utils import send_to_device
from torch import nn
from torch.optim.lr_scheduler import ReduceLROnPlateau
from torch.utils.data import DataLoader

from lasgd.errors import ConfigurationError
from lasgd.integrations.framework_adapter import FrameworkAdapter, UserSteppedScheduler, wait_plan
from lasgd.runtime.data.shared_loader import SharedLoader

WARN_AFTER_IDLE_S = 5.0


class TrainingLoop:
    """One training of a script. It attaches at the first batch, and finishes when the script leaves its last epoch."""

    def __init__(self, accelerator: Any):
        self.run: FrameworkAdapter | None = None
        self.loader: DataLoader[Any] | None = None
        """The training loader, as the script has created it."""
        self.optimizers: list[Any] = []
        self.saved: dict[str, Any] | None = None
        """The position in the checkpoint that the training resumes from."""
        self.steps_before = 0
        """The steps of a checkpoint that was written without lasgd."""
        self.named_step: int | None = None
        """The number in the name of the checkpoint that the script has loaded."""
        self.epoch = 0
        """The epoch that the script is in, or between epochs the next one."""
        self.has_broken_out = self.has_finished = self.is_placeholder = self.has_skipped = self.is_triggered = False
        self.is_between_epochs = self.has_missed_epoch = False
        self.calls = 0
        """The collectives since the end of the latest epoch."""
        self._accelerator = accelerator
        self._schedules: list[UserSteppedScheduler] = []
        self._loops = self._steps = 0
        self._has_left = self._is_stale = False
        self._aligned_epoch: int | None = None  # after which all ranks are at the same place of the finished script
        self._rates: dict[int, list[float]] = {}  # of each optimizer's previous step in this epoch

    def batches(self) -> Iterator[Any]:
        """Yields this rank's batches of the next epoch."""
        accelerator = self._accelerator
        if not self.optimizers:  # the script looks at its data before it has a model
            yield from self.loader or ()
            return
        run, steps = self.run or self._attach(), self._steps
        if self._loops >= run.plan.epochs and accelerator.steps is None:
            raise ConfigurationError(
                f"the script iterates over its training loader for the {self._loops + 1}. time, but its training has "
                f"{run.plan.epochs} epochs. Pass Accelerator(epochs=...), and prepare another loader for evaluation"
            )
        self._rates.clear()
        has_batch = False
        try:
            self.has_broken_out = self.is_between_epochs = False
            for batch in () if self.has_finished else run.epoch(self.epoch, self._shared):
                has_batch = True
                accelerator.update_state(is_aligned=False)
                yield batch
            if not has_batch:
                yield from self._placeholder(run)
        except GeneratorExit:
            self.has_broken_out = self._steps > steps
            raise
        finally:
            # `next(iter(loader))` is not an epoch.
            is_counted = self._steps > steps or not has_batch or sys.exception() is None
            self.epoch, self._loops = self.epoch + is_counted, self._loops + is_counted
            self.is_between_epochs, self.calls = True, 0
            accelerator.collectives.has_all_data = False  # whether or not this rank has evaluated in its last step
            self.has_missed_epoch = run.averaging.has_joined and not has_batch
        if self._has_left:
            raise ConfigurationError(
                "the script has broken out of its loop over the training loader, which ended the training, and now "
                "continues it. To stop early, leave the loop over the epochs too. For shorter epochs, use a Subset"
            )
        for schedule in self._schedules:
            schedule.catch_up()
        if self.has_finished and self.epoch == self._aligned_epoch:
            accelerator.update_state(is_aligned=True)
        if run.finished:
            self.finish(is_in_loop=True)

    def _placeholder(self, run: FrameworkAdapter) -> Iterator[Any]:
        """Yields one batch that changes nothing, for an epoch without any, because scripts use the loss afterwards."""
        buffers = [(buffer, buffer.clone()) for buffer in run.averaging.model.buffers()]
        collectives = self._accelerator.collectives
        is_aligned, self.is_placeholder = collectives.is_aligned and self.has_finished, True
        self._accelerator.update_state(is_aligned=False)
        try:
            yield from islice(self.loader or (), 1)
        finally:
            self.is_placeholder, collectives.is_aligned = False, is_aligned
            for optimizer in self.optimizers:
                optimizer.optimizer.zero_grad()
            for buffer, values in buffers:
                buffer.detach().copy_(values)

    def step(self, optimizer: Any, *args: Any, **kwargs: Any) -> None:
        """Calls the `step` method of a prepared optimizer, unless the batch is a placeholder."""
        accelerator = self._accelerator
        if self.run is None or self._accelerator.loop is not self or (self.has_finished and not self.is_placeholder):
            raise ConfigurationError(
                "the optimizer steps outside of a loop over the training loader, so the ranks are not averaged. Pass "
                "the training loader to accelerator.prepare before any other loader, and iterate over the result"
            )
        self._steps += 1
        if self.is_placeholder:
            getattr(accelerator.scaler, "_per_optimizer_states", {}).clear()  # in place of `scaler.update()`
            return
        groups = optimizer.param_groups
        if "initial_lr" in groups[0] and not any(each.optimizer.param_groups is groups for each in self._schedules):
            rates = [float(group["lr"]) for group in groups]
            if self._rates.setdefault(id(optimizer), rates) != rates:
                raise ConfigurationError(
                    "a learning rate scheduler that is not prepared follows this rank's own steps, which differ from "
                    "those of DDP. Pass it to accelerator.prepare before the first batch"
                )
        type(optimizer).step(optimizer, *args, **kwargs)

    def _attach(self) -> FrameworkAdapter:
        accelerator, loader = self._accelerator, self.loader
        assert loader is not None
        accelerator.wait_checkpoints()
        options, ranks, shared = dict(accelerator.options), accelerator.ranks, SharedLoader(loader)
        size = shared.size or (len(loader.dataset) if isinstance(loader.dataset, Sized) else None)
        if not (accelerator.steps or (accelerator.epochs and size) or "samples" in options):
            raise ConfigurationError(
                "lasgd needs the length of the training. Pass Accelerator(epochs=...), or Accelerator(steps=...) if "
                "the script has a limit of steps or its data has no length"
            )
        accumulation = accelerator.gradient_accumulation_steps
        batch_size = options.pop("batch_size", 0) // accumulation or shared.batch_size
        plan = wait_plan(
            ranks,
            batch_size,
            size,
            epochs=accelerator.epochs,
            max_steps=accelerator.steps,
            samples=options.pop("samples", None),
            accumulation=accumulation,
            drop_last=shared.drop_last,
            saved=self.saved,
            is_shared=options.get("weighting") != "shard",
        )
        optimized = {p for optimizer in self.optimizers for group in optimizer.param_groups for p in group["params"]}
        models = [m for m in accelerator._models if any(p in optimized or p.requires_grad for p in m.parameters())]
        model = models[0] if len(models) == 1 else nn.ModuleList(models)
        options["batch_size"] = batch_size * accumulation
        self.run = run = FrameworkAdapter(ranks, plan, model, self.optimizers, self.saved, self.steps_before, **options)
        self._shared, self.epoch = run.share(loader), self.epoch + self.steps_before // plan.epoch_steps
        atexit.register(self._finish_at_exit)

        # Scripts derive a schedule's length from this rank's loader, or from their limit of steps.
        steps_per_epoch = math.ceil(plan.epoch_samples / (options["batch_size"] * ranks.world_size))
        steps = plan.steps if accelerator.steps else plan.steps / plan.epoch_steps * steps_per_epoch
        for prepared in accelerator._schedulers:
            if not isinstance(scheduler := prepared.scheduler, ReduceLROnPlateau | UserSteppedScheduler):
                total = steps * self._scheduler_steps
                prepared.scheduler = UserSteppedScheduler(scheduler, total, run, lambda: self.is_between_epochs)
                self._schedules.append(prepared.scheduler)
        return run

    def resume(self, position: dict[str, Any] | None, is_stale: bool = False) -> None:
        """Takes the position of the checkpoint that was loaded. `is_stale`: the script has named an older one."""
        self.saved, self.epoch, self._is_stale = position, position["epoch"] if position else 0, is_stale
        if position is None:  # written without lasgd, whose steps the optimizer or else a scheduler has counted
            accelerator = self._accelerator
            steps = [int(state.get("step", 0)) for each in self.optimizers for state in each.state.values()]
            scheduled = [getattr(each.scheduler, "last_epoch", 0) for each in accelerator._schedulers]
            self.steps_before = max(steps, default=0) or max(scheduled, default=0) // self._scheduler_steps

    def skip(self, batches: int, epoch_batches: int) -> None:
        """Follows a script that derives its epoch and the `batches` to skip from the step in a checkpoint's name.

        A local step count, or another number of ranks, can put it into a later epoch than the checkpoint's. Its first
        epoch then includes the untrained samples of the earlier ones.
        """
        self.has_skipped = True
        if self.named_step is not None and self.saved and self.run is None and epoch_batches:
            epoch, rest = divmod(self.named_step * self._accelerator.gradient_accumulation_steps, epoch_batches)
            self.epoch = max(self.epoch, epoch) if rest == batches else self.epoch

    @property
    def _scheduler_steps(self) -> int:
        """How often Accelerate steps a prepared scheduler for each optimizer step."""
        accelerator = self._accelerator
        is_repeated = accelerator.step_scheduler_with_optimizer and not accelerator.split_batches
        return accelerator.ranks.world_size if is_repeated else 1

    def settle(self) -> None:
        """Finishes if the script has broken out of its loop, because it now expects the trained model."""
        if self.has_broken_out:
            self.finish()

    def finish(self, is_in_loop: bool = False) -> None:
        """Waits for the final average. If the script has ended between two epochs, all ranks stop. Idempotent."""
        run = self.run
        if run is None or self.has_finished:
            return
        self.has_finished, self._has_left = True, self.has_broken_out
        atexit.unregister(self._finish_at_exit)
        is_at_limit, begin_s = self.has_broken_out and not self.is_triggered, time.monotonic()
        with warnings.catch_warnings():  # their advice is for loops without a framework
            warnings.filterwarnings("ignore", ".*Loop over your data with")
            # Slower ranks have yet to reach a limit of steps, and a rank that has joined may have fewer epochs.
            run.finish(stop=self.is_triggered or not (is_at_limit or run.averaging.has_joined))
        if is_at_limit and (idle_s := time.monotonic() - begin_s) > WARN_AFTER_IDLE_S:
            warnings.warn(
                f"rank {run.ranks.index} has left its training loop and waited {idle_s:.0f} s for slower ranks. Pass "
                "the limit as Accelerator(steps=...), and compare accelerator.global_step instead of an own counter",
                stacklevel=2,
            )
        for schedule in self._schedules:
            schedule.catch_up()
        # The ranks' next collectives match only if all have finished at the same place of the script.
        is_last = self.has_broken_out and self.epoch >= run.plan.epochs and self._accelerator.steps is None
        place = "loop" if is_in_loop or is_last else "break" if self.has_broken_out else "end"
        is_ahead = self.has_skipped and self.saved is not None and self.saved["steps"] > self.saved["global_step"]
        is_cut_short = is_ahead and run.progress < 1 and not self.is_triggered
        # Faster ranks may have trained on all samples of this rank's remaining epochs, which its script still runs.
        is_behind = is_in_loop and run.averaging.progress >= 1 and self._accelerator.steps is None
        epoch = max(self.epoch, run.plan.epochs) if is_behind else self.epoch
        places, cut_short = zip(*run.ranks.wait_gather([[epoch, place, self._is_stale], is_cut_short]), strict=True)
        self._aligned_epoch = epoch if places.count(places[0]) == len(places) else None
        self._accelerator.update_state(is_aligned=self.epoch == self._aligned_epoch)
        if any(cut_short):
            raise ConfigurationError(
                f"the resumed script has ended after {run.global_step} of {run.plan.steps} steps, because it counts "
                "the steps of a fast rank. Name checkpoints after accelerator.global_step, and use that as the limit"
            )

    def position(self) -> dict[str, Any] | None:
        """Returns what a checkpoint needs to resume this training, or None before it has begun."""
        if self.run is None:
            return self.saved
        steps = self.run.averaging.counters.local_steps + (self.saved["steps"] if self.saved else 0)
        return self.run.state_dict() | {"epoch": self.epoch, "steps": steps}

    def _finish_at_exit(self) -> None:
        if getattr(sys, "last_value", None) is None:  # after an uncaught exception, the averaging closes itself
            self.finish()


class _PreparedLoader:
    """Passes all attributes on to the loader that Accelerate has prepared for a single process."""

    def __init__(self, accelerator: Any, whole: Any):
        self._accelerator, self._whole = accelerator, whole

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__") or name == "_whole":  # while it is being copied
            raise AttributeError(name)
        return getattr(self._whole, name)


class TrainingLoader(_PreparedLoader):
    """Yields this rank's share of one epoch in each iteration. Its length is that of DDP's loader."""

    remainder = -1

    def __iter__(self) -> Iterator[Any]:
        state, whole = self._accelerator.gradient_state, self._whole
        state._add_dataloader(self)
        try:
            with contextlib.closing(self._accelerator.loop.batches()) as batches:  # type: ignore[type-var]
                for batch in batches:
                    yield batch if whole.device is None else send_to_device(batch, whole.device, whole._non_blocking)
        finally:
            state._remove_dataloader(self)

    def __len__(self) -> int:
        ranks = 1 if self._accelerator.options.get("weighting") == "shard" else self._accelerator.ranks.world_size
        return len(self._whole) // ranks if self._whole._drop_last else math.ceil(len(self._whole) / ranks)

    @property
    def total_batch_size(self) -> int:
        """The samples of one batch on every rank."""
        return self._whole.total_batch_size * self._accelerator.ranks.world_size

    @property
    def end_of_dataloader(self) -> bool:
        """Whether the current batch is this rank's last one of the epoch, with which gradient accumulation ends."""
        loop = self._accelerator.loop
        return loop.run is not None and (loop.is_placeholder or loop.run.averaging.is_last_batch)

    def state_dict(self) -> dict[str, Any]:
        """Returns the position of all ranks in the data, like a StatefulDataLoader."""
        return self._accelerator.loop.position() or {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restores a position, which must be the same on all ranks, before the first batch."""
        self._accelerator.loop.resume(state or None)


class EvaluationLoader(_PreparedLoader):
    """Yields this rank's shard if the ranks are aligned, and otherwise all data, with the mean in the model."""

    def __init__(self, accelerator: Any, whole: Any, sharded: Any):
        super().__init__(accelerator, whole)
        self._sharded, self._generation = sharded, accelerator.ranks.group.rendezvous.generation

    def __iter__(self) -> Iterator[Any]:
        accelerator = self._accelerator
        accelerator.loop.settle()
        accelerator.collectives.has_all_data = not self._is_sharded()
        if self._is_sharded():
            if (order := getattr(self._sharded, "synchronized_generator", None)) is not None:
                order.set_state(accelerator.ranks.wait_broadcast(order.get_state()))
            yield from self._sharded
            return
        run = accelerator.loop.run
        is_evaluation = not torch.is_grad_enabled() or not any(model.training for model in accelerator._models)
        with run.use_mean_weights() if run is not None and is_evaluation else contextlib.nullcontext():
            yield from self._whole

    def __len__(self) -> int:
        return len(self._sharded if self._is_sharded() else self._whole)

    def _is_sharded(self) -> bool:
        has_same_members = self._generation == self._accelerator.ranks.group.rendezvous.generation
        return self._sharded is not None and has_same_members and self._accelerator.collectives.is_aligned
