"""One rank's progress through the samples that the shared `SampleSchedule` assigns to it.

The training thread draws samples and marks them as trained, and the communicator reports that. They
need no lock:
 1. Each thread replaces the immutable values that it owns, and only reads those of the other.
 2. The cursor remembers positions, not offsets into a queue, so it stays correct when a round
    changes the queue.
 3. A report that misses the latest step only delays its effect until the next round.

A reservation is an estimate, and `draw` does not stop at its end. To make it binding, a rank would
have to wait for a late round (docs/design/0023-sample-schedule.md).
"""

from __future__ import annotations

import math
from collections.abc import Callable

from lasgd.library.core.samples.ranges import Ranges, count, covered_prefix, split, subtract, union
from lasgd.library.core.samples.sample_schedule import SamplerReport, SampleSchedule
from lasgd.library.core.status.rank_counters import RankCounters

RESERVED_ROUNDS = 2.0
"""A rank reserves the samples that it needs for this multiple of the longest recent time between
two rounds."""

ROUND_TIME_DECAY = 0.9
"""The factor by which that longest time decays in each round."""


class SampleCursor:
    """Draws a rank's sample positions without waiting for rounds, and tracks their training."""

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
        """Positions that this rank has trained on, sorted. It contains all that no round has
        confirmed yet."""
        self._drawn: Ranges = ()  # sorted, including the trained ones
        self._untrained: Ranges = ()  # in the order drawn
        self._available: Ranges = ()  # in training order
        self._shared: SampleSchedule | None = None
        # with the future epochs that this rank has needed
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
        """Returns this rank's next `samples` positions, but stops at one that is `end` or more."""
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
