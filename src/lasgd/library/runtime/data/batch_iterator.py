"""Implements `Averaging.batches` and `Averaging.epochs`, which iterate until the budget is used."""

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
"""This many batches without a step suggest that the loop steps another optimizer."""

POLL_INTERVAL_S = 0.002
"""How often a rank that has trained on all its samples checks whether the run has ended or has more
for it."""

_NO_DATASET = object()


class BatchIterator:
    """Yields a rank's batches on the training thread, and ends epochs by the progress of all ranks.

    The samples of a shared loader come from the sample schedule. Any other loader is cycled.

    A loop may iterate over several loaders at the same time, as with `zip`. Each has a *slot*, in
    the order in which they started. Only the loader in slot 0 can be shared.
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
            shared: Divides the samples among the ranks. Without it, as for algorithms whose ranks
                take equally many steps, shared loaders have fixed shards.
            shard: Returns the index of this rank among all ranks, and their number.
            on_idle: Called repeatedly while this rank has no samples.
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

        self._epochs_done = 0
        self._resumed_epochs = 0
        self._is_within_epoch = False
        self._epoch_size: tuple[int, int] | None = None  # in samples, as a fraction
        # The current epoch ends at a fraction of the budget, or for a shared loader at a position.
        self._epoch_end_progress = math.inf
        self._epoch_end_position = math.inf
        # The dataset whose loop has ended the current epoch or the run.
        self._exhausted: Any = _NO_DATASET

        # These are indexed by slot.
        self._active: list[Any] = []  # the datasets that are being iterated over
        self._cycles: list[LocalLoaderCycle] = []
        self._loaders: dict[int, Any] = {}  # the latest loader, without wrappers
        self._shared_loaders: dict[int, SharedLoader | None] = {}  # its wrapper, if it is sharded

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
        if not self._is_used:
            self._end_iteration()

    def _end_iteration(self) -> None:
        for callback in self._iteration_callbacks:
            callback()

    def close(self) -> None:
        """Stops the worker processes of the loaders. The position remains available."""
        for cycle in self._cycles:
            cycle.close()
        for shared_loader in self._shared_loaders.values():
            if shared_loader is not None:
                shared_loader.close()

    # Checkpoints

    def state(self) -> dict[str, Any]:
        """Returns the number of completed epochs and the position in the data, for a checkpoint."""
        position = self.shared.state() if self.shared else {}
        return self.epoch_state() | {"loaders": self.loader_states(), "position": position}

    def epoch_state(self) -> dict[str, Any]:
        """Returns the number of completed epochs, and whether the next one has begun."""
        return {"epochs_done": self._epochs_done, "is_within_epoch": self._is_within_epoch}

    def load_state(self, state: Mapping[str, Any]) -> None:
        """Restores the number of completed epochs and the position in this rank's own loaders."""
        self._epochs_done = self._resumed_epochs = state["epochs_done"]
        self._cycles = list(map(LocalLoaderCycle, state["loaders"]))

    def loader_states(self) -> list[dict[str, Any]]:
        """Returns the position in each loader that is not shared."""
        return [cycle.state() for cycle in self._cycles]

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
        # in the same one, even after an early stop.
        return self._epochs_done / epochs <= self._run_state.progress

    @contextlib.contextmanager
    def _within_epoch(self, number: int, epochs: int, budget: int | None) -> Iterator[None]:
        """Makes `batches` end with epoch `number`, of `epochs` that share the `budget`."""
        self._epoch_size = (budget, epochs) if budget else None
        self._exhausted = _NO_DATASET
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
            self._exhausted = _NO_DATASET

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
        """Whether the run has completed the current epoch, and that is not the last one."""
        return self._run_state.progress >= self._epoch_end_progress

    @property
    def _is_epoch_over(self) -> bool:
        return self._is_over or self.is_in_past_epoch

    # Batches

    def batches(self, loader: Iterable[Batch]) -> Generator[Batch, None, None]:
        """Yields batches from `loader`, restarting it as needed, until the epoch or run ends."""
        loader, progress_bar = _split_progress_bar(loader)
        inner = find_wrapped(loader)
        dataset = getattr(inner, "dataset", inner)
        self._is_used = True
        slot = self._find_slot(dataset)
        if slot == 0 and self._exhausted is not _NO_DATASET:
            self._report_exhausted(is_other_data=self._exhausted is not dataset)
        self._active[slot : slot + 1] = [dataset]  # replaces the entry, or appends one

        batches_without_step = 0
        steps = self._counters.local_steps
        try:
            with contextlib.closing(self._source(loader, inner, slot)) as source:
                for batch in source:
                    yield batch
                    if progress_bar is not None:
                        progress_bar.update()
                    if self._counters.local_steps == steps:  # as in gradient accumulation
                        batches_without_step += 1
                        if batches_without_step == WARN_AFTER_BATCHES:
                            _warn_of_missing_steps(batches_without_step)
                        continue
                    batches_without_step = 0
                    steps = self._counters.local_steps
                    if slot == 0:  # the other loaders take part in the same iteration
                        self._end_iteration()
            self._exhausted = dataset
            if self._is_over:
                for callback in self._end_callbacks:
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
        return self._is_over or not self.shared.has_batch(self._epoch_end_position)

    def _find_slot(self, dataset: Any) -> int:
        for slot, active in enumerate(self._active):
            # An earlier iterator over the same dataset is taken to have been abandoned.
            if active is dataset:
                return slot
        return len(self._active)

    def _source(self, loader: Any, inner: Any, slot: int) -> Any:
        """Returns a generator of the batches of `loader`, which is `inner` or a wrapper of it."""
        shared = self.shared
        if shared is not None and (slot > 0 or shared.is_too_late):
            shared = None
        is_new = slot not in self._loaders or self._loaders[slot] is not inner
        if is_new:
            self._set_loader(slot, inner, shared)
        shared_loader = self._shared_loaders[slot]
        wrapper = None if inner is loader else loader

        if shared_loader is not None:
            shared_loader.set_shard(*self._shard())
            if shared is not None:
                shared.bind(shared_loader, self._epoch_size)
                return self._shared_batches(shared, wrapper)
        elif shared is not None and shared.schedule is not None:
            raise ConfigurationError(
                "this run divides one dataset among its ranks, so every training loader needs that "
                "sampler: DataLoader(dataset, sampler=lasgd.ElasticSampler(dataset), ...)"
            )

        while len(self._cycles) <= slot:
            self._cycles.append(LocalLoaderCycle())
        cycle = self._cycles[slot]
        if shared_loader is not None and wrapper is None:  # a fixed shard of a shared loader
            return self._local_batches(cycle.iterator(shared_loader))
        return self._local_batches(cycle.iterator(loader), is_new, could_share=shared is not None)

    def _set_loader(self, slot: int, loader: Any, shared: SharedData | None) -> None:
        """Puts a new loader into `slot`, and finds out whether its sampler can be taken over."""
        world_size = self._distributed_sampler_size(shared)
        previous = self._shared_loaders.get(slot)
        if previous is not None:
            previous.close()
        self._shared_loaders[slot] = SharedLoader.find(loader, world_size)
        self._loaders[slot] = loader
        if shared is None and slot == 0:
            self._warn_if_not_shared(loader)

    def _distributed_sampler_size(self, shared: SharedData | None) -> int | None:
        """Returns the `num_replicas` of a DistributedSampler to take over, or None for any."""
        if shared is None:
            return 0  # samples cannot be rebalanced, so none is taken over
        # In an elastic run, a sampler cannot span the run. Left as it is, it would give every
        # machine the same batches.
        if shared.schedule is not None or shared.is_elastic:
            return None
        _, ranks = self._shard()
        return ranks

    def _local_batches(
        self, cycle: Iterator[Batch], is_new: bool = False, could_share: bool = False
    ) -> Iterator[Batch]:
        """Yields batches from `cycle` until the epoch ends, and checks a loader that `is_new`."""
        while not self._is_epoch_over:
            batch = next(cycle)
            # The check inspects running iterators, which exist only after the first batch.
            if is_new:
                self._check_sharding(cycle, could_share)
                is_new = False
            self._on_batch(batch)
            yield batch

    def _shared_batches(self, shared: SharedData, wrapper: Iterable[Any] | None) -> Iterator[Any]:
        def is_over() -> bool:
            if self._epoch_end_position == math.inf:  # with a time budget, epochs end by progress
                return self._is_epoch_over
            return self._is_over

        # `shared.batches` ends with each epoch of the schedule, and when this rank has no samples.
        while not is_over() and self._wait_position(shared) < self._epoch_end_position:
            batches = shared.batches(self._epoch_end_position, self._on_batch, wrapper)
            with contextlib.closing(batches):
                for batch in batches:
                    yield batch
                    if is_over():
                        break

    def _wait_position(self, shared: SharedData) -> float:
        """Returns this rank's next position, or infinity if the run ends before it gets one.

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
        if position is None:
            return math.inf
        if has_waited:
            if self._counters.local_steps:
                self._counters.add_wait(time.perf_counter() - begin_s)
            # The wait must not count towards the duration of the next step.
            self._counters.start_clock(time.perf_counter())
        return position

    # Mistakes in the training loop

    def _report_exhausted(self, is_other_data: bool) -> None:
        """Reports a loop that gets no batch, because the previous one has used all samples."""
        message = (
            "this loop over averaging.batches gets no batch, because the previous one has used all "
            "samples of the epoch or the run. Write the outer loop as `for epoch in "
            "averaging.epochs(n)`, with one loop over batches in each epoch. To train on several "
            "datasets, concatenate them or zip their averaging.batches"
        )
        # Once the model is trained, an error would keep the script from saving it.
        if is_other_data and not self._is_over:
            raise ConfigurationError(message)
        if self._run_state.end not in (EndReason.STOP, EndReason.DEPARTED):
            warnings.warn(message, stacklevel=5)

    def _warn_if_not_shared(self, loader: Any) -> None:
        """Warns if `loader` is meant to be shared, and its epochs will not be exact passes."""
        _, ranks = self._shard()
        if ranks == 1:
            return
        shareable = SharedLoader.find(loader, ranks)
        if shareable is None:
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

    def _check_sharding(self, cycle: Iterator[Any], could_share: bool) -> None:
        """Reports a loader that shards its dataset in a way that this run cannot take over."""
        for source in find_hidden_sharding(cycle):
            name = type(source).__name__
            shards = count_shards(source)
            if isinstance(source, ElasticSampler | SharedLoader):
                raise ConfigurationError(
                    f"averaging.batches cannot reach the {name} of this loader. {REMEDY}"
                )
            if not could_share or shards == 1:
                continue

            _, ranks = self._shard()
            spans_run = shards == ranks
            if spans_run and is_plain_distributed(source):
                remedy = REMEDY  # only its wrapper keeps it from being taken over
            else:
                remedy = (
                    "Use lasgd.ElasticSampler, or build the sampler for one rank and pass "
                    "lasgd.SharedLoader(loader)"
                )
            message = (
                f"{name} gives every rank a fixed shard that averaging.batches cannot rebalance, "
                f"so in each epoch fast ranks repeat samples and slow ranks omit some. {remedy}. "
                'To keep fixed shards, pass weighting="shard"'
            )
            if spans_run:
                raise ConfigurationError(message)
            logging.getLogger("lasgd").warning(message)
            return


def _split_progress_bar(loader: Any) -> tuple[Any, Any]:
    """Returns the loader inside `tqdm(loader)` and the bar, or any other loader and None."""
    if hasattr(loader, "iterable") and hasattr(loader, "update"):
        return loader.iterable, loader
    return loader, None


def _warn_of_missing_steps(batches: int) -> None:
    warnings.warn(
        f"{batches:,} batches without a step of the optimizer that lasgd.attach was given, so the "
        "run never ends. Attach the optimizer whose step() your loop calls. One that takes over "
        "later needs an attach and a budget of its own",
        stacklevel=3,
    )
