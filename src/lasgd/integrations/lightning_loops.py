"""Lightning's training loops, changed so that every rank passes through the steps that DDP would have taken.

Each rank trains on as many batches as its speed allows, and its counters follow the progress of all ranks:

    a fast rank repeats a step    it trains on another batch, and no counter, scheduler or trigger advances
    a slow rank skips a step      counters and schedulers advance without a batch, and what is due at that step happens

Validation, checkpoints, logging and weight averaging therefore happen once for each step at which DDP performs them.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from itertools import chain, islice
from typing import Any

import torch
from lightning.pytorch.callbacks import LearningRateMonitor, ModelCheckpoint, WeightAveraging
from lightning.pytorch.loops import _FitLoop, _Loop, _TrainingEpochLoop
from lightning.pytorch.loops.fetchers import _DataFetcher
from lightning.pytorch.loops.fit_loop import RestartStage
from lightning.pytorch.trainer.connectors.logger_connector import _LoggerConnector
from lightning.pytorch.trainer.connectors.logger_connector.result import _ResultCollection
from lightning.pytorch.trainer.connectors.signal_connector import _SignalConnector
from torch.optim.lr_scheduler import ReduceLROnPlateau

from lasgd.errors import ConfigurationError
from lasgd.integrations.framework_adapter import FrameworkAdapter
from lasgd.runtime.data.shared_loader import SharedLoader

STOP_STEP = "lightning/stop_step"
"""The name of the scalar in which a rank that stops the run early publishes its step."""


def install(trainer: Any) -> None:
    """Replaces the behavior of the Trainer's loops in place, which keeps their limits and counters."""
    trainer.fit_loop.__class__, trainer.fit_loop.epoch_loop.__class__ = FitLoop, EpochLoop
    trainer.fit_loop.epoch_loop._results.__class__ = _TrainingResults
    trainer._logger_connector.__class__, trainer._signal_connector.__class__ = _Logging, _Signals


class FitLoop(_FitLoop):
    """Starts the run at the step of the checkpoint or of the other ranks, and finishes it before `on_train_end`."""

    trainer: Any
    epoch_loop: Any

    def __setattr__(self, name: str, value: Any) -> None:
        if name == "_data_fetcher" and value is not None:
            value.prefetch_batches = 0  # its batch would never be trained on
        super().__setattr__(name, value)

    def setup_data(self) -> None:
        """Creates the training loaders, and agrees on the length of the training once the checkpoint is known."""
        super().setup_data()
        if self._data_fetcher is not None:  # it is not used, so stop its workers
            self._data_fetcher.teardown()
            self._data_fetcher = _DataFetcher()
        self.trainer.strategy.plan_training()

    def on_load_checkpoint(self, state_dict: dict[str, Any]) -> None:
        """Ignores the state of the loaders, which is that of one rank."""

    def reset(self) -> None:
        """Replaces Lightning's restart logic: the completed steps determine where the training continues."""
        torch.set_grad_enabled(True)
        _Loop.restarting.fset(self, False)  # pyright: ignore[reportOptionalCall]
        self._seek(self.trainer.strategy.wait_first_step())

    def on_run_start(self) -> None:
        """Attaches the model after the `on_train_start` hooks, in which collectives therefore work."""
        super().on_run_start()
        run = self.trainer.strategy.start_run(self.epoch_loop.step)
        self._seek(min(self.epoch_loop.step, run.global_step) if run.averaging.has_joined else self.epoch_loop.step)
        self.epoch_loop.start(run)

    def _seek(self, step: int) -> None:
        epoch, rest = divmod(step, self.trainer.strategy.plan.epoch_steps)
        self.epoch_loop.step, self._restart_stage = step, RestartStage.NONE
        self.epoch_progress.reset()
        self.epoch_progress.increment_by(epoch)
        if rest:
            self.epoch_progress.increment_ready()
            self.epoch_progress.increment_started()
            self._restart_stage = RestartStage.RESTARTED_MID_EPOCH

    @property
    def done(self) -> bool:
        """Whether a limit is reached, or this rank or another has stopped the run."""
        return super().done or (self.trainer.strategy.run is not None and self.epoch_loop.has_reached_end)

    def on_advance_end(self) -> None:
        """Ends an epoch. Its hooks are not called if it had ended before this rank joined."""
        if self.epoch_loop.is_catching_up:
            self.epoch_progress.increment_processed()
            self.epoch_progress.increment_completed()
        else:
            super().on_advance_end()

    def on_run_end(self) -> None:
        """Waits for the final average, from which the `on_train_end` hooks may then derive other weights."""
        self.epoch_loop.finish()
        counters = self.trainer.strategy.finish_run([self.trainer.current_epoch, self.trainer.global_step])
        self.epoch_progress.increment_by(counters[0] - self.trainer.current_epoch)
        self.epoch_loop.set_global_step(counters[1])
        super().on_run_end()


class EpochLoop(_TrainingEpochLoop):
    """Trains on this rank's batches of one epoch, and completes each of the epoch's global steps exactly once."""

    trainer: Any
    step = 0
    """The completed global steps. With manual optimization, `global_step` counts their optimizer steps instead."""
    is_repeating = False
    """Whether this rank has trained on the current step before."""
    is_updating = True
    """Whether the optimizers may change the model."""
    _in_batch = False

    def start(self, run: FrameworkAdapter) -> None:
        """Prepares a training that continues after `step`."""
        self._run, self._batch, self._samples_before = run, [], run.averaging.counters.samples
        self._joined_step = run.global_step if run.averaging.has_joined else -1
        self._end_step: float = run.plan.steps
        self._is_stopped = False  # by another rank, before the limits
        self._is_manual = not self.trainer.lightning_module.automatic_optimization
        self._updates_per_step: float = len(self.trainer.optimizers)
        self._batches_that_stepped = self.step
        schedulers = [config.scheduler for config in self.trainer.lr_scheduler_configs if self._is_manual]
        self._schedules = [_ManualSchedule(scheduler, self) for scheduler in schedulers]
        self.num_batches = 0

    def finish(self) -> None:
        """Tells the other ranks at which step this one has stopped the run, if it has."""
        for schedule in self._schedules:
            schedule.close()
        self._schedules = []
        if not self._run.finished:
            self._run.averaging.all_reduce(STOP_STEP, self.step)
            self._run.stop()
            self._run.averaging.__enter__().wait_end()

    @property
    def is_catching_up(self) -> bool:
        """Whether the latest step was completed before this rank joined the run."""
        return self.step <= self._joined_step

    @property
    def has_reached_end(self) -> bool:
        """Whether this rank has completed the last step of the run."""
        return self.step >= self._end_step or 0 <= self.max_steps <= self.global_step

    @property
    def done(self) -> bool:
        """Whether to leave the epoch although it may have more batches."""
        return self.has_reached_end or (self.trainer.should_stop and self.trainer.fit_loop._can_stop_early)

    def sum_factor(self) -> float:
        """Returns the samples of all ranks divided by those of this rank, in the current batch or epoch."""
        plan, counters = self._run.plan, self._run.averaging.counters
        if self._in_batch or counters.samples == self._samples_before:
            return plan.step_samples / counters.batch_size
        return (plan.samples_at(self.step) - plan.samples_at(self._step_before)) / (
            counters.samples - self._samples_before
        )

    def run(self, data_fetcher: _DataFetcher) -> None:
        """Runs one epoch."""
        trainer, run, epoch = self.trainer, self._run, self.trainer.current_epoch
        self.reset()
        self._first, self._accumulation = epoch * run.plan.epoch_steps, trainer.accumulate_grad_batches
        self._last = min(self._first + run.plan.epoch_steps, run.plan.steps)
        self._index = (self.step - self._first) * self._accumulation  # the batches whose triggers have been checked
        self.batch_progress.total.reset()
        self.batch_progress.total.increment_by(epoch and epoch * trainer.num_training_batches)
        self._step_before, self._updates_before = self.step, self.global_step
        self._samples_before, self._fetcher = run.averaging.counters.samples, data_fetcher
        self._accumulated = self._batches = self._updates = 0
        self._has_shown_last = False
        self._skip_to(self._joined_step)
        self._iterator: Iterator[Any] = self._epoch_batches(trainer.strategy.loader)
        while (self.is_repeating or not self.done) and (item := next(self._iterator, None)):
            self._batch = [item[0]]
            self._share_schedules()
            self._train(is_last=item[1])
            if not self._accumulated:
                self._skip_to(min(run.global_step, self._last - 1))
        if run.finished and run.samples_done < run.plan.samples and not self.done:  # another rank has stopped the run
            stop_step = run.averaging.all_reduce(STOP_STEP)
            self._end_step = run.plan.step_at(run.samples_done) if math.isnan(stop_step) else stop_step
            self._is_stopped = self._end_step < run.plan.steps and not (self._is_manual and self.max_steps > 0)
            if self._is_stopped and self._batches:  # at least one more step, after which it validates
                self._end_step = max(self._end_step, min(self.step + 1, self._last))
        if not self._batches and not self.done and self._last > self._joined_step:
            self._repeat_batch()
        self._skip_to(self._last)
        self.is_repeating = False

    def _share_schedules(self) -> None:
        """Makes a rank that has joined the run follow the schedules that the step number does not determine."""
        averaging = self._run.averaging
        for index, config in enumerate(self.trainer.lr_scheduler_configs if not averaging.finished else ()):
            name, scheduler, groups = f"lightning/{index}", config.scheduler, config.scheduler.optimizer.param_groups
            is_plateau = config.reduce_on_plateau or isinstance(scheduler, ReduceLROnPlateau)
            if not averaging.has_joined and (is_plateau or self._is_manual):
                averaging.all_reduce(name, groups[0]["lr"] if is_plateau else scheduler.last_epoch)
            elif averaging.has_joined and (value := averaging.all_reduce(name)) > 0:
                for group in reversed(groups) if is_plateau else ():
                    group["lr"] *= value / groups[0]["lr"]
                if not is_plateau and not self._schedules[index].steps:
                    self._schedules[index].advance(int(value) - scheduler.last_epoch)

    def _epoch_batches(self, loader: Any) -> Iterator[tuple[Any, bool]]:
        """Yields this rank's batches of the epoch, and for each whether it is expected to be the last."""
        run, is_shared = self._run, isinstance(loader, SharedLoader)
        for batch in run.epoch(self.trainer.current_epoch if is_shared else run.plan.epochs - 1, loader):
            if is_shared:
                yield batch, run.averaging.is_last_batch
            elif run.global_step + 1 < self._last or self._accumulated + 1 < self._accumulation:
                yield batch, False
            else:
                yield batch, True
                return

    def _train(self, is_last: bool) -> None:
        """Trains on the current batch. `is_last` tells whether this rank expects no further one in this epoch."""
        if is_last and not self._accumulated:
            self._skip_to(self._last - 1)
            if self.done:
                return
        self._seek((self.step - self._first) * self._accumulation + self._accumulated)
        self._accumulated += 1
        self._is_last, self._ends_step, step = is_last, is_last or self._accumulated == self._accumulation, self.step
        shows_last = is_last and not self._has_shown_last and self._last - self._first == self._run.plan.epoch_steps
        self._has_shown_last |= shows_last
        self._batches, self.num_batches, self._updates_so_far = (
            self._batches + 1,
            self.num_batches + 1,
            self.global_step,
        )
        self._in_batch = True
        try:
            self.advance(_OneBatch(self._batch[0], shows_last))
        except StopIteration:
            raise ConfigurationError(
                "on_train_batch_start has returned -1, but a rank cannot skip its part of an epoch. Shorten the epochs "
                "with limit_train_batches, or set trainer.should_stop"
            ) from None
        finally:
            self._in_batch = False
        self.is_repeating = self.step == step and (self._ends_step or self.is_repeating)
        if self.step > step:
            self._check_triggers(self._index_after(self.step))
        elif not self._ends_step:
            self._check_triggers(min(self.batch_progress.current.ready, self._index_after(self.step + 1) - 1))

    def _repeat_batch(self) -> None:
        """Runs an earlier batch without an update in an epoch that had none, if the end of the epoch may need one."""
        module = self.trainer.lightning_module
        origins = [type(each).on_train_epoch_end.__module__ for each in (module, *self.trainer.callbacks)]
        if not self.num_batches or self._schedules or not all(name.startswith("lightning.") for name in origins):
            self._batch = self._batch or [next(iter(self.trainer.fit_loop._combined_loader))[0]]
            buffers, self.is_updating = [(buffer, buffer.clone()) for buffer in module.buffers()], False
            self._train(is_last=True)
            self.is_updating = True
            for buffer, value in buffers:
                buffer.copy_(value)

    def update_lr_schedulers(self, interval: str, update_plateau_schedulers: bool) -> None:
        """Within a batch, Lightning calls this first after the optimizer step, which is when a step may be counted."""
        if not self._in_batch:
            if not self.is_catching_up:
                super().update_lr_schedulers(interval, update_plateau_schedulers)
        elif interval == "step" and self._ends_step:
            self._accumulated = 0
            self._updates += self.global_step - self._updates_so_far
            self._updates_per_step = self._updates / self._batches if self._is_manual else 1
            self.set_global_step(self._updates_so_far)
            if self._is_manual and self.is_updating:  # a batch counts even if no optimizer has stepped
                self._run.averaging.step_boundary(may_accumulate=True)
            # After the last batch of the run, this waits for the final average, which checkpoints then hold.
            upcoming = list(islice(self._iterator, self._is_last))
            self._iterator = chain(upcoming, self._iterator) if upcoming else self._iterator
            # The other ranks have taken steps that no round has reported yet.
            due = self._run.global_step + math.ceil(self._run.averaging.counters.staleness.recent_steps)
            if (self._is_last and not upcoming) or self.step < min(due + 1, self._last - 1):
                self._complete_step()

    def _complete_step(self) -> None:
        """Advances the counters and the schedulers by one global step."""
        self.step += 1
        self._seek(self._index_after(self.step), self._in_batch and self.batch_progress.is_last_batch)
        updates = self._updates_before + round((self.step - self._step_before) * self._updates_per_step)
        if self._updates_per_step <= 1 and self.max_steps >= 0:  # the estimate may jump, but DDP would stop exactly
            updates = min(updates, self.max_steps)
        self.set_global_step(max(updates, self.global_step))
        self._update_learning_rates("step", update_plateau_schedulers=False)
        if self._num_ready_batches_reached():
            self._update_learning_rates("epoch", update_plateau_schedulers=False)
        for schedule in self._schedules:
            schedule.catch_up(self.step)
        if self.has_reached_end:
            self.trainer.should_stop |= self._is_stopped
            self.finish()

    def _skip_to(self, step: int) -> None:
        """Completes global steps without training on them."""
        trainer, module = self.trainer, self.trainer.lightning_module
        while self.step < min(step, self._last) and not self.done:
            self._check_triggers(self._index_after(self.step + 1) - 1)
            callbacks = trainer.callbacks if self.step >= self._joined_step else []
            for callback in (each for each in callbacks if isinstance(each, LearningRateMonitor)):
                callback.on_train_batch_start(trainer, module)
            self._complete_step()
            for callback in callbacks:
                if getattr(callback, "follows_global_step", isinstance(callback, ModelCheckpoint | WeightAveraging)):
                    callback.on_train_batch_end(trainer, module, None, None, self.batch_idx)
            if trainer._logger_connector._first_loop_iter is not None:  # this epoch has had a batch
                trainer._logger_connector.update_train_step_metrics()
            self.is_repeating = False
            self._check_triggers(self._index_after(self.step))

    def _check_triggers(self, index: int) -> None:
        """Validates and steps plateau schedulers as DDP would after each of the first `index` batches."""
        while self._index < index:
            self._index += 1
            self._seek(self._index, self._index == self.trainer.num_training_batches)
            self.on_advance_end(self._fetcher)

    def _index_after(self, step: int) -> int:
        return min((step - self._first) * self._accumulation, self.trainer.num_training_batches)

    def _seek(self, index: int, is_last: bool = False) -> None:
        self.batch_progress.increment_by(index - self.batch_progress.current.ready, is_last)

    def set_global_step(self, value: int) -> None:
        """Sets Lightning's counter of optimizer steps."""
        automatic = self.automatic_optimization.optim_progress.optimizer.step
        (self.manual_optimization.optim_step_progress if self._is_manual else automatic).increment_by(
            value - self.global_step
        )

    def _broadcast_sigterm_tensor(self) -> None:
        pass  # a rank that is terminated leaves the run, which tells the others

    def _should_accumulate(self) -> bool:
        return not self._ends_step if self._in_batch else super()._should_accumulate()

    def _num_ready_batches_reached(self) -> bool:
        return self.batch_progress.current.ready == self.trainer.num_training_batches

    def _should_check_val_fx(self, data_fetcher: _DataFetcher) -> bool:
        return not self.is_catching_up and super()._should_check_val_fx(data_fetcher)

    def _build_kwargs(self, kwargs: Any, batch: Any, batch_idx: int) -> Any:
        # Manual optimization accumulates gradients and alternates optimizers by batch_idx, so it must have no gaps.
        return super()._build_kwargs(kwargs, batch, self._batches - 1 if self._is_manual else batch_idx)


class _OneBatch(_DataFetcher):
    def __init__(self, batch: Any, is_last: bool):
        super().__init__()
        self.iterator, self.done = iter([(batch, 0, 0)]), is_last


class _ManualSchedule:
    """Makes a scheduler that the module steps every few batches advance as often per global step, until `close`."""

    def __init__(self, scheduler: Any, loop: EpochLoop):
        self._scheduler, self._loop, self._kind = scheduler, loop, type(scheduler)
        self._first_step, self._calls, self.steps, self._is_periodic = loop.step, 0, 0, False
        scheduler.__class__ = type(self._kind.__name__, (self._kind,), {"step": self._step})

    def _step(self, *args: Any, **kwargs: Any) -> None:
        loop, is_counted = self._loop, self._loop._in_batch and not args and not kwargs
        self._calls += is_counted
        self._is_periodic |= is_counted and loop._batches > 1 and not loop.batch_progress.is_last_batch
        if is_counted and self._is_periodic:
            self.catch_up(loop.step + bool(loop._accumulated))
        else:  # once per epoch
            self.steps += is_counted
            self._kind.step(self._scheduler, *args, **kwargs)

    def catch_up(self, step: int) -> None:
        if self._is_periodic:
            self.advance((step - self._first_step) * self._calls // self._loop.num_batches - self.steps)

    def advance(self, steps: int) -> None:
        for _ in range(min(steps, getattr(self._scheduler, "total_steps", math.inf) - self._scheduler.last_epoch)):
            self._kind.step(self._scheduler)
            self.steps += 1

    def close(self) -> None:
        self._scheduler.__class__ = self._kind


class _Logging(_LoggerConnector):
    @property
    def should_update_logs(self) -> bool:
        loop: Any = self.trainer.fit_loop.epoch_loop
        return super().should_update_logs and not (self.trainer.training and loop.is_repeating)


class _Signals(_SignalConnector):
    def _sigterm_notifier_fn(self, signum: Any, _: Any) -> None:
        """Notes the signal without Lightning's broadcast, which no other rank would match."""
        if not self.received_sigterm and (launcher := self.trainer.strategy.launcher) is not None:
            launcher.kill(signum)
        self.received_sigterm = True


class _TrainingResults(_ResultCollection):
    def log(self, fx: str, name: str, value: Any, *args: Any, **options: Any) -> None:
        """Replaces a batch's value with the mean of all ranks' latest values, if it is to be synchronized."""
        is_mean = options["reduce_fx"] in ("mean", "avg", torch.mean) and isinstance(value, torch.Tensor)
        if is_mean and options["sync_dist"] and not options["rank_zero_only"] and self.batch is not None:
            mean = options["sync_dist_fn"].__self__.run.averaging.all_reduce(f"lightning/{fx}/{name}", value)
            value = torch.full_like(value, mean, dtype=torch.float32) if math.isfinite(mean) else value
        super().log(fx, name, value, *args, **options)  # pyright: ignore[reportAttributeAccessIssue]
