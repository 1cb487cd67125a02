"""Makes the sampler of the training loader yield this rank's share, and report it as its length.

Before the first optimizer step, the training loader can only be guessed, and the guess may change.
The first step settles it.
"""

from __future__ import annotations

import contextlib
import time
import weakref
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch.utils.data import DataLoader, get_worker_info

from lasgd.launcher.instrumentation.batch_growth import BatchGrowth
from lasgd.launcher.instrumentation.data_sharing import Pass, PassTracker, SharedEpochs
from lasgd.launcher.instrumentation.discovery import uses_lasgd
from lasgd.launcher.instrumentation.learning_rate import SchedulerPacing
from lasgd.launcher.instrumentation.length_use import LengthUse, call_stack
from lasgd.launcher.instrumentation.loaders import (
    LoaderInfo,
    batch_sampler_of,
    guess_training_loader,
)
from lasgd.launcher.instrumentation.memory_headroom import memory_headroom
from lasgd.launcher.instrumentation.process_role import ProcessRole
from lasgd.launcher.instrumentation.program_run import ProgramRun
from lasgd.launcher.instrumentation.seeds import RANK_STRIDE
from lasgd.library.runtime.data.sampler_tree import nested_samplers

GRACE_S = 3.0
"""After the run has ended, the program keeps getting whole epochs for this long, in case it is
nearly finished."""

Original = Callable[..., Any]


class LoaderSharing:
    """Knows the loaders of the program, and handles the calls of their batch samplers."""

    def __init__(
        self,
        role: ProcessRole,
        tracker: PassTracker,
        pacing: SchedulerPacing,
        length_use: LengthUse,
    ):
        self.data: SharedEpochs | None = None
        """This rank's share of the training loader, or None if there is no such loader."""
        self._role = role
        self._tracker = tracker
        self._pacing = pacing
        self._length_use = length_use
        self._run: ProgramRun | None = None
        # By the ID of a live sampler. The garbage collector removes the entries.
        self._loaders: dict[int, LoaderInfo] = {}
        self._guesses: dict[object, SharedEpochs] = {}  # all values that `data` has had
        self._endless: list[LoaderInfo] = []  # these are divided as streams, and must stay alive
        self._undivided: set[object] = set()  # the keys of loaders that reported their full length

    def select_loader(self, loader: LoaderInfo | None) -> None:
        """Makes `loader` the training loader. The process must be connected."""
        if loader is None:
            self.data = None
        elif not self.is_training_loader(loader):
            # The guess may return to an earlier loader. An open pass over it still draws from
            # the `SharedEpochs` of that time, so the run must start that same object.
            key = (loader.key, loader.batch_size)
            if key not in self._guesses:
                self._guesses[key] = self._create_epochs(loader)
            self.data = self._guesses[key]

    def is_training_loader(self, loader: LoaderInfo) -> bool:
        """Returns whether `loader` is the selected one, or another loader of the same data."""
        return self.data is not None and self.data.key == loader.key

    def has_reported_full_length(self, loader: LoaderInfo) -> bool:
        """Returns whether the program has asked for its length while another one was guessed."""
        return loader.key in self._undivided

    def start(self, run: ProgramRun) -> None:
        """Stops guessing the training loader, because the `run` has started."""
        self._run = run

    def forget_reported_lengths(self) -> None:
        """Makes all loaders report their planned length again, instead of their last pass's."""
        for loader in list(self._loaders.values()):
            loader.report_length(None)

    # Called by the patches

    def add_loader(self, loader: DataLoader[Any]) -> Any:
        """Called when a loader has been created.

        Returns its batch sampler if that must be patched, or else None.
        """
        if not self._role.is_active or get_worker_info() is not None:
            return None
        with self._role.internal():
            sampler = batch_sampler_of(loader)
            if sampler is None:
                return None
            # A sampler that is, or wraps, a known one must not be divided a second time.
            if any(id(nested) in self._loaders for nested in nested_samplers(sampler)):
                return None
            try:
                info = LoaderInfo(loader, sampler)
            except (TypeError, NotImplementedError):  # it has no length after all
                return None
        self._loaders[id(sampler)] = info
        # A pass may keep `info` for longer, and Python gives the ID to the next object.
        finalizer = weakref.finalize(sampler, self._loaders.pop, id(sampler), None)
        finalizer.atexit = False
        return sampler

    def sampler_length(self, original: Original, sampler: Any) -> int:
        """Returns `len(sampler)`, which for the training loader is this rank's share."""
        loader = self._loaders.get(id(sampler))
        if loader is None:
            return original(sampler)
        if self._is_evaluated(loader):
            return loader.reported_length or original(sampler)
        data = self._shared_data(loader)
        if data is None:
            if self._role.is_active:
                self._undivided.add(loader.key)
            return original(sampler)
        self._length_use.on_length()
        if data.is_cut_short():
            return 1
        return loader.reported_length or data.length

    def iterate_sampler(self, original: Original, sampler: Any) -> Iterator[Any]:
        """Returns `iter(sampler)`."""
        loader = self._loaders.get(id(sampler))
        if loader is None or not self._role.is_active:
            return original(sampler)
        loader.report_length(None)
        data = self._shared_data(loader)
        if loader in self._endless:
            return original(sampler)
        run = self._run
        group = self._role.group
        batches = _lazily(original, sampler)
        if data is None or group is None:
            return self._iterate_whole(Pass(loader, is_shared=False), batches)
        self._length_use.on_pass()
        if run is None and loader.is_shuffled:
            batches = data.initial_order(loader, group.rank, self._role.plan.shares)
        # A pass for validation or statistics must see all data, even of the training loader.
        is_training = False
        stack = call_stack()
        if run is not None and torch.is_grad_enabled():
            is_in_training_mode = any(model.training for model in run.objects.models)
            # A trainer may leave evaluation mode only after it has loaded the first batches.
            is_training = is_in_training_mode or data.is_trainer(stack)
        return data.iterate(Pass(loader, is_shared=is_training, started_by=stack), batches)

    def after_iterator_created(self, iterator: Any) -> None:
        """Gives the workers of the training loader a seed that differs between the ranks."""
        # The workers may start before the first step, when all ranks still have the same seed.
        loader = self._loaders.get(id(iterator._index_sampler))
        group = self._role.group
        if loader is not None and group is not None and self.is_training_loader(loader):
            iterator._base_seed = (iterator._base_seed + group.rank * RANK_STRIDE) % 2**62

    def _create_epochs(self, loader: LoaderInfo) -> SharedEpochs:
        assert self._role.group is not None
        plan = self._role.plan
        rank = self._role.group.rank
        share = plan.shares[rank]
        return SharedEpochs(
            loader,
            plan.seed,
            share,
            self._tracker,
            BatchGrowth(rank, loader.batch_size, share, self._memory_headroom),
            is_flexible=self._is_flexible,
            may_exceed_length=self._may_exceed_length,
            is_over=self._is_over,
        )

    def _is_evaluated(self, loader: LoaderInfo) -> bool:
        """Returns whether gradients are disabled, outside of a training pass over `loader`."""
        if torch.is_grad_enabled():
            return False
        current = self._tracker.current
        if current is None or current.loader is not loader or self.data is None:
            return True
        return self.data.epochs.is_integer()

    def _iterate_whole(self, current: Pass, batches: Iterator[Any]) -> Iterator[Any]:
        """Yields the program's own `batches`, until their loader turns out to be for training."""
        for batch in batches:
            self._tracker.on_yielded(current)
            yield batch
            if current.is_shared and self.data is not None:
                yield from self.data.iterate(current, batches)
                return

    def _shared_data(self, loader: LoaderInfo) -> SharedEpochs | None:
        """Returns `data` if `loader` is the training loader, or so far the likeliest one."""
        if not self._role.is_active:
            return None
        if self._run is None:
            likeliest = guess_training_loader(list(self._loaders.values()), loader)
            if likeliest is None or likeliest.key != loader.key:
                return None
            if self._is_endless(loader):
                del self._loaders[id(loader.sampler())]
                self._endless.append(loader)
                return None
            if not self._role.wait_connected(loader):
                return None
            self.select_loader(loader)
        if not self.is_training_loader(loader):
            return None
        return self.data

    def _is_endless(self, loader: LoaderInfo) -> bool:
        # The sampler of a program that uses lasgd itself must not be touched.
        if self._role.group is None and uses_lasgd():
            return False
        with self._role.internal():
            return loader.is_endless

    # Called by `SharedEpochs`, to decide where a pass ends

    def _memory_headroom(self) -> float:
        assert self._run is not None, "batches grow only after several steps"
        return memory_headroom(self._run.averaging.runtime.replica.layout.device)

    def _is_flexible(self) -> bool:
        run = self._run
        return run is not None and run.exchange.is_flexible and run.over_since_s is None

    def _may_exceed_length(self) -> bool:
        if self._run is None or self._run.over_since_s is not None:
            return False
        return not (self._pacing.has_manual_schedule or self._length_use.needs_exact_length)

    def _is_over(self) -> bool:
        if self._run is None or self._run.over_since_s is None:
            return False
        return time.perf_counter() > self._run.over_since_s + GRACE_S


def _lazily(original: Original, sampler: Any) -> Iterator[Any]:
    """Yields the sampler's own batches, without starting it before the first one is needed."""
    iterator = original(sampler)
    # A sampler may be its own iterator, and a loop over that would call its patched `__iter__`
    # again.
    with contextlib.suppress(StopIteration):
        while True:
            yield next(iterator)
