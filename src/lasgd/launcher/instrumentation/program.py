"""Starts the run at the program's first optimizer step, drives it, and ends it with the program.

`Program` also creates the observers, to which torch_patches.py reports the other calls of PyTorch.
"""

from __future__ import annotations

import os
import sys
import weakref
from collections.abc import Callable
from typing import Any, NoReturn

from torch import nn
from torch.optim import Optimizer

from lasgd.launcher.instrumentation import messages
from lasgd.launcher.instrumentation.batch_observer import BatchObserver
from lasgd.launcher.instrumentation.data_sharing import PassTracker, SharedEpochs
from lasgd.launcher.instrumentation.discovery import (
    Registry,
    TrainedObjects,
    find_search,
    uses_lasgd,
)
from lasgd.launcher.instrumentation.learning_rate import SchedulerPacing, find_undivided_length
from lasgd.launcher.instrumentation.length_use import LengthUse
from lasgd.launcher.instrumentation.loader_sharing import LoaderSharing
from lasgd.launcher.instrumentation.loaders import LoaderInfo
from lasgd.launcher.instrumentation.manual_updates import ManualUpdateDetector
from lasgd.launcher.instrumentation.model_observer import ModelObserver
from lasgd.launcher.instrumentation.process_role import START_TIMEOUT_S, ProcessRole
from lasgd.launcher.instrumentation.program_run import ProgramRun
from lasgd.launcher.instrumentation.reporter import Reporter
from lasgd.launcher.instrumentation.resumption import count_earlier_steps, wait_newest_weights
from lasgd.launcher.instrumentation.seeds import decorrelate_generators
from lasgd.launcher.instrumentation.settings import ProgramSettings
from lasgd.library.arguments import unwrap_optimizers
from lasgd.library.config.averaging_config import AveragingConfig

CHECK_STEPS = 10
"""The number of steps after which --check ends the program."""

Original = Callable[..., Any]


class Program:
    """The state of the instrumentation in one process."""

    _reporter: Reporter  # exists once `_run` does

    def __init__(self, settings: ProgramSettings):
        self._settings = settings
        self._registry = Registry()
        self._manual_updates = ManualUpdateDetector(self._registry.modules)
        self._has_optimizer = False
        self._pacing = SchedulerPacing()
        self._length_use = LengthUse(settings.needs_exact_length)
        self._run: ProgramRun | None = None
        self._stepping: Optimizer | None = None  # the optimizer whose step is in progress
        self._trial_optimizers: weakref.WeakSet[Optimizer] = weakref.WeakSet()
        # The schedulers created before the run, each with the data that was divided at that time.
        self._schedulers: weakref.WeakKeyDictionary[Any, SharedEpochs | None] = (
            weakref.WeakKeyDictionary()
        )

        tracker = PassTracker()
        self.role = ProcessRole(settings, on_exit=self._on_exit)
        self.samplers = LoaderSharing(self.role, tracker, self._pacing, self._length_use)
        self.batches = BatchObserver(self.role, self.samplers, tracker, self._pacing)
        self.model = ModelObserver(self.role, is_stepping=lambda: self._stepping is not None)

    # Objects that the program creates

    def add_module(self, module: nn.Module) -> None:
        """Called when a module has been created, copied or loaded."""
        if type(module).__module__.startswith("deepspeed."):
            self.role.reject(
                "DeepSpeed divides the training among its own processes. Run the program without "
                "DeepSpeed"
            )
        if self._run is None:
            self._registry.add(module)

    def add_optimizer(self, optimizer: Optimizer) -> None:
        """Called when an optimizer has been created."""
        self._has_optimizer = True
        self._registry.add(optimizer)
        self._length_use.on_setup()
        # The program is about to compute the length of a schedule from that of its loader.
        self.samplers.forget_reported_lengths()

    # Optimizer steps

    def after_backward(self) -> None:
        """Called after a backward pass. It rejects a program that updates its weights itself."""
        if self._has_optimizer or not self.role.is_active:
            return
        self._manual_updates.after_backward()
        if self._manual_updates.is_training:
            self.role.reject(
                "the program trains without a torch.optim.Optimizer, so lasgd cannot see its "
                "steps. Configure its trainer to use an optimizer from torch.optim"
            )

    def before_step(self, optimizer: Optimizer, *_: Any) -> None:
        """Called before every `optimizer.step()`."""
        role = self.role
        if role.is_forked and not role.is_passive and not uses_lasgd():
            role.train_alone()
        if not role.is_active:
            return
        if optimizer is self._stepping:  # its step calls that of its base class
            return
        if self._run is None and not self._is_first_step(optimizer):
            return
        with role.internal():
            if self._run is None:
                self._start_run(optimizer)
            assert self._run is not None
            is_attached = optimizer in self._run.averaging.runtime.workers.optimizers
            if not is_attached and _is_wrapper(optimizer):
                return
            self.batches.assign_step()
            own_rates = self._run.before_step(optimizer)
            self._pacing.observe_step(own_rates)
            self._stepping = optimizer

    def after_step(self, optimizer: Optimizer, *_: Any) -> None:
        """Called after every `optimizer.step()`."""
        run = self._run
        if run is None or optimizer is not self._stepping or self.role.is_forked:
            return
        with self.role.internal():
            self._stepping = None
            was_over = run.over_since_s is not None
            run.after_step(self.batches.take_new_samples())
            if not self._settings.needs_exact_length:
                run.adapt_batch_size()
            if run.over_since_s is not None and not was_over:
                self._reporter.report_end()
                messages.say(
                    f"the program of rank {run.exchange.ended_by} has ended. This one now runs to "
                    "its own end with the final weights, which further steps do not change"
                )
            elif self._settings.is_check and run.steps >= CHECK_STEPS:
                self._end_check(run)
            elif not was_over:
                self._reporter.report_progress()

    def step_scheduler(self, original: Original, scheduler: Any, *args: Any, **kwargs: Any) -> Any:
        """Runs `scheduler.step()`."""
        data = self.samplers.data
        # A scheduler takes its first step in its constructor.
        if self._run is None and scheduler not in self._schedulers and not find_search():
            self._length_use.on_setup()
            self._schedulers[scheduler] = data
        # A step that is given an epoch or a metric does not count batches, and needs no pacing.
        if args or kwargs or data is None or self._run is None:
            return original(scheduler, *args, **kwargs)
        return self._pacing.step(original, scheduler, data.exceeds_length)

    # The start

    def _is_first_step(self, optimizer: Optimizer) -> bool:
        """Returns whether this step starts the run, and connects the process if necessary."""
        search = find_search()
        if search:
            if not self._trial_optimizers:
                messages.say(
                    f"the steps in {search}() are taken for a search of hyperparameters, and are "
                    "not averaged"
                )
            self._trial_optimizers.add(optimizer)
            self.batches.forget_received()
            return False
        first_pass = self.batches.training_pass()
        loader = None if first_pass is None else first_pass.loader
        if not self.role.wait_connected(loader, must_train=True):
            return False
        with self.role.internal():
            return not _is_wrapper(optimizer)

    def _start_run(self, optimizer: Optimizer) -> None:
        group = self.role.group
        assert group is not None
        shares = self.role.plan.initial_shares | self.role.plan.shares
        exit_monitor = self.role.exit_monitor

        objects = self._registry.find_trained(optimizer, self._trial_optimizers)
        messages.say(messages.describe_objects(objects))
        first_pass = self.batches.training_pass()
        loader = None if first_pass is None else first_pass.loader
        self.samplers.select_loader(loader)
        must_match = _values_to_match(objects, loader, self.role.plan.seed)
        if loader is None:
            self._report_missing_loader(len(group.members))
        else:
            self._report_loader(loader)

        config = AveragingConfig(start_timeout_s=START_TIMEOUT_S, must_match=must_match)
        earlier_steps = count_earlier_steps(objects.optimizers, self._schedulers)
        wait_newest_weights(group, objects.as_module(), earlier_steps, shares, START_TIMEOUT_S)
        exit_monitor.handle_stop_signals()
        data = self.samplers.data
        run = ProgramRun(
            objects,
            data,
            first_pass,
            shares,
            group,
            config,
            self._settings.run_folder,
            is_stop_requested=lambda: exit_monitor.is_stop_requested,
        )

        unit = "steps" if data is None else "samples"
        self._reporter = Reporter(run, self.role.speed_memory, unit)
        self._run = run
        self.samplers.start(run)
        self.batches.start(run)
        self.model.start(run)
        # Exit handlers run in reverse order, and this one must precede that of `attach`.
        exit_monitor.call_at_exit(self._on_exit)
        # The ranks needed one seed to build the same model, but dropout and augmentation must vary.
        decorrelate_generators(run.averaging.rank)
        if run.averaging.has_joined:
            messages.say(
                f"rank {run.averaging.rank} has joined the run, and follows its learning rate"
            )

    def _report_missing_loader(self, ranks: int) -> None:
        messages.say(messages.NO_TRAINING_LOADER)
        stream = self.batches.last_stream
        if stream is not None and stream._IterableDataset_len_called is not None and ranks > 1:
            messages.say(messages.describe_sized_stream(ranks))

    def _report_loader(self, loader: LoaderInfo) -> None:
        """Prints the shares, and warns of schedulers that seem to count all ranks' batches."""
        data = self.samplers.data
        assert data is not None
        plan = self.role.plan
        messages.say(messages.describe_data(loader.samples, loader.batches, data.length, plan))
        if data.length == loader.batches:
            return
        if self.samplers.has_reported_full_length(loader):
            messages.say(messages.WRONG_LOADER_GUESS)
            return
        for scheduler, known_data in self._schedulers.items():
            if known_data is data:  # its length may have been computed from this rank's share
                continue
            length = find_undivided_length(scheduler, loader.samples, loader.batch_size)
            if length:
                messages.say(messages.describe_undivided_schedule(scheduler, length, data.share))

    # The end

    def _end_check(self, run: ProgramRun) -> NoReturn:
        self._reporter.report_check()
        run.finish()
        sys.stdout.flush()
        os._exit(0)

    def _on_exit(self) -> None:
        group = self.role.group
        assert group is not None
        exit_monitor = self.role.exit_monitor
        run = self._run
        data = self.samplers.data
        with self.role.internal():
            if run is None:
                group.leave("its program has ended without an optimizer step")
            elif exit_monitor.is_stop_requested:
                run.leave()
            elif exit_monitor.has_failed:
                # Only a program that has succeeded ends the run for the other ranks.
                if data is not None and (data.exceeds_length or data.extra_samples):
                    messages.say(messages.FAILED_BEYOND_LENGTH)
            elif run.averaging.runtime.is_running:
                if not run.has_shown_model and len(group.members) > 1:
                    messages.say(messages.NEVER_SHOWN)
                run.finish()
                self._reporter.report_end()


def _is_wrapper(optimizer: Optimizer) -> bool:
    """Returns whether `optimizer` wraps another one, whose step follows and counts instead."""
    return unwrap_optimizers(optimizer)[0] is not optimizer


def _values_to_match(
    objects: TrainedObjects, loader: LoaderInfo | None, seed: int
) -> dict[str, Any]:
    """Returns what must be equal on all ranks, by its name in an error message."""
    values: dict[str, Any] = {
        "the seed of the data": seed,
        "the layers without parameters": objects.describe_plain_layers(),
    }
    if loader is not None:
        values["the number of samples"] = loader.samples
        # With plain batches, each rank may use another batch size.
        values["the number of batches"] = None if loader.has_plain_batches else loader.batches
        values["the order of the samples"] = loader.order_hash(seed)
    return values
