"""Connects a shared loader to the sample schedule.

It draws this rank's batches, counts the samples that were trained on, and saves the position for
checkpoints. A position is first drawn, then yielded to the training loop, and marked as trained at
the next optimizer step.
"""

from __future__ import annotations

import contextlib
import math
import threading
import zlib
from collections.abc import Callable, Generator, Iterable, Mapping
from typing import Any, NamedTuple

from lasgd.library.common.errors import ConfigurationError, DataError, format_count
from lasgd.library.core.ranges import Ranges, count, subtract, union
from lasgd.library.core.rank_counters import RankCounters
from lasgd.library.core.run_state import SharedRunState
from lasgd.library.core.sample_cursor import SampleCursor
from lasgd.library.core.sample_schedule import SamplerReport, SampleSchedule, check_datasets
from lasgd.library.runtime.data.fingerprint import differs
from lasgd.library.runtime.data.loader_wrapper import through_wrapper
from lasgd.library.runtime.data.local_loader import set_epoch
from lasgd.library.runtime.data.shared_loader import SharedLoader

WINDOW_STEPS = 8
"""Streams and orders that are not plain shuffles are divided among the ranks in windows of this
many steps."""

REREADS = 6
"""Samples that differ from a checkpoint's are read this often again, to rule out random
augmentation."""

REMEDY = "Resume with the original data and seed, or start a new run in another folder"


class BatchSplit(NamedTuple):
    """How the ranks of a multi-GPU node divide the batches that they draw as one member."""

    local_rank: int
    ranks: int
    wait_first: Callable[[str, Any], Any]
    """Returns the value of local rank 0, for a topic and this rank's value. Collective."""


class SharedData:
    """This rank's access to the dataset that all ranks share. The training thread owns it.

    A loader may prefetch on a thread of its own. That thread only draws from the cursor, and only
    during `batches`. `_lock` keeps it apart from the training thread, and is never held while data
    is loaded.
    """

    def __init__(
        self,
        run_state: SharedRunState,
        counters: RankCounters,
        batch_sizes: Mapping[int, int],
        is_elastic: bool = False,
        split: BatchSplit | None = None,
        has_begun: Callable[[], bool] = lambda: False,
    ):
        """`batch_sizes` has the samples per optimizer step of each initial member.

        `has_begun` returns whether the first round may have started, after which it is too late to
        create a schedule.
        """
        self.is_elastic = is_elastic
        self._split = split
        self._has_begun = has_begun
        self.cursor: SampleCursor | None = None
        """None until the first shared loader is used. The communicator reads it for its reports."""
        self._run_state = run_state
        self._counters = counters
        self._batch_sizes = batch_sizes
        self._loader: SharedLoader | None = None
        self._summaries: list[list[float]] | None = None
        self._saved: Mapping[str, Any] = {}
        self._draw_topic = ""
        # What the loop has received since the latest optimizer step.
        self._yielded_positions = 0
        self._yielded_samples = 0
        self._lock = threading.Lock()
        self._training_thread = threading.get_ident()
        self._loop_thread = self._training_thread  # the one that iterates over `batches`

    @property
    def schedule(self) -> SampleSchedule | None:
        """The schedule of the latest round, or None if the run has no shared dataset."""
        return self._run_state.sample_schedule

    @property
    def is_too_late(self) -> bool:
        """Whether training has begun without a shared dataset."""
        return self.schedule is None and self._has_begun()

    def bind(self, loader: SharedLoader, epoch: tuple[int, int] | None) -> None:
        """Makes `loader` the source of the samples.

        `epoch` is the length of the loop's epochs, as a fraction.

        The first call precedes the first round. It raises DataError if the dataset does not fit the
        run.
        """
        if self.cursor is None:
            self._check_saved(loader)
            dataset = (loader.size, loader.order_hash)
            run_state = self._run_state
            _check_enough_samples(loader.size, run_state.world_size)
            if (schedule := self.schedule) is not None:
                check_datasets(
                    {"the running job": schedule.dataset, f"rank {self._counters.rank}": dataset}
                )
            else:
                window = 0 if loader.is_shuffled else WINDOW_STEPS * sum(self._batch_sizes.values())
                schedule = SampleSchedule.create(
                    dataset,
                    epoch or (loader.size or window, 1),
                    run_state.budget.samples,
                    self._batch_sizes,
                    self._saved_positions(),
                    window,
                )
                run_state.share_dataset(schedule)
            self.cursor = SampleCursor(self._counters, self._latest_schedule, self._agree_on_node)
        if self._split is not None:
            loader.set_node_part(self._split.local_rank, self._split.ranks)
            # The topic must match on all ranks of the node, which checks their batch sizes.
            self._draw_topic = f"a batch of {loader.batch_size}"
        if self._loader is not None and self._loader.dataset is not loader.dataset:
            self._summaries = None
        self._loader = loader

    def _latest_schedule(self) -> SampleSchedule:
        schedule = self.schedule
        assert schedule is not None
        return schedule

    def _agree_on_node(self, ranges: Ranges) -> Ranges:
        """Returns the leader's next positions in place of this rank's. Collective on a node."""
        if self._split is None:
            return ranges
        leader_ranges = self._split.wait_first(self._draw_topic, ranges)
        return tuple((begin, end) for begin, end in leader_ranges)

    def batches(
        self, end: float, on_batch: Callable[[Any], None], wrapper: Iterable[Any] | None = None
    ) -> Generator[Any, None, None]:
        """Yields this rank's batches below position `end`, up to the end of the current epoch.

        They pass through `wrapper`, if the loader has one. Raises ConfigurationError if that loses
        track of them.
        """
        loader = self._loader
        cursor = self.cursor
        assert loader is not None and cursor is not None
        end = self._prepare_iteration(loader, cursor, end)
        self._loop_thread = loop_thread = threading.get_ident()
        # The ranks of a node draw collectively, and a stream borrows the global random state.
        needs_one_thread = self._split is not None or not loader.size
        is_open = True
        has_wrong_thread = False

        def draw(positions: int) -> Ranges:
            # An exception on a prefetcher's thread could leave the loop waiting for a batch. So the
            # iteration ends instead, and the error is raised below.
            nonlocal has_wrong_thread
            has_wrong_thread |= needs_one_thread and threading.get_ident() != loop_thread
            with self._lock:
                if has_wrong_thread or not is_open:
                    return ()
                return cursor.draw(positions, end)

        batches = loader.batches(draw, self._oldest_position)
        try:
            if wrapper is not None:
                batches = through_wrapper(wrapper, batches)
            with contextlib.closing(batches):
                for batch, positions, samples in batches:
                    on_batch(batch)
                    self._yielded_positions += positions
                    self._yielded_samples += samples
                    yield batch
            if has_wrong_thread:
                raise ConfigurationError(
                    "the loader prefetches on another thread, which is not supported for a stream "
                    "or on a multi-GPU node. Prefetch with the DataLoader's num_workers instead"
                )
        except BaseException:  # including GeneratorExit, if the loop is left early
            # The prefetched positions return to the queue. A prefetcher's thread may outlive this
            # generator, and must not draw them again.
            with self._lock:
                is_open = False
                cursor.rewind(keep=self._yielded_positions)
            raise

        # No step may follow for the rest: it was dropped by drop_last, or began an incomplete
        # gradient accumulation.
        self._counters.add_samples(self._yielded_samples)
        self._reset_yielded()
        cursor.mark_trained(cursor.untrained)

    def _prepare_iteration(self, loader: SharedLoader, cursor: SampleCursor, end: float) -> float:
        """Prepares the pass of this rank's next position. Returns `end`, or that of its epoch."""
        schedule = self._latest_schedule()
        if not self._counters.local_steps:  # a batch that the script has only looked at comes again
            self._reset_yielded()
        cursor.rewind(keep=self._yielded_positions)
        if not loader.size:  # a stream has no passes
            return end
        position = cursor.next_position()
        if position is None:
            return end
        end = min(end, schedule.epoch_end(position))
        set_epoch(loader.dataset, position // loader.size)
        cursor.expect_step(loader.prepare(position))
        return end

    def _reset_yielded(self) -> None:
        self._yielded_positions = 0
        self._yielded_samples = 0

    def has_batch(self, end: float) -> bool:
        """Returns whether this rank has another batch below `end`, as of the latest round."""
        loader = self._loader
        cursor = self.cursor
        assert loader is not None and cursor is not None
        wanted = loader.draw_size
        while True:  # the next batch of a batch sampler may start far ahead
            with self._lock:
                prefetched = cursor.untrained_after(self._yielded_positions)
                queued = cursor.peek(wanted, end)
            if loader.holds_batch(prefetched + queued):
                return True
            if count(queued) < wanted:
                return False
            wanted *= 2

    def step_done(self, skipped: int) -> None:
        """Marks the batches that were yielded since the previous optimizer step as trained.

        It replaces the full batch that the step has counted, minus `skipped` ones, by their actual
        size.
        """
        if self.cursor is None:
            return
        is_training_thread = threading.get_ident() == self._training_thread
        if is_training_thread and self._loop_thread != self._training_thread:
            # That thread takes batches ahead, which would be marked as trained too early.
            raise ConfigurationError(
                "averaging.batches is iterated on another thread than the one that steps the "
                "optimizer. Put a prefetcher around the loader instead, as in "
                "averaging.batches(Prefetcher(loader))"
            )
        with self._lock:
            self.cursor.mark_trained(self._yielded_positions)
        self.cursor.expect_step(self._yielded_positions)
        counted_samples = (1 - skipped) * self._counters.batch_size
        self._counters.add_samples(self._yielded_samples - counted_samples)
        self._reset_yielded()

    def report(self, now_s: float) -> tuple[float, ...]:
        """Returns this rank's header columns for a round. Called by the communicator."""
        schedule = self.schedule
        if schedule is None:
            return ()
        # The first two columns let the ranks check that they divide the same epochs of the same
        # dataset. The hash is never 0, which stands for a rank without a schedule.
        size, _ = schedule.dataset
        dataset_hash = zlib.crc32(repr((schedule.dataset, schedule.epoch)).encode()) + 1
        if self.cursor is None:  # a joining rank has the schedule before it has a loader
            return size, dataset_hash, *SamplerReport()
        return size, dataset_hash, *self.cursor.report(now_s)

    def _oldest_position(self) -> int:
        """Returns the first position that is not known to be trained."""
        schedule = self.schedule
        if schedule is None or not schedule.trained:
            return 0
        begin, end = schedule.trained[0]
        return end if begin == 0 else 0

    # Checkpoints

    @property
    def trained(self) -> Ranges:
        """The trained positions as of the latest round, and those of this rank since then."""
        assert self.schedule is not None and self.cursor is not None
        return union(self.schedule.trained + self.cursor.trained)

    def state(self) -> dict[str, Any]:
        """Returns a description of the dataset and the `trained` positions, which fit into JSON."""
        if self.cursor is None or self.schedule is None or self._loader is None:
            return dict(self._saved)  # nothing has been trained on since the run was resumed
        if not self._summaries:
            self._summaries = self._loader.summaries(seed=0)
        return {
            "size": self._loader.size,
            "order": self._loader.order_hash,
            "summaries": self._summaries,
            "trained": [[begin, end] for begin, end in self.trained],
        }

    def load_state(self, state: Mapping[str, Any]) -> None:
        """Restores a result of `state` before the first batch. It must be equal on all ranks."""
        self._saved = state

    def _saved_positions(self) -> Ranges:
        """Returns the trained positions of the checkpoint.

        Without a record of them, they are the first ones.
        """
        trained = union(self._saved.get("trained", [(0, self._run_state.samples)]))
        beyond_budget: Any = (self._run_state.budget.samples or math.inf, math.inf)
        return subtract(trained, (beyond_budget,))

    def _check_saved(self, loader: SharedLoader) -> None:
        """Raises DataError if the checkpoint's positions refer to other samples than `loader`'s."""
        saved = self._saved
        if "size" not in saved:
            return
        if saved["size"] != loader.size:
            raise DataError(
                f"the checkpoint was saved with a dataset of {_format_size(saved['size'])}, not of "
                f"{_format_size(loader.size)}. {REMEDY}"
            )
        if saved["order"] != loader.order_hash:
            raise DataError(f"the checkpoint was saved with another order of the samples. {REMEDY}")

        # The dataset counts as another one only if every summarized sample differs.
        self._summaries = loader.summaries(seed=0)
        if not all(map(differs, saved["summaries"], self._summaries)):
            return
        rereads = [loader.summaries(seed) for seed in range(1, REREADS + 1)]
        if all(map(differs, saved["summaries"], self._summaries, *rereads)):
            raise DataError(
                f"the checkpoint was saved with another dataset of the same size. {REMEDY}"
            )


def _check_enough_samples(size: int, world_size: int) -> None:
    if 0 < size < world_size:  # the size of a stream is 0
        raise DataError(
            f"the dataset has {format_count(size, 'sample')}, fewer than the run's "
            f"{world_size} ranks. Use more data or fewer ranks"
        )


def _format_size(size: int) -> str:
    return f"{size:,} samples" if size else "unknown length"
