"""Connects a DataLoader with an ElasticSampler to the sample schedule.

`SampleCursor` tracks this rank's progress through the positions that the shared `SampleSchedule`
assigns to it. `SharedData` loads those positions as batches, and saves the progress for
checkpoints. A position is first drawn, then yielded to the training loop, and marked as trained at
the next optimizer step.
"""

from __future__ import annotations

import math
import threading
import zlib
from collections.abc import Callable, Generator, Iterator, Mapping
from typing import Any, NamedTuple, TypedDict

from torch.utils.data import DataLoader

from lasgd.averaging.interface.status import RankCounters
from lasgd.elastic.data.sampler import ElasticSampler, batch_size_of, set_epoch
from lasgd.elastic.progress.ranges import Ranges, count, covered_prefix, split, subtract, union
from lasgd.elastic.progress.schedule import SamplerReport, SampleSchedule, check_datasets
from lasgd.elastic.progress.shared_state import SharedRunState
from lasgd.errors import ConfigurationError, DataError, format_count
from lasgd.network.messaging.protocol import Count
from lasgd.system.threads import calling_thread

RESERVED_ROUNDS = 2.0
"""How far ahead a rank reserves samples, as a multiple of the longest recent time between two
rounds."""

ROUND_TIME_DECAY = 0.9
"""The factor by which the longest recent time between two rounds decays in each round."""


class SampleCursor:
    """Draws a rank's sample positions without waiting for rounds, and tracks their training.

    The training thread draws positions and marks them as trained, and the communicator reports that
    progress. The two threads need no lock:

    1. Each thread replaces the immutable values that it owns, and only reads the other's values.
    2. The cursor remembers positions, not offsets into a queue, so it stays correct when a round
       changes the queue.
    3. A report that misses the latest step only delays its effect until the next round.

    A reservation is an estimate, and `draw` does not stop at its end. To make it binding, a rank
    would have to wait for a late round (docs/explanation/elastic-state.md#the-sample-schedule).
    """

    def __init__(
        self,
        counters: RankCounters,
        schedule: Callable[[], SampleSchedule],
        agree: Callable[[Ranges], Ranges] = lambda ranges: ranges,
    ):
        """`schedule` returns the schedule of the latest round.

        On the ranks of a multi-GPU node, `agree` replaces the next positions with the leader's.
        """
        self._counters = counters
        self._rank = counters.rank
        self._latest = schedule
        self._agree = agree
        self.trained: Ranges = ()
        """The sorted positions that this rank has trained on. Positions that a round has confirmed
        may be missing."""
        self._drawn: Ranges = ()  # sorted, including the trained ones
        self._untrained: Ranges = ()  # in the order drawn
        self._available: Ranges = ()  # in training order
        self._shared: SampleSchedule | None = None
        # The shared schedule, extended by the future epochs that this rank has needed.
        self._extended: SampleSchedule | None = None
        self._reported_s = math.inf
        self._round_s = 0.0
        self._max_step_samples = 0
        self._max_untrained = 0

    # Training thread

    @property
    def untrained(self) -> int:
        """The number of positions that were drawn and are not marked as trained yet."""
        return count(self._untrained)

    def next_position(self) -> int | None:
        """Returns the position that `draw` would return first, or None if no sample is left."""
        ranges = self.peek(1)
        if not ranges:
            return None
        return ranges[0][0]

    def peek(self, samples: int, end: float = math.inf) -> Ranges:
        """Returns this rank's next `samples` positions, stopping at any position from `end` on."""
        self._refill(samples)
        ranges = split(self._available, samples)[0]
        if end != math.inf:
            below_end = covered_prefix(ranges, ((0, int(end)),))
            ranges = split(ranges, below_end)[0]
        return self._agree(ranges)

    def draw(self, samples: int, end: float = math.inf) -> Ranges:
        """Returns the same positions as `peek`, and takes them from the queue."""
        drawn = self.peek(samples, end)
        self._available = split(self._available, count(drawn))[1]
        self._drawn = union(self._drawn + drawn)
        self._untrained += drawn
        self._max_untrained = max(self._max_untrained, self.untrained)
        return drawn

    def expect_step(self, samples: int) -> None:
        """Makes reservations allow for optimizer steps of `samples`, if that exceeds a batch."""
        self._max_step_samples = max(self._max_step_samples, samples)

    def mark_trained(self, samples: int) -> None:
        """Marks the oldest `samples` positions that were drawn and not yet marked as trained."""
        trained, self._untrained = split(self._untrained, samples)
        self.trained = union(self.trained + trained)

    def rewind(self, keep: int) -> None:
        """Requeues the untrained positions of discarded batches: all but the oldest `keep`."""
        self._untrained, returned = split(self._untrained, keep)
        self._drawn = subtract(self._drawn, union(returned))
        self._available = returned + self._available

    def _refill(self, samples: int) -> None:
        # A rank that was dropped from the run continues with its old schedule until a round
        # includes it again.
        latest = self._latest()
        if self._extended is None or (latest is not self._shared and self._rank in latest.speeds):
            self._shared = self._extended = latest
            self.trained = subtract(self.trained, latest.trained)
            self._drawn = union(self.trained + self._untrained)
            self._available = subtract(latest.queue(self._rank), self._drawn)

        # If its queue is too short, the rank divides further epochs as the next round will.
        schedule = self._extended
        while self._rank in schedule.speeds and not schedule.is_exhausted:
            missing = samples - count(self._available)
            if missing <= 0:
                break
            known = schedule.queue(self._rank)
            schedule = schedule.extended(self._rank, count(known) + missing)
            self._extended = schedule
            self._available += subtract(schedule.queue(self._rank)[len(known) :], self._drawn)

    # Communicator thread

    def report(self, now_s: float) -> SamplerReport:
        """Returns this rank's report for a round that begins at `now_s`."""
        counters = self._counters
        rank = self._rank
        schedule = self._latest()
        # The training thread replaces these at any moment, so each is read once.
        trained = self.trained
        drawn = self._drawn
        size = counters.batch_size
        step_s = counters.step_s

        is_first = self._reported_s == math.inf
        self._round_s = max(now_s - self._reported_s, ROUND_TIME_DECAY * self._round_s)
        self._reported_s = now_s

        # The rank may have drawn from epochs that the shared schedule has not divided yet.
        while drawn and schedule.frontier < drawn[-1][1] and rank in schedule.speeds:
            schedule = schedule.extended(rank, count(schedule.queue(rank)) + 1)
        queue = schedule.queue(rank)
        num_trained = covered_prefix(queue, trained)
        if counters.has_left:
            return SamplerReport(trained=num_trained, reserved=num_trained)
        if is_first:
            # The duration of this round is unknown, so it must not reassign anything.
            return SamplerReport(trained=num_trained, reserved=count(queue), batch_size=size)

        # A loader that prefetches draws many batches at once when an epoch begins.
        reserved = max(covered_prefix(queue, drawn), num_trained + self._max_untrained)
        # An unfinished first step has lasted a round.
        steps_per_round = self._round_s / step_s if step_s else 1.0
        steps = max(1, math.ceil(RESERVED_ROUNDS * steps_per_round))
        reserved += steps * max(size, self._max_step_samples)

        # A rank that has run out of samples is not paused, because it could take more at once.
        is_idle = schedule.is_exhausted and num_trained == count(queue)
        paused_s = 0.0
        if step_s and not is_idle:
            paused_s = max(0.0, now_s - counters.boundary_s - 2 * step_s)
        return SamplerReport(num_trained, reserved, size, step_s, paused_s)


class BatchSplit(NamedTuple):
    """How the ranks of a multi-GPU node divide the batches that they draw as one member."""

    local_rank: int = 0
    ranks: int = 1
    wait_first: Callable[[str, Any], Any] = lambda topic, value: value
    """Takes a topic and this rank's value, and returns the value of local rank 0. Collective."""


class DataPosition(TypedDict):
    """The progress through a shared dataset, as a checkpoint stores it."""

    size: Count
    seed: int
    trained: list[tuple[Count, Count]]


class SharedData:
    """This rank's access to the dataset that all ranks share. The training thread owns it."""

    def __init__(
        self,
        run_state: SharedRunState,
        counters: RankCounters,
        batch_sizes: Mapping[int, int],
        split: BatchSplit,
        has_begun: Callable[[], bool],
    ):
        """`batch_sizes` has the samples per optimizer step of each initial member.

        `has_begun` returns whether the first round may have started, after which it is too late to
        create a schedule.
        """
        self._split = split
        self._has_begun = has_begun
        self.cursor: SampleCursor | None = None
        """None until the first loader is bound. The communicator reads it for its reports."""
        self._run_state = run_state
        self._counters = counters
        self._batch_sizes = batch_sizes
        self._position: DataPosition | None = None  # from a checkpoint, or of the latest loader
        self._draw_size = 1  # the positions per batch, of all ranks of a node together
        self._min_draw_size = 1  # the loader drops a smaller batch
        self._yielded = 0  # the samples that the loop has received since the latest optimizer step
        self._loop_thread: threading.Thread | None = None  # the thread that iterates over `batches`

    @property
    def schedule(self) -> SampleSchedule | None:
        """The schedule of the latest round, or None if the run has no shared dataset."""
        return self._run_state.sample_schedule

    @property
    def is_too_late(self) -> bool:
        """Whether training has begun without a shared dataset."""
        return self.schedule is None and self._has_begun()

    def bind(
        self, loader: DataLoader[Any], sampler: ElasticSampler, epoch: tuple[int, int] | None
    ) -> None:
        """Prepares to draw batches from `loader`.

        `epoch` is the number of samples per epoch, as (numerator, denominator). The first call
        precedes the first round, and raises DataError if the dataset does not fit the run.
        """
        if self.cursor is None:
            self._check_dataset(sampler)
            if self.schedule is None:
                schedule = SampleSchedule.create(
                    (sampler.size, sampler.seed),
                    epoch or (sampler.size, 1),
                    self._run_state.budget.samples,
                    self._batch_sizes,
                    self._saved_positions(),
                )
                self._run_state.share_dataset(schedule)
            self.cursor = SampleCursor(self._counters, self._latest_schedule, self._agree_on_node)
        self._position = {"size": sampler.size, "seed": sampler.seed, "trained": []}
        self._draw_size = batch_size_of(loader) * self._split.ranks
        self._min_draw_size = self._draw_size if loader.drop_last else 1
        self.cursor.expect_step(self._draw_size)
        if not self._counters.local_steps:  # a batch that the script has only looked at comes again
            self._yielded = 0
        # A loop that was left early has drawn positions for batches that it has not received.
        self.cursor.rewind(keep=self._yielded)

    def _check_dataset(self, sampler: ElasticSampler) -> None:
        world_size = self._run_state.world_size
        if sampler.size < world_size:
            raise DataError(
                f"the dataset has {format_count(sampler.size, 'sample')}, fewer than the run's "
                f"{world_size} ranks. Use more data or fewer ranks"
            )
        dataset = (sampler.size, sampler.seed)
        if self.schedule is not None:
            rank = f"rank {self._counters.rank}"
            check_datasets({"the running job": self.schedule.dataset, rank: dataset})
        saved = self._position
        if saved and (saved["size"], saved["seed"]) != dataset:
            raise DataError(
                f"the checkpoint was saved with a dataset of {saved['size']:,} samples and the "
                f"seed {saved['seed']}, not of {sampler.size:,} samples and the seed "
                f"{sampler.seed}. Resume with the original data and seed, or start a new run in "
                "another folder"
            )

    def _latest_schedule(self) -> SampleSchedule:
        schedule = self.schedule
        assert schedule is not None
        return schedule

    def _agree_on_node(self, ranges: Ranges) -> Ranges:
        """Returns the leader's next positions in place of this rank's. Collective on a node."""
        # The topic must match on all ranks of the node, which checks their batch sizes.
        topic = f"a batch of {self._draw_size // self._split.ranks}"
        return tuple((begin, end) for begin, end in self._split.wait_first(topic, ranges))

    def batches(
        self, loader: DataLoader[Any], sampler: ElasticSampler, position: int, end: float
    ) -> Generator[Any]:
        """Yields this rank's batches from `position` until `end` or the end of the epoch."""
        cursor = self.cursor
        assert cursor is not None
        self._loop_thread = calling_thread()
        set_epoch(loader, position // sampler.size)
        draws = self._draws(cursor, min(end, self._latest_schedule().epoch_end(position)))
        for batch, samples in sampler.load(
            loader, draws, self._split.local_rank, self._split.ranks
        ):
            self._yielded += samples
            yield batch

        # No step may follow for the rest: it was dropped by drop_last, or began an incomplete
        # gradient accumulation.
        self._counters.add_samples(self._yielded)
        self._yielded = 0
        cursor.mark_trained(cursor.untrained)

    def _draws(self, cursor: SampleCursor, end: float) -> Iterator[Ranges]:
        """Yields the positions of one batch after another, up to the first incomplete batch."""
        size = self._draw_size
        while size == self._draw_size:
            ranges = cursor.draw(self._draw_size, end)
            size = count(ranges)
            if size >= self._min_draw_size:
                yield ranges

    def has_batch(self, end: float) -> bool:
        """Returns whether this rank has another batch below `end`, as of the latest round."""
        assert self.cursor is not None
        prefetched = self.cursor.untrained - self._yielded
        queued = count(self.cursor.peek(self._draw_size, end))
        return prefetched + queued >= self._min_draw_size

    def step_done(self, skipped: int) -> None:
        """Marks the batches that were yielded since the previous optimizer step as trained.

        The step has counted one full batch, minus `skipped` batches. This method corrects the
        sample counter to the number of samples that were actually yielded.
        """
        if self.cursor is None:
            return
        stepping_thread = calling_thread()
        if stepping_thread and self._loop_thread and stepping_thread is not self._loop_thread:
            # That thread takes batches ahead, which would be marked as trained too early.
            raise ConfigurationError(
                "averaging.batches is iterated on another thread than the one that steps the "
                "optimizer. Prefetch with the DataLoader's num_workers and pin_memory instead"
            )
        self.cursor.mark_trained(self._yielded)
        self.cursor.expect_step(self._yielded)
        counted_samples = (1 - skipped) * self._counters.batch_size
        self._counters.add_samples(self._yielded - counted_samples)
        self._yielded = 0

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

    # Checkpoints

    def state(self) -> DataPosition | None:
        """Returns the dataset's size and seed and the trained positions, which fit into JSON.

        The positions cover all ranks up to the latest round, and this rank up to its latest step.
        """
        if self.cursor is None or self._position is None:
            return self._position  # nothing has been trained on since the run was resumed
        trained = union(self._latest_schedule().trained + self.cursor.trained)
        return {**self._position, "trained": list(trained)}

    def load_state(self, state: DataPosition | None) -> None:
        """Restores a saved `state`, which must be equal on all ranks, before the first batch."""
        self._position = state

    def _saved_positions(self) -> Ranges:
        """Returns the trained positions of the checkpoint.

        If the checkpoint has only a number of samples, that many leading positions count as
        trained.
        """
        trained = union([(0, self._run_state.samples)])
        if self._position is not None:
            trained = union(self._position["trained"])
        beyond_budget: Any = (self._run_state.budget.samples or math.inf, math.inf)
        return subtract(trained, (beyond_budget,))
