"""Padding of local steps: ranks sleep, so that a few cores can stand for many machines, some of them slow.

The training thread calls `begin()` before the forward pass and `wait_step_end()` after the backward pass; the step boundary
is not padded. If gradients are averaged during the backward pass, it also calls `wait_gradient_ready()` whenever some of them
are ready.
"""

from __future__ import annotations

import statistics
import time
from collections import deque
from collections.abc import Callable

from lasgd.errors import ProtocolError
from lasgd.lab.cluster.compute_models import is_stalled
from lasgd.lab.cluster.spec import ClusterSpec


def stall_s(condition: ClusterSpec, seed: int, rank: int, local_step: int) -> float:
    """Seconds for which `rank` stalls in its step number `local_step`; always the same for the same arguments."""
    stalls = is_stalled(condition.stall_probability, seed, rank, local_step)
    return condition.stall_s if stalls else 0.0


class StepPadding:
    """Makes one rank's forward and backward passes last as long as the condition says. For the training thread only.

    With `step=`, a step lasts step_s times the rank's straggler factor. With a straggler factor alone, it lasts that
    many times as long as it computed. A stall makes it longer still. If a step computes for longer than it should last,
    it is not shortened but counted as an overrun; a run with many overruns says nothing about the condition.

    A slow machine is slow from the beginning of a step to its end, so `wait_gradient_ready()` stretches a step in proportion.
    If a gradient is ready after u seconds of a step that computes for c seconds, its all-reduce may begin after
    u * (padded length / c) seconds. As c is not known at that moment, the median of the latest nine steps is taken;
    the first step is stretched only at its end. A stall comes first in its step, before all these moments.

    Seconds in which forward or backward waited for the network do not count as computing: they are neither stretched
    nor padded, and cause no overrun.

    Steps are timed on the host: with a GPU, synchronise before `wait_gradient_ready()` and `wait_step_end()`.
    """

    steps: int
    """Number of steps so far."""
    overruns: int
    """Number of steps that computed for longer than they should last."""

    def __init__(
        self,
        condition: ClusterSpec,
        rank: int,
        world_size: int,
        seed: int,
        *,
        local_step: int = 0,
        waited_s: Callable[[], float] = lambda: 0.0,
        clock: Callable[[], float] = time.perf_counter,
        sleep: Callable[[float], None] = time.sleep,
    ) -> None:
        """Raises ConfigurationError if the condition names a rank that is not among `world_size`.

        `local_step` is the number of the next step: above 0 in a resumed run, so that stalls go on where they were.
        `waited_s` returns the seconds for which forward and backward passes have waited for the network so far.
        """
        condition.check(world_size)
        self.steps = self.overruns = 0
        self._condition, self._rank, self._seed, self._local_step = condition, rank, seed, local_step
        self._factor = condition.factor(rank, world_size)
        self.is_idle = condition.step_s is None and self._factor == 1.0 and condition.stall_probability == 0.0
        """Whether the condition leaves this rank's steps as they are."""
        self._clock, self._sleep, self._waited_s = clock, sleep, waited_s
        self._begun_s: float | None = None
        self._waited_before_s = 0.0  # `waited_s()` when the step began
        self._slept_s = 0.0  # within the step
        self._stalled_s = 0.0
        self._recent_s: deque[float] = deque(maxlen=9)  # for how long the latest steps have computed

    def begin(self) -> None:
        """Marks the beginning of a step's forward pass; a second call before `wait_step_end()` starts the step again."""
        if not self.is_idle:
            self._begun_s, self._waited_before_s, self._slept_s = self._clock(), self._waited_s(), 0.0
            self._stalled_s = stall_s(self._condition, self._seed, self._rank, self._local_step)

    def wait_gradient_ready(self) -> None:
        """Within a step: sleeps until a machine as slow as the condition says would have come as far as this one has.

        Outside of a step it does nothing.
        """
        if self._begun_s is None:
            return
        computed_s = self._computed_s(self._begun_s)
        self._sleep_to(self._begun_s, max(computed_s, self._moment_s(computed_s)))

    def _moment_s(self, computed_s: float) -> float:
        if self._condition.step_s is None:
            return computed_s * self._factor
        if not self._recent_s:
            return computed_s
        padded_s = self._condition.step_s * self._factor
        return min(padded_s, computed_s * padded_s / statistics.median(self._recent_s))

    def _computed_s(self, begun_s: float) -> float:
        """Seconds for which this step has computed so far."""
        return self._clock() - begun_s - self._slept_s - self._network_s()

    def _network_s(self) -> float:
        return self._waited_s() - self._waited_before_s

    def _sleep_to(self, begun_s: float, length_s: float) -> None:
        """Sleeps until the step has lasted `length_s`, plus the time for which it stalls or waited for the network."""
        # The end is counted from the step's own beginning, so that waking up late lengthens one step and not the next.
        # On Linux, time.sleep wakes up 0.1 ms late if a core is free (median; 0.2 ms at the 90th percentile), and
        # milliseconds late if none is. Waiting without sleeping would take a core from the other ranks.
        deadline_s = begun_s + self._network_s() + self._stalled_s + length_s
        asleep_s = now_s = self._clock()
        while (left_s := deadline_s - now_s) > 0:
            self._sleep(left_s)
            now_s = self._clock()
        self._slept_s += now_s - asleep_s

    def wait_step_end(self) -> None:
        """After the backward pass: sleeps for the rest of the step. Raises ProtocolError without a `begin()`."""
        if self.is_idle:
            self.steps += 1
            return
        if self._begun_s is None:
            raise ProtocolError(f"rank {self._rank}: wait_step_end() without begin() at local step {self._local_step}")
        computed_s = self._computed_s(self._begun_s)
        if self._condition.step_s is None:
            least_s = computed_s * self._factor
        else:
            least_s = self._condition.step_s * self._factor
            self.overruns += computed_s > least_s
        self._sleep_to(self._begun_s, max(computed_s, least_s))
        self._recent_s.append(computed_s)
        self.steps += 1
        self._local_step += 1
        self._begun_s = None
