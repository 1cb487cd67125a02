"""Observes a process of the command, and makes it a rank when it begins to train.

    observing   it has created models, optimizers and loaders, or is a helper process that never does more
    connected   it has asked for the length of its training loader, which depends on the other ranks
    training    an optimizer has stepped (`ProgramRun`)
    passive     it uses lasgd itself, is a forked worker, or another process of the command is the rank

The public methods are called by the patches in torch_patches.py.
"""

from __future__ import annotations

import contextlib
import os
import sys
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any, NoReturn

import torch
from torch import nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader, get_worker_info

from lasgd.launcher.instrumentation import messages
from lasgd.launcher.instrumentation.data_sharing import Pass, PassTracker, SharedEpochs
from lasgd.launcher.instrumentation.discovery import (
    Registry,
    calling_frames,
    find_search,
    uses_lasgd,
)
from lasgd.launcher.instrumentation.learning_rate import SchedulerPacing, find_undivided_length
from lasgd.launcher.instrumentation.length_use import LengthUse
from lasgd.launcher.instrumentation.loaders import (
    LoaderInfo,
    batch_sampler_of,
    guess_training_loader,
)
from lasgd.launcher.instrumentation.plan import DataDescription, Plan, Proposal, wait_plan
from lasgd.launcher.instrumentation.process_exit import ExitMonitor, claim_rank, exit_with_error
from lasgd.launcher.instrumentation.program_run import ProgramRun
from lasgd.launcher.instrumentation.resumption import count_earlier_steps, wait_newest_weights
from lasgd.launcher.instrumentation.seeds import RANK_STRIDE, decorrelate_generators
from lasgd.launcher.instrumentation.settings import ProgramSettings
from lasgd.launcher.instrumentation.speed import SpeedMemory
from lasgd.launcher.instrumentation.streams import SharedStream
from lasgd.library.api import connect
from lasgd.library.argument_validation import unwrap_optimizers
from lasgd.library.common.errors import ConfigurationError, LasgdError
from lasgd.library.config.averaging_config import AveragingConfig
from lasgd.library.runtime.data.sampler_tree import nested_samplers

if TYPE_CHECKING:
    from lasgd.library.communication.rendezvous.group import RankGroup

START_TIMEOUT_S = 1800.0
"""How long ranks wait for each other's first step, which may follow compilation or the caching of a
dataset."""
PROGRESS_INTERVAL_S = 30.0
MIN_COVERAGE = 0.9
"""A rank warns if the ranks together train on less than this fraction of the samples of its epochs.
"""
CHECK_STEPS = 10
"""The number of steps after which --check ends the program."""
UNSHARED_WARNING_STEPS = 3
"""A single step without a new batch of the training loader may follow a validation."""
GRACE_S = 3.0
"""After the run has ended, the program keeps getting whole epochs for this long, in case it is
nearly finished."""

Original = Callable[..., Any]


class Program:
    """The state of the instrumentation in one process."""

    def __init__(self, settings: ProgramSettings):
        self._settings = settings
        self._pid = os.getpid()
        self._registry = Registry()
        self._tracker = PassTracker()
        self._pacing = SchedulerPacing()
        # by the ID of a live sampler; the garbage collector removes entries
        self._loaders: dict[int, LoaderInfo] = {}
        self._trial_optimizers: weakref.WeakSet[Optimizer] = weakref.WeakSet()
        # Those that have been created before the run, each with the data that was divided at that
        # time.
        self._schedulers: weakref.WeakKeyDictionary[Any, SharedEpochs | None] = (
            weakref.WeakKeyDictionary()
        )
        self._length_use = LengthUse(settings.needs_exact_length)
        self._is_passive = False
        self._own_calls = threading.local()
        self._group: RankGroup | None = None
        self._data: SharedEpochs | None = None
        self._run: ProgramRun | None = None
        self._module_ids: set[int] = set()
        self._stepping: Optimizer | None = None
        self._new_batches = 0  # of the training loader, since the latest step
        self._received: list[Pass] = []  # the passes from which batches have come since then
        self._unshared_steps = 0  # in a row, on batches of other loaders only
        # in a row, on batches of several loaders that look like the training loader
        self._paired_steps = 0
        self._last_stream: weakref.ref[Any] | None = None
        self._training_streams: weakref.WeakKeyDictionary[Any, SharedStream] = (
            weakref.WeakKeyDictionary()
        )
        # by line: its last step, and if that is a habit
        self._reads: dict[tuple[Any, int], tuple[int, bool]] = {}
        self._progress_due_s = 0.0
        self._has_warned_of_coverage = False

    # Whether a call concerns lasgd

    @property
    def _is_active(self) -> bool:
        is_own_call = getattr(self._own_calls, "depth", 0) > 0
        return not (self._is_passive or is_own_call) and os.getpid() == self._pid

    @contextlib.contextmanager
    def _internal(self) -> Iterator[None]:
        """Hides the calls in the block from the patches, and ends the process on an error of lasgd.

        The program would print a traceback, or catch the error and continue alone.
        """
        self._own_calls.depth = getattr(self._own_calls, "depth", 0) + 1
        try:
            yield
        except LasgdError as error:
            if self._group is not None:
                self._group.leave(f"{type(error).__name__}: {error}")
            exit_with_error(error)
        finally:
            self._own_calls.depth -= 1

    def reject(self, problem: str) -> None:
        """Ends the process with an error, unless its program uses lasgd itself."""
        if self._is_active and not uses_lasgd():
            with self._internal():
                raise ConfigurationError(problem)

    # Objects that the program creates

    def add_module(self, module: nn.Module) -> None:
        """Called when a module has been created, copied or loaded."""
        if type(module).__module__.startswith("deepspeed."):
            self.reject(
                "DeepSpeed divides the training among its own processes. Run the program without "
                "DeepSpeed"
            )
        if self._run is None:
            self._registry.add(module)

    def add_optimizer(self, optimizer: Optimizer) -> None:
        """Called when an optimizer has been created."""
        self._registry.add(optimizer)
        self._length_use.on_setup()
        for loader in list(self._loaders.values()):
            loader.reported_length = None  # a scheduler is about to be sized

    def add_loader(self, loader: DataLoader[Any]) -> Any:
        """Called when a loader has been created.

        Returns its batch sampler if the calls of that must be reported.
        """
        if not self._is_active or get_worker_info() is not None:
            return None
        with self._internal():
            sampler = batch_sampler_of(loader)
            if sampler is None or any(
                id(each) in self._loaders for each in nested_samplers(sampler)
            ):
                return None
            try:
                info = LoaderInfo(loader, sampler)
            except (TypeError, NotImplementedError):  # it has no length after all
                return None
        self._loaders[id(sampler)] = info
        # A pass may keep `info` for longer, and Python gives the ID to the next object.
        weakref.finalize(sampler, self._loaders.pop, id(sampler), None).atexit = False
        return sampler

    # Data

    def sampler_length(self, original: Original, sampler: Any) -> int:
        """Returns `len(sampler)`, which for the training loader is this rank's share."""
        loader = self._loaders.get(id(sampler))
        if loader is None:
            return original(sampler)
        if self._is_evaluated(loader):
            return loader.reported_length or original(sampler)
        if (data := self._shared_data(loader)) is None:
            return original(sampler)
        self._length_use.on_length()
        if data.is_cut_short():
            return 1
        return loader.reported_length or data.length

    def _is_evaluated(self, loader: LoaderInfo) -> bool:
        """Returns whether gradients are disabled, and the program is not in the middle of training on `loader`."""
        if torch.is_grad_enabled():
            return False
        current = self._tracker.current
        return (
            current is None
            or current.loader is not loader
            or self._data is None
            or self._data.epochs.is_integer()
        )

    def iterate_sampler(self, original: Original, sampler: Any) -> Iterator[Any]:
        """Returns `iter(sampler)`."""
        loader = self._loaders.get(id(sampler))
        if loader is None or not self._is_active:
            return original(sampler)
        loader.reported_length = None
        data = self._shared_data(loader)
        run = self._run
        group = self._group
        batches = _lazily(original, sampler)
        if data is None or group is None:
            return self._iterate_whole(Pass(loader, is_shared=False), batches)
        self._length_use.on_pass()
        if run is None and loader.is_shuffled:
            batches = data.initial_order(loader, group.rank, self._plan.shares)
        is_training = (
            run is not None
            and torch.is_grad_enabled()
            and any(each.training for each in run.objects.models)
        )
        return data.iterate(Pass(loader, is_shared=is_training), batches)

    def _iterate_whole(self, current: Pass, batches: Iterator[Any]) -> Iterator[Any]:
        """Yields the program's own `batches`, unless the loader turns out to be the training loader."""
        for batch in batches:
            current.drawn += 1
            self._tracker.last_drawn = current, current.drawn
            yield batch
            if current.is_shared and self._data is not None:
                yield from self._data.iterate(current, batches)
                return

    def _shared_data(self, loader: LoaderInfo) -> SharedEpochs | None:
        """Returns the shared data if `loader` is the training loader, or before the first step the likeliest one."""
        if not self._is_active:
            return None
        if self._run is None:
            likeliest = guess_training_loader(list(self._loaders.values()), loader)
            if likeliest is None or likeliest.key != loader.key or not self._wait_connected(loader):
                return None
            self._select_loader(loader)
        return self._data if self._data is not None and self._data.key == loader.key else None

    def _select_loader(self, loader: LoaderInfo) -> None:
        assert self._group is not None
        if self._data is None or self._data.key != loader.key:
            share = self._plan.shares[self._group.rank]
            self._data = SharedEpochs(loader, self._plan.seed, share, self._tracker)

    def after_iterator_created(self, iterator: Any) -> None:
        """Gives the workers of the training loader a seed of this rank's own.

        They may start before the first step.
        """
        loader = self._loaders.get(id(iterator._index_sampler))
        if (
            loader is not None
            and self._group is not None
            and self._data is not None
            and self._data.key == loader.key
        ):
            iterator._base_seed = (iterator._base_seed + self._group.rank * RANK_STRIDE) % 2**62

    def after_iterator_reset(self, iterator: Any) -> None:
        """Called when the iterator of a loader with workers has started a pass."""
        self._tracker.on_reset(iterator)

    def after_index_drawn(self, iterator: Any) -> None:
        """Called when the iterator of a loader has taken the indices of a batch from its sampler."""
        self._tracker.on_drawn(iterator)

    def next_batch(self, original: Original, iterator: Any) -> Any:
        """Returns `next(iterator)` for the iterator of a loader."""
        if not self._is_active:
            return original(iterator)
        try:
            batch = (
                self._next_of_stream(original, iterator)
                if iterator in self._training_streams
                else original(iterator)
            )
        except StopIteration:
            self._close_pass(iterator)
            raise
        received = self._tracker.on_received(iterator)
        if received is None:
            self._last_stream = weakref.ref(iterator) if torch.is_grad_enabled() else None
            self._received = [each for each in self._received if not each.is_evaluation]
            return batch
        received.is_evaluation = not torch.is_grad_enabled()
        if received not in self._received:
            self._received = [*self._received[-3:], received]
        if self._data is not None and received.loader.key == self._data.key:
            self._data.on_received(received)
            self._new_batches += received.is_shared
        return batch

    def _next_of_stream(self, original: Original, iterator: Any) -> Any:
        """Reads one batch for each rank, and returns this rank's."""
        assert self._run is not None
        rank = self._run.averaging.rank
        members = self._run.averaging.runtime.run_state.members
        return self._training_streams[iterator].next_batch(
            lambda: original(iterator), rank, members
        )

    def _close_pass(self, iterator: Any) -> None:
        self._last_stream = None
        closed = self._tracker.pass_of(iterator)
        if (
            closed is None
            or closed.is_closed
            or self._data is None
            or closed.loader.key != self._data.key
        ):
            return
        trained = self._tracker.trained
        closed.is_closed = True
        if closed.is_direct:
            closed.loader.reported_length = closed.received
        if closed is self._tracker.current and not self._data.is_cut_short():
            self._pacing.make_up(max(1, trained), self._data.length - closed.received)

    # Optimizer steps

    def before_step(self, optimizer: Optimizer, *_: Any) -> None:
        """Called before every `optimizer.step()`."""
        if os.getpid() != self._pid and not self._is_passive and not uses_lasgd():
            self._train_alone()
        # its step calls that of its base class
        if not self._is_active or optimizer is self._stepping:
            return
        if self._run is None and not self._is_first_step(optimizer):
            return
        with self._internal():
            if self._run is None:
                self._start_run(optimizer)
            assert self._run is not None
            is_attached = optimizer in self._run.averaging.runtime.workers.optimizers
            if not is_attached and unwrap_optimizers(optimizer)[0] is not optimizer:
                return
            self._assign_step()
            self._pacing.observe_step(self._run.before_step(optimizer))
            self._stepping = optimizer

    def after_step(self, optimizer: Optimizer, *_: Any) -> None:
        """Called after every `optimizer.step()`."""
        run = self._run
        if run is None or optimizer is not self._stepping or os.getpid() != self._pid:
            return
        with self._internal():
            self._stepping, was_over = None, run.over_since_s is not None
            run.after_step(self._new_batches)
            self._new_batches = 0
            if run.over_since_s is not None and not was_over:
                self._report_end()
                messages.say(
                    f"the program of rank {run.exchange.ended_by} has ended. This one now runs to "
                    "its own end with the final weights, which further steps do not change"
                )
            elif self._settings.is_check and run.steps >= CHECK_STEPS:
                self._end_check()
            elif not was_over and time.monotonic() > self._progress_due_s:
                self._progress_due_s = time.monotonic() + PROGRESS_INTERVAL_S
                messages.say(messages.describe_progress(run.averaging.stats(), self._unit))
                if not self._has_warned_of_coverage:
                    self._warn_of_coverage()

    def step_scheduler(self, original: Original, scheduler: Any, *args: Any, **kwargs: Any) -> Any:
        """Runs `scheduler.step()`."""
        # in its constructor
        if self._run is None and scheduler not in self._schedulers and not find_search():
            self._length_use.on_setup()
            self._schedulers[scheduler] = self._data
        if args or kwargs or self._data is None or self._run is None:
            return original(scheduler, *args, **kwargs)
        return self._pacing.step(original, scheduler, self._data.exceeds_length)

    def _is_first_step(self, optimizer: Optimizer) -> bool:
        if search := find_search():
            if not self._trial_optimizers:
                messages.say(
                    f"the steps in {search}() are taken for a search of hyperparameters, and are "
                    "not averaged"
                )
            self._trial_optimizers.add(optimizer)
            self._received = []
            return False
        loader = self._training_pass()
        if not self._wait_connected(loader and loader.loader, must_train=True):
            return False
        with self._internal():
            # otherwise the optimizer inside it steps next
            return unwrap_optimizers(optimizer)[0] is optimizer

    def _training_pass(self) -> Pass | None:
        """Returns the pass of the largest loader from which the program has batches that it has not trained on yet."""
        # A pass that has just ended may be a validation. Otherwise it has so few batches that its
        # end was fetched.
        candidates = [each for each in self._received if not each.is_closed or each.received <= 2]
        candidates = [each for each in candidates if not each.is_evaluation] or candidates
        candidates.reverse()
        return max(
            candidates,
            key=lambda each: (each.loader.is_shuffled, each.loader.samples),
            default=None,
        )

    def _assign_step(self) -> None:
        """Concludes from an optimizer step that the program trains on the batches which it has received last."""
        received = self._received
        self._received = []
        if self._data is None:
            if self._last_stream is not None and (stream := self._last_stream()) is not None:
                self._training_streams.setdefault(
                    stream, SharedStream(stream._num_yielded)
                ).on_step()
            return
        self._check_single_loader([each for each in received if each.loader.key == self._data.key])
        for stepped in reversed(received):
            if stepped.loader.key == self._data.key:
                if stepped.number is None:
                    self._pacing.begin_pass()
                if not stepped.is_shared:
                    stepped.is_shared, self._new_batches = True, stepped.received
                self._tracker.on_step(stepped)
                self._unshared_steps = 0
                return
        if received:
            self._unshared_steps += 1
            if self._unshared_steps == UNSHARED_WARNING_STEPS:
                loader = received[-1].loader
                messages.say(messages.describe_unshared_loader(loader.samples, loader.batches))

    def _check_single_loader(self, passes: list[Pass]) -> None:
        """Raises ConfigurationError if steps keep using several `passes`, which would take turns in one schedule."""
        open_passes = [each for each in passes if not each.is_closed]
        self._paired_steps = self._paired_steps + 1 if len(open_passes) > 1 else 0
        if self._paired_steps == UNSHARED_WARNING_STEPS:
            raise ConfigurationError(
                f"each step of the program uses two loaders of {passes[0].loader.samples:,} "
                "samples, and they cannot be divided among the ranks together. Use one loader, for "
                "example over a torch.utils.data.StackDataset"
            )

    # Reading the model

    def before_eval(self, module: nn.Module) -> None:
        """Called when `module` is switched to evaluation mode."""
        run = self._run
        if run is not None and any(
            module is each for each in [*run.objects.models, *run.objects.copies]
        ):
            self._show_unless_habitual()

    @contextlib.contextmanager
    def reading_state(self, module: nn.Module) -> Iterator[None]:
        """Wraps `module.state_dict()`, and the copying or pickling of `module`."""
        # It may be a part of the model, or a wrapper around it.
        if self._may_show() and not self._module_ids.isdisjoint(map(id, module.modules())):
            self._show_unless_habitual()
        with self._internal():  # it calls itself for every submodule
            yield

    def before_save(self) -> None:
        """Called by `torch.save`. A state dict shares the model's memory, so it is not too late."""
        if self._may_show():
            assert self._run is not None
            with self._internal():
                self._run.show_shared_model()

    def after_load(self, module: nn.Module) -> None:
        """Called after `module.load_state_dict()`."""
        if self._run is not None and self._is_active:
            self._run.keep_local(module)

    def _may_show(self) -> bool:
        is_between_steps = self._run is not None and self._stepping is None
        return (
            is_between_steps and self._is_active and threading.get_ident() == self._training_thread
        )

    def _show_unless_habitual(self) -> None:
        """Shows the shared model, except to code that reads the model in every step, as for a moving average."""
        if not self._may_show():
            return
        assert self._run is not None
        outside_torch = (
            each
            for each in calling_frames()
            if not _is_library_frame(each.f_globals.get("__name__"))
        )
        caller = next(outside_torch, None)
        site = (None, 0) if caller is None else (caller.f_code, caller.f_lineno)
        step = self._run.averaging.runtime.counters.local_steps
        previous_step, is_habitual = self._reads.get(site, (-2, False))
        if step != previous_step:
            is_habitual = step == previous_step + 1
            self._reads[site] = step, is_habitual
        if not is_habitual or self._run.over_since_s is not None:
            self.before_save()

    # The start and the end

    def _wait_connected(self, loader: LoaderInfo | None, must_train: bool = False) -> bool:
        """Makes this process the rank and agrees with the others on the plan.

        Returns False if it is not the rank.
        """
        if self._group is not None:
            return True
        with self._internal():
            if uses_lasgd():
                self._is_passive = True
                return False
            if not claim_rank():
                if must_train:
                    self._train_alone()
                return False
            description = DataDescription() if loader is None else loader.describe()
            self._memory = SpeedMemory(self._settings.speeds_folder, description.samples)
            speed = self._memory.speed._replace(given=self._settings.speed)
            self._config = AveragingConfig(start_timeout_s=START_TIMEOUT_S)
            self._exit = ExitMonitor()
            self._group = connect(self._config)
            proposal = Proposal(torch.initial_seed() % 2**63, speed, description)
            self._plan: Plan = wait_plan(self._group, proposal, START_TIMEOUT_S)
            self._exit.call_at_exit(self._on_exit)
        return True

    def _train_alone(self) -> None:
        self._is_passive = True
        messages.say(
            f"warning: process {os.getpid()} of the command trains a model alone, because it is a "
            "worker, or another process is or was this machine's rank"
        )

    def _start_run(self, optimizer: Optimizer) -> None:
        assert self._group is not None
        objects = self._registry.find_trained(optimizer, self._trial_optimizers)
        first_pass = self._training_pass()
        messages.say(messages.describe_objects(objects))
        must_match: dict[str, Any] = {"the seed of the data": self._plan.seed}
        must_match["the layers without parameters"] = objects.describe_plain_layers()
        if first_pass is None:
            self._data = None
            messages.say(
                "data: no DataLoader of known length. Each rank takes the program's number of "
                "steps. It draws other random numbers than the other ranks, and trains on its own "
                "part of a stream"
            )
            stream = self._last_stream and self._last_stream()
            if (
                stream is not None
                and stream._IterableDataset_len_called is not None
                and len(self._group.members) > 1
            ):
                messages.say(messages.describe_sized_stream(len(self._group.members)))
        else:
            loader = first_pass.loader
            self._select_loader(loader)
            must_match["the number of samples"] = loader.samples
            must_match["the number of batches"] = (
                None if loader.has_plain_batches else loader.batches
            )
            must_match["the order of the samples"] = loader.order_hash(self._plan.seed)
            assert self._data is not None
            messages.say(
                messages.describe_data(
                    loader.samples, loader.batches, self._data.length, self._plan
                )
            )
            self._warn_of_undivided_schedule(loader, self._data)
        config = AveragingConfig(start_timeout_s=START_TIMEOUT_S, must_match=must_match)
        earlier_steps = count_earlier_steps(objects.optimizers, self._schedulers)
        wait_newest_weights(
            self._group, objects.as_module(), earlier_steps, self._plan.shares, START_TIMEOUT_S
        )
        self._exit.handle_stop_signals()
        run = ProgramRun(
            objects,
            self._data,
            first_pass,
            self._plan.shares,
            self._group,
            config,
            self._settings.run_folder,
        )
        self._run, self._training_thread = run, threading.get_ident()
        self._module_ids = {id(module) for module in objects.as_module().modules()}
        self._progress_due_s = time.monotonic() + PROGRESS_INTERVAL_S
        self._exit.call_at_exit(self._on_exit)  # again, to run before the handler of `attach`
        decorrelate_generators(run.averaging.rank)
        if self._data is not None:
            self._data.is_flexible = lambda: run.exchange.is_flexible and run.over_since_s is None
            self._data.may_exceed_length = self._may_exceed_length
            self._data.is_cut_short = lambda: (
                run.over_since_s is not None and _is_past(run.over_since_s + GRACE_S)
            )
        if run.averaging.has_joined:
            messages.say(
                f"rank {run.averaging.rank} has joined the run, and follows its learning rate"
            )

    def _may_exceed_length(self) -> bool:
        assert self._run is not None
        relies_on_length = self._pacing.has_manual_schedule or self._length_use.needs_exact_length
        return not relies_on_length and self._run.over_since_s is None

    def _warn_of_undivided_schedule(self, loader: LoaderInfo, data: SharedEpochs) -> None:
        """Warns of a scheduler that seems to count the batches of all ranks, and cannot have known this one's share."""
        for scheduler, known_data in self._schedulers.items():
            if known_data is data or data.length == loader.batches:
                continue
            if length := find_undivided_length(scheduler, loader.samples, loader.batch_size):
                messages.say(messages.describe_undivided_schedule(scheduler, length, data.share))

    @property
    def _unit(self) -> str:
        return "steps" if self._data is None else "samples"

    def _report_end(self) -> None:
        assert self._run is not None
        averaging = self._run.averaging
        self._store_speed()
        messages.say(
            messages.describe_contributions(averaging.runtime.run_state.samples_by_rank, self._unit)
        )
        self._warn_of_coverage()

    def _warn_of_coverage(self) -> None:
        assert self._run is not None
        if self._run.coverage < MIN_COVERAGE:
            self._has_warned_of_coverage = True
            messages.say(
                messages.describe_coverage(
                    self._run.coverage, self._run.averaging.runtime.run_state.samples_by_rank
                )
            )

    def _store_speed(self) -> float:
        assert self._run is not None
        counters = self._run.averaging.runtime.counters
        speed = counters.batch_size / counters.step_s if counters.step_s else 0.0
        if speed:
            self._memory.store_measured(speed)
        return speed

    def _end_check(self) -> NoReturn:
        speed = self._store_speed()
        messages.say(
            f"the check has passed. This rank trains on {speed:,.1f} {self._unit} per second"
        )
        assert self._run is not None
        self._run.finish()
        sys.stdout.flush()
        os._exit(0)

    def _on_exit(self) -> None:
        assert self._group is not None
        run = self._run
        with self._internal():
            if run is None:
                self._group.leave("its program has ended without an optimizer step")
            elif self._exit.is_stop_requested:
                run.leave()
            elif self._exit.has_failed:
                if self._data is not None and self._data.exceeds_length:
                    messages.say(messages.FAILED_BEYOND_LENGTH)
            elif run.averaging.runtime.is_running:
                if not run.has_shown_model and len(self._group.members) > 1:
                    messages.say(messages.NEVER_SHOWN)
                run.finish()
                self._report_end()


def _lazily(original: Original, sampler: Any) -> Iterator[Any]:
    iterator = original(sampler)
    # A sampler may be its own iterator, and a loop over that would call its patched `__iter__`
    # again.
    with contextlib.suppress(StopIteration):
        while True:
            yield next(iterator)


def _is_past(time_s: float) -> bool:
    return time.monotonic() > time_s


def _is_library_frame(module_name: object) -> bool:
    return str(module_name).partition(".")[0] in ("torch", "contextlib", "copy", "pickle")
