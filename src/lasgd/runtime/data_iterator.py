"""What a training loop goes over: batches until the agreed end, and epochs that are equal parts of the budget."""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable, Generator, Iterable, Iterator
from inspect import GEN_CLOSED, getgeneratorstate
from typing import Any, TypeVar

from lasgd.core.counters import RankCounters
from lasgd.core.run_state import RunState
from lasgd.errors import ConfigurationError
from lasgd.runtime.membership.intra_node_sync import NodeRunState

Batch = TypeVar("Batch")

WARN_AFTER_BATCHES = 1000


class Loop:
    """One rank's way through its data. Used by the training thread."""

    def __init__(
        self,
        run_state: RunState | NodeRunState,
        counters: RankCounters,
        begin: Callable[[Any], None],
        wait_end: Callable[[], None],
    ):
        """`begin` is called with every batch before the loop gets it, `wait_end` at the agreed end."""
        self._run_state, self._counters, self._begin, self._wait_end = run_state, counters, begin, wait_end
        self._passes = 0  # how often this rank has begun to go over its data
        self._epochs_done = 0  # their batches have ended
        self._is_within_epoch = False
        self._epoch_ends_at = math.inf  # progress
        self._loader: Iterable[Any] = ()
        self._stream: Generator[Any, None, None] | None = None

    def state(self) -> dict[str, Any]:
        """Returns what a checkpoint needs. An epoch is done when its batches have ended."""
        return {"epochs_done": self._epochs_done, "is_within_epoch": self._is_within_epoch, "passes": self._passes}

    def load_state(self, state: dict[str, Any]) -> None:
        """Goes on after the epochs and passes of a `state`."""
        self._epochs_done, self._passes = state["epochs_done"], state["passes"]

    def epochs(self, n: int) -> Iterator[int]:
        """See `Averaging.epochs`."""
        if not isinstance(n, int) or isinstance(n, bool) or n < 1:
            raise ConfigurationError(f"epochs takes a whole number from 1 on, got {n!r}")
        # After an early end every rank stops in the same epoch: that of the progress which all have agreed on.
        while (
            self._epochs_done < n
            and not self._counters.is_leaving
            and (self._run_state.end is None or self._epochs_done / n <= self._run_state.progress)
        ):
            epoch = self._epochs_done
            # The last epoch ends with the run, so that its evaluation sees the last exact average.
            self._epoch_ends_at = (epoch + 1) / n if epoch + 1 < n else math.inf
            self._is_within_epoch = True
            try:
                yield epoch
            finally:
                self._epoch_ends_at = math.inf
            self._leave_epoch()

    def batches(self, loader: Iterable[Batch]) -> Iterator[Batch]:
        """See `Averaging.batches`."""
        stream, without_step, steps = self._stream_of(loader), 0, self._counters.local_steps
        try:
            while not self._is_over and self._run_state.progress < self._epoch_ends_at:
                batch = next(stream)
                self._begin(batch)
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
        finally:
            self._leave_epoch()
        if self._is_over:
            self._wait_end()

    @property
    def _is_over(self) -> bool:
        """The end is agreed, or this rank leaves before it."""
        return self._run_state.end is not None or self._counters.is_leaving

    def _leave_epoch(self) -> None:
        """Counts the epoch as soon as its batches have ended: what follows them, a checkpoint perhaps, is after it."""
        self._epochs_done += self._is_within_epoch
        self._is_within_epoch = False

    def _stream_of(self, loader: Iterable[Batch]) -> Generator[Batch, None, None]:
        """Continues the pass in which the latest loop over this loader stopped, with all that is fetched already."""
        if self._stream is None or getgeneratorstate(self._stream) == GEN_CLOSED or self._loader is not loader:
            self._loader, self._stream = loader, self._endless(loader)
        return self._stream

    def _endless(self, loader: Iterable[Batch]) -> Generator[Batch, None, None]:
        while True:
            _set_epoch(loader, self._passes)
            self._passes += 1
            is_empty = True
            for batch in loader:
                is_empty = False
                yield batch
            if is_empty:
                raise _nothing_in(loader)


def _set_epoch(loader: Any, number: int) -> None:
    """Tells the loader, and all that it draws from, the number of the pass, so that each has an order of its own."""
    batch_sampler = getattr(loader, "batch_sampler", None)
    samplers = (getattr(loader, "sampler", None), batch_sampler, getattr(batch_sampler, "sampler", None))
    for part in (loader, *samplers, getattr(loader, "dataset", None)):
        if callable(set_epoch := getattr(part, "set_epoch", None)):
            set_epoch(number)


def _nothing_in(loader: Iterable[Any]) -> ConfigurationError:
    kind = type(loader).__name__
    if isinstance(loader, Iterator):
        return ConfigurationError(
            f"the data has ended, and a {kind} cannot be begun again. Give averaging.batches something that can be "
            "gone over many times, such as a DataLoader or a list"
        )
    return ConfigurationError(
        f"the {kind} holds no batch. With drop_last=True it needs at least as many samples as a batch, on every rank"
    )
