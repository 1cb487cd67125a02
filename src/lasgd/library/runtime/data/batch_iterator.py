"""Implements `Averaging.batches` and `Averaging.epochs`, which iterate until the global sample budget is used."""

from __future__ import annotations

import contextlib
import logging
import math
import time
import warnings
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from typing import Any, TypeVar

from lasgd.library.common.errors import ConfigurationError
from lasgd.library.core.rank_counters import RankCounters
from lasgd.library.core.run_state import EndReason, SharedRunState
from lasgd.library.runtime.data.loader_wrapper import REMEDY, find_hidden_sharding, find_wrapped
from lasgd.library.runtime.data.local_loader import LocalLoaderCycle
from lasgd.library.runtime.data.sampler import ElasticSampler
from lasgd.library.runtime.data.sampler_tree import count_shards, is_plain_distributed
from lasgd.library.runtime.data.shared_data import SharedData
from lasgd.library.runtime.data.shared_loader import SharedLoader

Batch = TypeVar("Batch")

WARN_AFTER_BATCHES = 1000
POLL_INTERVAL_S = 0.002
"""How often a rank that has trained on all its samples checks whether the run has ended or has more
for it."""


class BatchIterator:
    """Yields a rank's batches on the training thread, and ends epochs according to the progress of all ranks.

    The samples of a shared loader come from the sample schedule. Any other loader is cycled.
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
        """`on_batch` is called with each batch before it is yielded, and `wait_end` when the run has finished.

        Without `shared`, as for algorithms whose ranks take equally many steps, shared loaders have fixed shards. `shard` returns the index of this rank among all ranks, and their
        number. `on_idle` is called repeatedly while this rank has no samples.
        """
        self._run_state = run_state
        self._counters = counters
        self._on_batch = on_batch
        self._wait_end = wait_end
        self.shared = shared
        self._shard = shard
        self._on_idle = on_idle
        self._iteration_callbacks: list[Callable[[], None]] = []
        self._end_callbacks: list[Callable[[], None]] = []
        self._is_used = False  # whether the training loop gets its batches from this object
        self._epochs_done = self._resumed_epochs = 0
        self._is_within_epoch = False
        self._epoch: tuple[int, int] | None = None  # the samples per epoch, as a fraction
        # as a fraction of the budget, and as a position
        self._epoch_ends_at = self._epoch_end = math.inf
        # one for each loader that is iterated at the same time
        self._cycles: list[LocalLoaderCycle] = []
        self._active: list[Any] = []  # the datasets of these loaders
        # the dataset whose loop has ended the current epoch, or the run
        self._exhausted: list[Any] = []
        self._wrapped: dict[int, tuple[Any, SharedLoader | None]] = {}

    def on_iteration(self, callback: Callable[[], None]) -> None:
        """Registers a callback that runs after each iteration in which the optimizer has stepped."""
        self._iteration_callbacks.append(callback)

    def on_last_batch(self, callback: Callable[[], None]) -> None:
        """Registers a callback that runs when `batches` stops at the end of the run.

        The epoch has not been counted as complete at that point.
        """
        self._end_callbacks.append(callback)

    def step_done(self) -> None:
        """Takes a step for the end of an iteration, if the loop does not use `batches`."""
        if not self._is_used:
            for callback in self._iteration_callbacks:
                callback()

    def close(self) -> None:
        """Stops the worker processes of the loaders. The position remains available."""
        for each in (
            *self._cycles,
            *(wrapped for _, wrapped in self._wrapped.values() if wrapped is not None),
        ):
            each.close()

    def state(self) -> dict[str, Any]:
        """Returns the number of completed epochs and the position in the data, for a checkpoint."""
        position = self.shared.state() if self.shared else {}
        return self.epoch_state() | {"loaders": self.loader_states(), "position": position}

    def epoch_state(self) -> dict[str, Any]:
        """Returns the number of completed epochs, and whether the next one has begun."""
        return {"epochs_done": self._epochs_done, "is_within_epoch": self._is_within_epoch}

    def load_state(self, state: Mapping[str, Any]) -> None:
        """Restores the number of completed epochs and the position in this rank's own loaders from a checkpoint."""
        self._epochs_done = self._resumed_epochs = state["epochs_done"]
        self._cycles = list(map(LocalLoaderCycle, state["loaders"]))

    def loader_states(self) -> list[dict[str, Any]]:
        """Returns the position in each loader that is not shared."""
        return [cycle.state() for cycle in self._cycles]

    def epochs(self, n: int, budget: int | None = None) -> Iterator[int]:
        """Yields the remaining epoch numbers below `n`.

        Each epoch covers 1/n of the `budget` of samples.
        """
        if not isinstance(n, int) or isinstance(n, bool) or n < 1:
            raise ConfigurationError(f"epochs takes an integer of at least 1, got {n!r}")
        if (
            self._epochs_done == self._resumed_epochs == n
            and self._run_state.progress < 1
            and not self._is_over
        ):
            self._epochs_done -= 1  # resumed from a run that was stopped in its last epoch
        # After an early stop, the shared progress makes all ranks end in the same epoch.
        while (
            self._epochs_done < n
            and not self._counters.is_leaving
            and (self._run_state.end is None or self._epochs_done / n <= self._run_state.progress)
        ):
            self._is_within_epoch = True
            with self._within_epoch(self._epochs_done, n, budget):
                yield self._epochs_done
            self._leave_epoch()

    @contextlib.contextmanager
    def _within_epoch(self, number: int, epochs: int, budget: int | None) -> Iterator[None]:
        """Context manager in which `batches` ends with epoch `number`, where `epochs` epochs share the `budget`."""
        fraction = (number + 1) / epochs
        self._epoch = (budget, epochs) if budget else None
        self._exhausted = []
        # The last epoch ends with the run, so that its evaluation sees the final average.
        if fraction < 1:
            self._epoch_ends_at, self._epoch_end = (
                fraction,
                (number + 1) * budget // epochs if budget else math.inf,
            )
        try:
            yield
        finally:
            self._epoch, self._epoch_ends_at, self._epoch_end, self._exhausted = (
                None,
                math.inf,
                math.inf,
                [],
            )

    def batches(self, loader: Iterable[Batch]) -> Generator[Batch, None, None]:
        """Yields batches from `loader`, restarting it as needed, until the current epoch or the run ends."""
        # tqdm(loader)
        bar: Any = loader if hasattr(loader, "iterable") and hasattr(loader, "update") else None
        loader = loader if bar is None else bar.iterable
        inner = find_wrapped(loader)
        dataset = getattr(inner, "dataset", inner)
        self._is_used = True
        # An iterator over the same dataset has been abandoned rather than being used at the same
        # time.
        slot = next(
            (i for i, other in enumerate(self._active) if other is dataset), len(self._active)
        )
        if not slot and self._exhausted:
            self._report_exhausted(is_other_data=self._exhausted[0] is not dataset)
        self._active[slot : slot + 1] = [dataset]
        without_step = 0
        steps = self._counters.local_steps
        try:
            with contextlib.closing(self._source(loader, inner, slot)) as source:
                for batch in source:
                    yield batch
                    if bar is not None:
                        bar.update()
                    without_step = without_step + 1 if self._counters.local_steps == steps else 0
                    steps = self._counters.local_steps
                    for callback in () if without_step or slot else self._iteration_callbacks:
                        callback()
                    if without_step == WARN_AFTER_BATCHES:
                        warnings.warn(
                            f"{without_step:,} batches without a step of the optimizer that "
                            "lasgd.attach was given, so the run never ends. Attach the optimizer "
                            "whose step() your loop calls. One that takes over later needs an "
                            "attach and a budget of its own",
                            stacklevel=2,
                        )
            self._exhausted = [dataset]
            for callback in self._end_callbacks if self._is_over else ():
                callback()
        finally:
            self._active = [other for other in self._active if other is not dataset]
            self._leave_epoch()
        if self._is_over:
            self._wait_end()

    @property
    def is_last_batch(self) -> bool:
        """Whether the latest batch is known to be this rank's last one of the epoch."""
        if self.shared is None or self.shared.cursor is None:
            return self._is_epoch_over
        return self._is_over or not self.shared.has_batch(self._epoch_end)

    def _report_exhausted(self, is_other_data: bool) -> None:
        """Reports a loop that gets no batch.

        It is only a warning once the model is trained, which must not be lost.
        """
        message = (
            "this loop over averaging.batches gets no batch, because the previous one has used all "
            "samples of the epoch or the run. Write the outer loop as `for epoch in "
            "averaging.epochs(n)`, with one loop over batches in each epoch. To train on several "
            "datasets, concatenate them or zip their averaging.batches"
        )
        if is_other_data and not self._is_over:
            raise ConfigurationError(message)
        if self._run_state.end not in (EndReason.STOP, EndReason.DEPARTED):
            warnings.warn(message, stacklevel=5)

    def _source(self, loader: Any, inner: Any, slot: int) -> Any:
        """Returns a generator of the batches of `loader`, which is `inner` or a wrapper around it.

        Only the first of several simultaneous loaders (`slot` 0) can be shared.
        """
        shared = None if slot or self.shared is None or self.shared.is_too_late else self.shared
        wrapper = None if inner is loader else loader
        is_new = slot not in self._wrapped or self._wrapped[slot][0] is not inner
        if is_new:
            # A DistributedSampler is taken over only if samples can be rebalanced, and if it spans
            # the run. In an elastic run it cannot, and would give every machine the same batches.
            world_size = (
                0
                if shared is None
                else None
                if shared.schedule or shared.is_elastic
                else self._shard()[1]
            )
            if (previous := self._wrapped.get(slot, (None, None))[1]) is not None:
                previous.close()
            self._wrapped[slot] = inner, SharedLoader.find(inner, world_size)
            if shared is None and not slot:
                self._warn_if_not_shared(inner)
        if (wrapped := self._wrapped[slot][1]) is not None:
            wrapped.shard = self._shard()
            if shared is not None:
                shared.bind(wrapped, self._epoch)
                return self._shared_batches(shared, wrapper)
        elif shared is not None and shared.schedule is not None:
            raise ConfigurationError(
                "this run divides one dataset among its ranks, so every training loader needs that "
                "sampler: DataLoader(dataset, sampler=lasgd.ElasticSampler(dataset), ...)"
            )
        self._cycles += [LocalLoaderCycle() for _ in range(len(self._cycles), slot + 1)]
        if wrapped is None or wrapper is not None:
            return self._local_batches(
                self._cycles[slot].iterator(loader), is_new, could_share=shared is not None
            )
        return self._local_batches(self._cycles[slot].iterator(wrapped))

    def _warn_if_not_shared(self, loader: Any) -> None:
        """Warns if the epochs of a loader that could be shared are not passes over its dataset, as this run cannot."""
        ranks = self._shard()[1]
        if ranks == 1 or (shareable := SharedLoader.find(loader, ranks)) is None:
            return
        if self.shared is not None:
            logging.getLogger("lasgd").warning(
                "the optimizer has stepped before the first batch of averaging.batches, so every "
                "rank keeps a fixed shard, of which fast ranks repeat samples and slow ranks omit "
                "some. Take such steps before attach"
            )
        elif shareable.has_own_batches:
            logging.getLogger("lasgd").warning(
                "this run cannot rebalance samples, so it counts every step as batch_size samples, "
                "whatever the sizes of the batch sampler's batches. Its epochs are therefore only "
                "approximately passes over the dataset"
            )

    def _local_batches(
        self, cycle: Iterator[Batch], checks: bool = False, could_share: bool = False
    ) -> Iterator[Batch]:
        """Yields batches from `cycle` until the epoch ends.

        With `checks`, it inspects the source of the first.
        """
        while not self._is_epoch_over:
            batch = next(cycle)
            if checks:
                self._check_sharding(cycle, could_share)
                checks = False
            self._on_batch(batch)
            yield batch

    def _check_sharding(self, cycle: Iterator[Any], could_share: bool) -> None:
        """Reports a loader that divides a dataset among the ranks in a way that this run cannot take over."""
        for source in find_hidden_sharding(cycle):
            name = type(source).__name__
            shards = count_shards(source)
            if isinstance(source, ElasticSampler | SharedLoader):
                raise ConfigurationError(
                    f"averaging.batches cannot reach the {name} of this loader. {REMEDY}"
                )
            if not could_share or shards == 1:
                continue
            spans_run = shards == self._shard()[1]
            remedy = (
                "Use lasgd.ElasticSampler, or build the sampler for one rank and pass "
                "lasgd.SharedLoader(loader)"
            )
            if spans_run and is_plain_distributed(source):
                remedy = REMEDY
            message = (
                f"{name} gives every rank a fixed shard that averaging.batches cannot rebalance, so in each epoch fast "
                f'ranks repeat samples and slow ranks omit some. {remedy}. To keep fixed shards, pass weighting="shard"'
            )
            if spans_run:
                raise ConfigurationError(message)
            logging.getLogger("lasgd").warning(message)
            return

    def _shared_batches(self, shared: SharedData, wrapper: Iterable[Any] | None) -> Iterator[Any]:
        def is_over() -> bool:  # with a time budget, epochs end by progress instead of by position
            return self._is_epoch_over if self._epoch_end == math.inf else self._is_over

        while not is_over() and self._wait_position(shared) < self._epoch_end:
            with contextlib.closing(
                shared.batches(self._epoch_end, self._on_batch, wrapper)
            ) as batches:
                for batch in batches:
                    yield batch
                    if is_over():
                        break

    def _wait_position(self, shared: SharedData) -> float:
        """Returns this rank's next position.

        If it has none, waits until it gets one or the run ends (infinity).

        This happens only when a rank joins, and at the end of the run, while the other ranks finish
        their last steps.
        """
        assert shared.cursor is not None
        begin_s = time.monotonic()
        has_waited = False
        while (position := shared.cursor.next_position()) is None and not self._is_over:
            self._on_idle()
            time.sleep(POLL_INTERVAL_S)
            has_waited = True
        if has_waited and position is not None:
            self._counters.waited_s += (
                time.monotonic() - begin_s if self._counters.local_steps else 0.0
            )
            self._counters.start_clock(time.monotonic())
        return math.inf if position is None else position

    @property
    def _is_over(self) -> bool:
        """Whether the run has finished or this rank is leaving it."""
        return self._run_state.end is not None or self._counters.is_leaving

    @property
    def _is_epoch_over(self) -> bool:
        return self._is_over or self._run_state.progress >= self._epoch_ends_at

    def _leave_epoch(self) -> None:
        """Marks the current epoch as done, so that a checkpoint saved after its last batch resumes with the next."""
        self._epochs_done += self._is_within_epoch
        self._is_within_epoch = False
