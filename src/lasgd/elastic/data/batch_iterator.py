"""Implements `Averaging.batches` and `Averaging.epochs`, which iterate until the budget is used."""

from __future__ import annotations

import contextlib
import logging
import math
import time
import warnings
from collections.abc import Callable, Generator, Iterable, Iterator
from typing import Any, TypedDict

from lasgd.averaging.agreement.run_state import EndReason
from lasgd.averaging.interface.status import RankCounters
from lasgd.elastic.data.sampler import ElasticSampler, RepeatedLoader, find_sampler
from lasgd.elastic.data.shared_samples import DataPosition, SharedData
from lasgd.elastic.progress.ranges import count
from lasgd.elastic.progress.shared_state import SharedRunState
from lasgd.errors import ConfigurationError
from lasgd.network.messaging.protocol import Count

WARN_AFTER_BATCHES = 256
"""The number of batches without a step after which to warn that the loop may be stepping an
optimizer that is not attached."""

POLL_INTERVAL_S = 0.002
"""How often a rank that has trained on all its samples checks whether the run has ended or has
assigned it more samples."""


class LoopPosition(TypedDict):
    """The position of the training loop, as a checkpoint stores it."""

    epochs_done: Count
    data: DataPosition | None  # None unless the ranks share a dataset


class BatchIterator:
    """Yields a rank's batches on the training thread, and ends epochs by the progress of all ranks.

    The samples of an ElasticSampler come from the sample schedule. Any other loader is repeated.
    """

    def __init__(
        self,
        run_state: SharedRunState,
        counters: RankCounters,
        on_batch: Callable[[Any], None],
        wait_end: Callable[[], None],
        shared: SharedData | None = None,
        *,
        shard: Callable[[], tuple[int, int]] = lambda: (0, 1),
        on_idle: Callable[[], None] = lambda: None,
    ):
        """Creates an iterator at the start of the first epoch.

        Args:
            run_state: The progress of the run, as the training loop sees it.
            counters: This rank's counters.
            on_batch: Called with each batch before it is yielded.
            wait_end: Called when the run has finished.
            shared: Divides the samples among the ranks. If None, as for algorithms whose ranks take
                equally many steps, an ElasticSampler gives fixed shards.
            shard: Returns the index of this rank among all ranks, and the number of ranks.
            on_idle: Called repeatedly while this rank has no samples.
        """
        self._run_state = run_state
        self._counters = counters
        self._on_batch = on_batch
        self._wait_end = wait_end
        self.shared = shared
        self._repeated = RepeatedLoader(shard)
        self._on_idle = on_idle
        self._iteration_callbacks: list[Callable[[], None]] = []
        self._end_callbacks: list[Callable[[], None]] = []

        self._epochs_done = 0
        self._resumed_epochs: int | None = None
        self._is_within_epoch = False
        self._epoch_size: tuple[int, int] | None = None  # in samples, as a fraction
        # The current epoch ends at a fraction of the budget, or for shared data at a position.
        self._epoch_end_progress = math.inf
        self._epoch_end_position = math.inf
        self._is_exhausted = False  # whether a loop has ended the current epoch or the run

        self._loops = 0  # the iterators of `batches` that have started
        self._batches_without_step = 0

    def on_iteration(self, callback: Callable[[], None]) -> None:
        """Registers a callback that runs after each iteration in which an optimizer has stepped."""
        self._iteration_callbacks.append(callback)

    def on_last_batch(self, callback: Callable[[], None]) -> None:
        """Registers a callback that runs when `batches` stops at the end of the run.

        The epoch has not been counted as complete at that point.
        """
        self._end_callbacks.append(callback)

    def step_done(self) -> None:
        """Treats an optimizer step as the end of an iteration, unless the loop uses `batches`."""
        self._batches_without_step = 0
        if not self._loops:
            self._end_iteration()

    def _end_iteration(self) -> None:
        for callback in self._iteration_callbacks:
            callback()

    def close(self) -> None:
        """Stops the worker processes of a repeated loader."""
        self._repeated.close()

    # Checkpoints

    def position(self) -> tuple[int, LoopPosition]:
        """Returns the number of samples that the run has trained on, and the loop's position."""
        data = self.shared.state() if self.shared else None
        # The position also has this rank's samples since the latest round.
        samples = self._run_state.samples if data is None else count(data["trained"])
        return samples, {"epochs_done": self._epochs_done, "data": data}

    def resume(self, position: LoopPosition) -> None:
        """Continues from a `position`, which must be equal on all ranks, before the first batch."""
        self.resume_epochs(position)
        if self.shared is not None:
            self.shared.load_state(position["data"])

    def resume_epochs(self, position: LoopPosition) -> None:
        """Skips the completed epochs of a `position`."""
        self._epochs_done = self._resumed_epochs = position["epochs_done"]

    # Epochs

    def epochs(self, n: int, budget: int | None = None) -> Iterator[int]:
        """Yields the remaining epoch numbers below `n`.

        Each epoch covers 1/n of the `budget` of samples.
        """
        if not isinstance(n, int) or isinstance(n, bool) or n < 1:
            raise ConfigurationError(f"epochs takes an integer of at least 1, got {n!r}")
        # A run that was stopped in its last epoch has counted that as done, but has budget left.
        resumes_after_last = self._epochs_done == self._resumed_epochs == n
        if resumes_after_last and self._run_state.progress < 1 and not self._is_over:
            self._epochs_done -= 1
        while self._has_next_epoch(n):
            self._is_within_epoch = True
            with self._within_epoch(self._epochs_done, n, budget):
                yield self._epochs_done
            self._leave_epoch()

    def _has_next_epoch(self, epochs: int) -> bool:
        if self._epochs_done >= epochs or self._counters.is_leaving:
            return False
        if self._run_state.end is None:
            return True
        # A slow rank still goes through the epochs that the run has reached, so that all ranks end
        # in the same epoch, even after an early stop.
        return self._epochs_done / epochs <= self._run_state.progress

    @contextlib.contextmanager
    def _within_epoch(self, number: int, epochs: int, budget: int | None) -> Iterator[None]:
        """Makes `batches` stop at the end of epoch `number`. The `budget` has `epochs` epochs."""
        self._epoch_size = (budget, epochs) if budget else None
        self._is_exhausted = False
        # The last epoch ends with the run, so that its evaluation sees the final average.
        if number + 1 < epochs:
            self._epoch_end_progress = (number + 1) / epochs
            self._epoch_end_position = (number + 1) * budget // epochs if budget else math.inf
        try:
            yield
        finally:
            self._epoch_size = None
            self._epoch_end_progress = math.inf
            self._epoch_end_position = math.inf
            self._is_exhausted = False

    def _leave_epoch(self) -> None:
        """Counts the epoch as done, so that a checkpoint saved from now on resumes at the next."""
        if self._is_within_epoch:
            self._epochs_done += 1
        self._is_within_epoch = False

    @property
    def _is_over(self) -> bool:
        """Whether the run has finished or this rank is leaving it."""
        return self._run_state.end is not None or self._counters.is_leaving

    @property
    def is_in_past_epoch(self) -> bool:
        """Whether the run has completed the loop's current epoch. False in the last epoch."""
        return self._run_state.progress >= self._epoch_end_progress

    @property
    def _is_epoch_over(self) -> bool:
        return self._is_over or self.is_in_past_epoch

    # Batches

    def batches[Batch](self, loader: Iterable[Batch]) -> Generator[Batch]:
        """Yields batches from `loader`, restarting it as needed, until the epoch or run ends."""
        if self._is_exhausted:
            self._warn_of_empty_loop()
        self._loops += 1
        loop = self._loops
        steps = self._counters.local_steps
        try:
            with contextlib.closing(self._source(loader)) as source:
                for batch in source:
                    self._on_batch(batch)
                    self._batches_without_step += 1
                    yield batch
                    if loop != self._loops:
                        raise ConfigurationError(
                            "two loops over averaging.batches run at the same time. Pass only the "
                            "main loader to it, and take the batches of other loaders with next()"
                        )
                    if self._counters.local_steps != steps:  # unless it accumulates gradients
                        steps = self._counters.local_steps
                        self._end_iteration()
                    elif self._batches_without_step == WARN_AFTER_BATCHES:
                        _warn_of_missing_steps()
            self._is_exhausted = True
            if self._is_over:
                for callback in self._end_callbacks:
                    callback()
        finally:
            self._leave_epoch()
        if self._is_over:
            self._wait_end()

    @property
    def is_last_batch(self) -> bool:
        """Whether the latest batch is known to be this rank's last batch of the epoch."""
        if self.shared is None or self.shared.cursor is None:
            return self._is_epoch_over
        return self._is_over or not self.shared.has_batch(self._epoch_end_position)

    def _source(self, loader: Any) -> Generator[Any]:
        """Returns the batches of `loader` up to the end of the epoch."""
        shared = self.shared
        sampler = find_sampler(loader)
        if shared is not None and sampler is not None and not shared.is_too_late:
            shared.bind(loader, sampler, self._epoch_size)
            return self._shared_batches(shared, loader, sampler)
        if shared is not None and shared.schedule is not None:
            raise ConfigurationError(
                "this run divides one dataset among its ranks, so every training loader needs that "
                "sampler: DataLoader(dataset, sampler=lasgd.ElasticSampler(dataset), ...)"
            )

        is_first_loop = self._loops == 1
        if is_first_loop and shared is not None and sampler is not None:
            logging.getLogger("lasgd").warning(
                "the optimizer has stepped before the first batch of averaging.batches, so every "
                "rank keeps a fixed shard, of which fast ranks repeat samples and slow ranks omit "
                "some. Take such steps before attach"
            )
        if is_first_loop and self._resumed_epochs is not None:
            self._repeated.resume(loader, self._run_state.resumed_samples, self._epochs_done)
        return self._repeated_batches(loader)

    def _repeated_batches(self, loader: Any) -> Generator[Any]:
        while not self._is_epoch_over:
            yield self._repeated.next_batch(loader)

    def _shared_batches(
        self, shared: SharedData, loader: Any, sampler: ElasticSampler
    ) -> Generator[Any]:
        def is_over() -> bool:
            if self._epoch_end_position == math.inf:  # with a time budget, epochs end by progress
                return self._is_epoch_over
            return self._is_over

        # `shared.batches` ends with each epoch of the schedule, and when this rank has no samples.
        while not is_over():
            position = self._wait_position(shared)
            if position is None or position >= self._epoch_end_position:
                return
            for batch in shared.batches(loader, sampler, position, self._epoch_end_position):
                yield batch
                if is_over():
                    return

    def _wait_position(self, shared: SharedData) -> int | None:
        """Returns this rank's next position, or None if the run ends before one is assigned.

        It waits only when a rank joins, and at the end of the run, while the other ranks finish
        their last steps.
        """
        assert shared.cursor is not None
        begin_s = time.perf_counter()
        has_waited = False
        position = shared.cursor.next_position()
        while position is None and not self._is_over:
            self._on_idle()
            time.sleep(POLL_INTERVAL_S)
            has_waited = True
            position = shared.cursor.next_position()
        if has_waited and position is not None:
            if self._counters.local_steps:
                self._counters.add_wait(time.perf_counter() - begin_s)
            # The wait must not count towards the duration of the next step.
            self._counters.start_clock(time.perf_counter())
        return position

    def _warn_of_empty_loop(self) -> None:
        if self._run_state.end in (EndReason.STOP, EndReason.DEPARTED):
            return
        warnings.warn(
            "this loop over averaging.batches gets no batch, because the previous one has used all "
            "samples of the epoch or the run. Write the outer loop as `for epoch in "
            "averaging.epochs(n)`, with one loop over batches in each epoch. To train on several "
            "datasets, concatenate them",
            stacklevel=4,
        )


def _warn_of_missing_steps() -> None:
    warnings.warn(
        f"{WARN_AFTER_BATCHES} batches without a step of the optimizer that lasgd.attach was "
        "given. The steps of any other optimizer are not averaged. Attach the optimizer whose "
        "step() your loop calls, and change its param_groups instead of creating another one. "
        "After an update without an optimizer, call averaging.step_boundary()",
        stacklevel=3,
    )
