"""Implements `Averaging.batches` and `Averaging.epochs`, which iterate until the global sample budget is used."""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable, Generator, Iterable, Iterator
from inspect import GEN_CLOSED, getgeneratorstate
from typing import Any, TypeVar

from lasgd.core.rank_counters import RankCounters
from lasgd.core.run_state import SharedRunState
from lasgd.errors import ConfigurationError
from lasgd.runtime.membership.intra_node_sync import NodeRunState

Batch = TypeVar("Batch")

WARN_AFTER_BATCHES = 1000


class BatchIterator:
    """Cycles over a data loader on the training thread, and ends epochs according to the progress of all ranks."""

    def __init__(
        self,
        run_state: SharedRunState | NodeRunState,
        counters: RankCounters,
        on_batch: Callable[[Any], None],
        wait_end: Callable[[], None],
    ):
        """`on_batch` is called with each batch before it is yielded, and `wait_end` when the run has finished."""
        self._run_state, self._counters, self._on_batch, self._wait_end = run_state, counters, on_batch, wait_end
        self.end_callbacks: list[Callable[[], None]] = []
        self._passes = 0  # how often this rank has started iterating over its loader
        self._epochs_done = self._resumed_epochs = 0
        self._is_within_epoch = False
        self._epoch_ends_at = math.inf  # as a fraction of the budget
        self._loader: Iterable[Any] = ()
        self._stream: Generator[Any, None, None] | None = None

    def state(self) -> dict[str, Any]:
        """Returns the numbers of completed epochs and of passes over the data loader, for a checkpoint."""
        return {"epochs_done": self._epochs_done, "is_within_epoch": self._is_within_epoch, "passes": self._passes}

    def load_state(self, state: dict[str, Any]) -> None:
        """Restores the numbers of completed epochs and of passes over the data loader from a checkpoint."""
        self._epochs_done = self._resumed_epochs = state["epochs_done"]
        self._passes = state["passes"]

    def epochs(self, n: int) -> Iterator[int]:
        """Yields the remaining epoch numbers below `n`. Each epoch covers 1/n of the sample budget."""
        if not isinstance(n, int) or isinstance(n, bool) or n < 1:
            raise ConfigurationError(f"epochs takes an integer of at least 1, got {n!r}")
        if self._epochs_done == self._resumed_epochs == n and self._run_state.progress < 1 and not self._is_over:
            self._epochs_done -= 1  # resumed from a run that was stopped in its last epoch
        # After an early stop, the shared progress makes all ranks end in the same epoch.
        while (
            self._epochs_done < n
            and not self._counters.is_leaving
            and (self._run_state.end is None or self._epochs_done / n <= self._run_state.progress)
        ):
            epoch = self._epochs_done
            # The last epoch ends with the run, so that its evaluation sees the final average.
            self._epoch_ends_at = (epoch + 1) / n if epoch + 1 < n else math.inf
            self._is_within_epoch = True
            try:
                yield epoch
            finally:
                self._epoch_ends_at = math.inf
            self._leave_epoch()

    def batches(self, loader: Iterable[Batch]) -> Generator[Batch, None, None]:
        """Yields batches from `loader`, restarting it as needed, until the current epoch or the run ends."""
        stream, without_step, steps = self._stream_of(loader), 0, self._counters.local_steps
        try:
            while not self._is_over and self._run_state.progress < self._epoch_ends_at:
                batch = next(stream)
                self._on_batch(batch)
                yield batch
                without_step = without_step + 1 if self._counters.local_steps == steps else 0
                steps = self._counters.local_steps
                if without_step == WARN_AFTER_BATCHES:
                    warnings.warn(
                        f"{without_step:,} batches without a step of the optimizer that lasgd.attach was given, so the "
                        "run never ends. Attach the optimizer whose step() your loop calls. One that takes over later "
                        "needs an attach and a budget of its own",
                        stacklevel=2,
                    )
            for callback in self.end_callbacks if self._is_over else ():
                callback()
        finally:
            self._leave_epoch()
        if self._is_over:
            self._wait_end()

    @property
    def _is_over(self) -> bool:
        """Whether the run has finished or this rank is leaving it."""
        return self._run_state.end is not None or self._counters.is_leaving

    def _leave_epoch(self) -> None:
        """Marks the current epoch as done, so that a checkpoint saved after its last batch resumes with the next."""
        self._epochs_done += self._is_within_epoch
        self._is_within_epoch = False

    def _stream_of(self, loader: Iterable[Batch]) -> Generator[Batch, None, None]:
        """Returns an endless iterator over `loader`, reusing the previous one so that no prefetched batch is lost."""
        if self._stream is None or getgeneratorstate(self._stream) == GEN_CLOSED or self._loader is not loader:
            self._loader, self._stream = loader, self._cycle(loader)
        return self._stream

    def _cycle(self, loader: Iterable[Batch]) -> Generator[Batch, None, None]:
        while True:
            _set_epoch(loader, self._passes)
            self._passes += 1
            is_empty = True
            for batch in loader:
                is_empty = False
                yield batch
            if is_empty:
                raise _empty_loader_error(loader)


def _set_epoch(loader: Any, number: int) -> None:
    """Calls `set_epoch` on the loader, its samplers and its dataset, so that each pass over the data is reshuffled."""
    batch_sampler = getattr(loader, "batch_sampler", None)
    samplers = (getattr(loader, "sampler", None), batch_sampler, getattr(batch_sampler, "sampler", None))
    for target in (loader, *samplers, getattr(loader, "dataset", None)):
        if callable(set_epoch := getattr(target, "set_epoch", None)):
            set_epoch(number)


def _empty_loader_error(loader: Iterable[Any]) -> ConfigurationError:
    kind = type(loader).__name__
    if isinstance(loader, Iterator):
        return ConfigurationError(
            f"the data has ended, and a {kind} cannot be restarted. Give averaging.batches something that can be "
            "iterated repeatedly, such as a DataLoader or a list"
        )
    return ConfigurationError(
        f"the {kind} holds no batch. With drop_last=True it needs at least as many samples as a batch, on every rank"
    )
