"""Divides the batches of the program's training loader among the ranks.

All ranks draw from one `SampleSchedule`, in which a batch takes as many positions as its rank's
batch size. A *pass* is one iteration over the loader, which the program calls an epoch. The length
of the loader is this rank's expected share.

Many trainers rely on that length, so a pass has exactly that many batches until some rank's program
has shown that it accepts more. From then on, the run is *flexible*: a pass lasts until all ranks
together have covered the epoch. A program that never accepts more may get larger batches instead
(batch_growth.py).
"""

from __future__ import annotations

import weakref
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from lasgd.launcher.instrumentation.batch_growth import UPDATE_INTERVAL_STEPS, BatchGrowth
from lasgd.launcher.instrumentation.length_use import (
    CallStack,
    is_called_by_for_loop,
    is_end_handled,
)
from lasgd.launcher.instrumentation.loaders import LoaderInfo
from lasgd.launcher.instrumentation.plan import Batching
from lasgd.library.core.ranges import count
from lasgd.library.core.sample_cursor import SampleCursor
from lasgd.library.core.sample_schedule import SampleSchedule
from lasgd.library.runtime.engine.rank_context import RankContext

MIN_SURPLUS_SHARE = 0.05
MIN_SURPLUS_BATCHES = 3
"""A program is offered more batches than its loader's length only if so many are left for it."""
MAX_OPEN_PASS_PROGRESS = 0.999
"""The progress within a pass that exceeds its length. It is below 1, which would mean its end."""


@dataclass(eq=False)
class Pass:
    """One iteration over a loader."""

    loader: LoaderInfo
    is_shared: bool
    """Whether its batches come from the schedule. Otherwise it yields all data, until an optimizer
    steps in it."""
    started_by: CallStack = ()
    number: int | None = None
    """How many passes with optimizer steps precede it. It is None until its own first step."""
    drawn: int = 0
    received: int = 0
    """How many of the drawn batches the program has received. The others are being loaded."""
    is_direct: bool = False
    """False if another sampler wraps the loader's, to repeat it or to skip batches. It then cannot
    be lengthened."""
    is_exhausted: bool = False
    """Whether all its batches have been drawn."""
    is_closed: bool = False
    """Whether the program has asked for a batch after the last one."""
    is_evaluation: bool = False
    """Whether gradients were disabled when the program received its latest batch."""
    received_at_steps: list[int] = field(default_factory=list)
    """The first two different values that `received` had at optimizer steps."""
    sizes: dict[int, int] = field(default_factory=dict)
    """The positions in each shared batch that is being loaded, by its number from 1."""
    uncounted: list[int] = field(default_factory=list)
    """The sizes of the received batches that do not count as trained on yet."""

    def record_mode(self, is_grad_enabled: bool) -> None:
        """Records the mode in which the program has received a batch."""
        self.is_evaluation = not is_grad_enabled

    def share(self) -> None:
        """Takes the remaining batches from the schedule."""
        self.is_shared = True

    def close(self) -> None:
        """Ends the pass, whose loader then reports the length that it has really had."""
        self.is_closed = True
        if self.is_direct:
            self.loader.report_length(self.received)


class PassTracker:
    """Follows which batch of which pass the program is training on."""

    def __init__(self) -> None:
        self.current: Pass | None = None
        """The latest pass over the training loader in which an optimizer has stepped."""
        # The pass that has just yielded a batch, and the number of batches that it has yielded.
        self._last_drawn: tuple[Pass, int] | None = None
        # By iterator, the batches that have been drawn but not received, in the same form.
        self._in_flight: weakref.WeakKeyDictionary[Any, deque[tuple[Pass, int]]] = (
            weakref.WeakKeyDictionary()
        )
        # By iterator, the pass of the batch that it has returned last.
        self._latest: weakref.WeakKeyDictionary[Any, Pass] = weakref.WeakKeyDictionary()
        self._passes = 0  # with optimizer steps
        self._lookahead: int | None = None  # the batches that the program fetches ahead, if known

    @property
    def trained(self) -> int:
        """The batches of the current pass, up to the one being trained on.

        Some loaders fetch one batch ahead.
        """
        current = self.current
        if current is None:
            return 0
        if self._lookahead and current.is_direct and not current.is_closed:
            return current.received - self._lookahead
        return current.received

    def on_reset(self, iterator: Any) -> None:
        """Forgets the batches in flight when an iterator with persistent workers starts again."""
        self._in_flight.pop(iterator, None)

    def on_yielded(self, source: Pass) -> None:
        """Counts a batch that a sampler is about to yield. `on_drawn` then finds its iterator."""
        source.drawn += 1
        self._last_drawn = source, source.drawn

    def on_drawn(self, iterator: Any) -> None:
        """Assigns the batch that was just drawn to the `iterator` of a DataLoader."""
        drawn = self._last_drawn
        self._last_drawn = None
        if drawn is not None:
            source, _ = drawn
            source.is_direct = iterator._index_sampler is source.loader.sampler()
            self._in_flight.setdefault(iterator, deque()).append(drawn)

    def on_received(self, iterator: Any) -> Pass | None:
        """Records that `iterator` has returned a batch, and returns its pass if that is known."""
        in_flight = self._in_flight.get(iterator)
        if not in_flight:
            return None
        latest, received = in_flight.popleft()
        latest.received = received
        self._latest[iterator] = latest
        return latest

    def pass_of(self, iterator: Any) -> Pass | None:
        """Returns the pass of the batch that `iterator` has returned last."""
        return self._latest.get(iterator)

    def on_step(self, stepped: Pass) -> None:
        """Records an optimizer step on batches of the pass `stepped`."""
        if stepped.number is None:
            stepped.number = self._passes
            self._passes += 1
        self.current = stepped
        counts = stepped.received_at_steps
        if len(counts) < 2 and stepped.received not in counts:
            counts.append(stepped.received)
            # A skipped step, as of a GradScaler, resembles fetching ahead. A later pass corrects
            # that.
            if len(counts) == 2 and stepped.is_direct and self._lookahead != 0:
                self._lookahead = _estimate_lookahead(*counts)


def _estimate_lookahead(first: int, second: int) -> int | None:
    """Returns 1 if a program fetches a batch ahead, or else 0.

    The arguments are the numbers of batches that it had received at its first two steps.

    Returns None if steps have been skipped before the first one, and the answer cannot be known.
    """
    batches_per_step = second - first
    if batches_per_step > 1:  # gradient accumulation
        return int(first % batches_per_step == 1)
    if first > 2:
        return None
    return first - 1


def create_schedule(
    batchings: Mapping[int, Batching], shares: Mapping[int, float]
) -> SampleSchedule:
    """Returns the schedule with which the initial ranks start. It adapts to their speeds by itself.

    It begins with the planned `shares`, so that a resumed program skips the batches on which it has
    trained before.
    """
    size = max(batching.positions for batching in batchings.values())
    batch_sizes = {rank: batching.batch_size for rank, batching in batchings.items()}
    step_times = {
        rank: batch_size / shares.get(rank, 1.0) for rank, batch_size in batch_sizes.items()
    }
    slowest = max(step_times.values())
    speeds = {rank: (batch_sizes[rank], step_times[rank] / slowest) for rank in batch_sizes}
    schedule = SampleSchedule.create((size, 0), (size, 1), None, batch_sizes)
    return replace(schedule, speeds=speeds)


class SharedEpochs:
    """This rank's share of the training data.

    Only the thread that iterates over the loader uses it.

    Args:
        loader: The training loader.
        seed: The seed of the order of the samples, which all ranks have in common.
        share: This rank's expected fraction of an epoch.
        tracker: Knows the pass that the program is training on.
        growth: Chooses the size of the batches.
        is_flexible: Returns whether any rank has trained on more than its `length` in a pass.
        may_exceed_length: Returns whether this rank's program may be offered more than that.
        is_over: Returns whether the run has ended, and the program should follow soon.
    """

    def __init__(
        self,
        loader: LoaderInfo,
        seed: int,
        share: float,
        tracker: PassTracker,
        growth: BatchGrowth,
        *,
        is_flexible: Callable[[], bool],
        may_exceed_length: Callable[[], bool],
        is_over: Callable[[], bool],
    ):
        self.key = loader.key
        self.batch_size = loader.batch_size
        self._batches = loader.batches
        self.share = share
        self.length = max(1, round(share * loader.batches))
        """The number of batches that the program is told to expect in a pass."""
        self.growth = growth
        self.has_divided_evaluation = False
        """Whether the program has read a whole shared pass without training on it."""
        self.extra_samples = 0
        """By how many samples the received batches have exceeded the program's batch size."""
        self._counts_batches: bool | None = None  # whether the program stops at `length` by itself
        self._accepts_short_pass = True
        self._ends_passes_early = False
        self._is_over = is_over
        self._is_flexible = is_flexible
        self._may_exceed_length = may_exceed_length
        self._seed = seed
        self._tracker = tracker
        self._cursor: SampleCursor | None = None
        self._epoch_size = loader.batching.positions
        self.first_epoch = 0
        """The epoch of the run in which this rank has joined."""
        self._last_shared: Pass | None = None

    @property
    def epochs(self) -> float:
        """The progress of the program in epochs. It is an integer only at the end of a pass."""
        current = self._tracker.current
        trained = self._tracker.trained
        if current is None or current.number is None:
            return 0.0
        if current.is_closed or trained == self.length:
            return current.number + 1.0
        return current.number + min(MAX_OPEN_PASS_PROGRESS, trained / self.length)

    @property
    def rounded_share(self) -> float:
        """The fraction of an epoch that `length` batches are."""
        return self.length / self._batches

    @property
    def exceeds_length(self) -> bool:
        """Whether the program has taken more batches in its current pass than `length`."""
        return self._tracker.trained > self.length

    def is_cut_short(self) -> bool:
        """Returns whether passes end after their first batch, because the run is over."""
        return self._accepts_short_pass and self._is_over()

    def is_trainer(self, stack: CallStack) -> bool:
        """Returns whether `stack` has started the latest training pass, and counts its batches.

        A `for` loop does not qualify, because one loop often serves training and evaluation.
        """
        current = self._tracker.current
        return bool(self._counts_batches) and current is not None and current.started_by == stack

    def start(self, context: RankContext, first_pass: Pass | None, has_joined: bool) -> None:
        """Starts drawing from the run's schedule.

        What the `first_pass` has drawn counts as this rank's.
        """
        run_state = context.run_state
        assert context.shared_data is not None and run_state.sample_schedule is not None
        cursor = SampleCursor(context.replica.counters, lambda: run_state.sample_schedule)  # type: ignore[arg-type]
        self._epoch_size = run_state.sample_schedule.dataset[0]
        if has_joined:
            self.first_epoch = count(run_state.sample_schedule.trained) // self._epoch_size
        elif first_pass is not None:  # a resumed program has drawn all batches that it skips
            cursor.draw(first_pass.drawn * self.batch_size, self._epoch_size)
            cursor.mark_trained(first_pass.received * self.batch_size)
        self._cursor = cursor
        context.shared_data.report_from(cursor)
        self._last_shared = first_pass

    def initial_order(
        self, loader: LoaderInfo, rank: int, shares: Mapping[int, float]
    ) -> Iterator[Any]:
        """Yields all batches of the first epoch, beginning with this rank's.

        It serves the passes that begin before the first step, when there is no schedule yet.
        """
        schedule = create_schedule(dict.fromkeys(shares, loader.batching), shares)
        begin, _ = schedule.extended(rank, 1).queue(rank)[0]
        first = begin // self.batch_size
        for offset in range(self._batches):
            yield loader.batch((first + offset) % self._batches, self._seed)

    def iterate(self, current: Pass, all_batches: Iterator[Any]) -> Iterator[Any]:
        """Yields the indices of each batch of a pass, from `all_batches` until it is shared."""
        while True:
            # The first optimizer step in a pass makes it shared, so this is checked every time.
            batch = self._draw(current) if current.is_shared else next(all_batches, None)
            if batch is None:
                current.is_exhausted = True
                return
            self._tracker.on_yielded(current)
            yield batch

    def on_received(self, received: Pass) -> int:
        """Records the latest batch of a shared pass, and returns the newly counted samples."""
        received.uncounted.append(received.sizes.pop(received.received, self.batch_size))
        # Other code than the training loop may read the loader, to evaluate on it for example.
        current = self._tracker.current
        if received.is_direct and current is not None and current.started_by != received.started_by:
            return 0
        if self._counts_batches is None:
            self._counts_batches = not is_called_by_for_loop()
            self._accepts_short_pass = not received.is_direct or is_end_handled()
        return self.count_trained(received)

    def count_trained(self, trained: Pass) -> int:
        """Counts the received batches of a pass as trained on, and returns their samples."""
        assert self._cursor is not None
        samples = sum(trained.uncounted)
        self.extra_samples += samples - len(trained.uncounted) * self.batch_size
        trained.uncounted.clear()
        self._cursor.mark_trained(samples)
        return samples

    def samples_left(self, schedule: SampleSchedule) -> int:
        """Returns what all ranks have yet to train on until the end of the program's epoch."""
        current = self._tracker.current
        assert current is not None and current.number is not None
        return self._epoch_end(current.number) - count(schedule.trained)

    def update_batch_size(self, schedule: SampleSchedule) -> None:
        """Adapts the size of the next batches, if the program takes no more than `length`."""
        current = self._tracker.current
        if current is None or not current.loader.accepts_other_sizes:
            return
        if current.is_direct and not self._counts_batches and self._may_exceed_length():
            return
        samples_left = self.samples_left(schedule)
        batches_left = self.length - current.received
        while batches_left < UPDATE_INTERVAL_STEPS:  # the size also applies to the next pass
            samples_left += self._epoch_size
            batches_left += self.length
        if self._ends_passes_early:  # what the program skips on purpose is not made up for
            samples_left = round(batches_left * self.batch_size / self.share)
        self.growth.update(schedule, samples_left, batches_left)

    def _epoch_end(self, pass_number: int) -> int:
        return (self.first_epoch + pass_number + 1) * self._epoch_size

    def _draw(self, current: Pass) -> Any:
        """Returns the next batch of a shared pass, or None at its end."""
        cursor = self._cursor
        previous = self._last_shared
        assert cursor is not None
        if current is not previous:
            self._last_shared = current
            if previous is not None:
                self._leave_pass(previous, cursor)
        if current.drawn and self._is_complete(current, cursor):
            return None
        size = self.growth.size
        drawn = cursor.draw(size)
        if drawn:
            current.sizes[current.drawn + 1] = size
            return current.loader.batch_at(drawn, self._epoch_size, self._seed)
        # A rank that has just joined is not in the schedule until the next round.
        number = self.first_epoch * self._batches + current.drawn % self._batches
        return current.loader.batch(number, self._seed)

    def _leave_pass(self, previous: Pass, cursor: SampleCursor) -> None:
        """Called when another pass than `previous` begins to draw."""
        # A wrapper that repeats the sampler still delivers what the previous pass has drawn.
        if previous.is_exhausted and not previous.is_direct:
            return
        # The batches that were loaded ahead or not trained on are drawn again.
        cursor.rewind(keep=0)
        if previous.uncounted:
            cursor.reset_prefetch_estimate()
            if 1 < self.length <= previous.received < self._batches:
                self.has_divided_evaluation = True
        elif not previous.is_closed and previous.received == self.length:
            self._counts_batches = True
        if previous.number is not None:
            self._ends_passes_early = not previous.is_closed and previous.received < self.length

    def _is_complete(self, current: Pass, cursor: SampleCursor) -> bool:
        """Returns whether a shared pass ends after the batches that it has drawn."""
        if self.is_cut_short():
            return True
        if current.number is None or not current.is_direct:
            return current.drawn >= self.length
        epoch_end = self._epoch_end(current.number)
        if self._is_flexible() or current.drawn > self.length:
            # The pass lasts until the schedule has nothing left for this rank in this epoch.
            if cursor.next_position() is None:
                return False
            return not cursor.peek(self.batch_size, epoch_end)
        if current.drawn < self.length:
            return False
        # The pass has its announced length. Exceeding it may break the program, so it needs a
        # large enough surplus.
        if not self._may_exceed_length():
            return True
        surplus_batches = max(MIN_SURPLUS_BATCHES, round(MIN_SURPLUS_SHARE * self.length))
        surplus = surplus_batches * self.batch_size
        return count(cursor.peek(surplus, epoch_end)) < surplus
