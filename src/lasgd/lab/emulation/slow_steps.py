"""Applies `--condition` within a real rank, so that a few cores can emulate many slow machines.

`SlowStepEmulator` pads local steps with sleep, and `RankEmulator` connects it to a script that has
called `attach`. `with_delays` slows down the rank's transport.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace

from lasgd.elastic.handle import Averaging
from lasgd.elastic.progress.config import AveragingConfig
from lasgd.errors import InternalError
from lasgd.lab.emulation.cluster.spec import ClusterSpec
from lasgd.lab.emulation.delayed_transport import DelayedTransport, EmulatedLink
from lasgd.launcher.processes.rank_main import SUPERVISOR_PID_VARIABLE
from lasgd.system import devices


class SlowStepEmulator:
    """Sleeps on the training thread, so that steps take as long as a `ClusterSpec` specifies.

    The training thread calls `begin()` before the forward pass and `wait_step_end()` after the
    backward pass.

    With `step=`, the target duration is step_s times the step's slowdown factor. Without it, the
    target is the compute time times that factor. Stalls are added at the start of the step. A step
    that computes for longer than its target counts as an overrun, and a run with many overruns does
    not represent the described cluster.

    Time spent waiting for the network does not count as compute time. Steps are timed on the host,
    so with a GPU, synchronize before calling `wait_step_end()`.
    """

    steps: int
    """The number of completed local steps."""
    overruns: int
    """The number of steps whose computation exceeded the target duration."""

    def __init__(
        self,
        spec: ClusterSpec,
        rank: int,
        world_size: int,
        seed: int,
        *,
        local_step: int = 0,
        waited_s: Callable[[], float] = lambda: 0.0,
        clock: Callable[[], float] = time.perf_counter,
        sleep: Callable[[float], None] = time.sleep,
    ) -> None:
        """Creates the emulator of one rank.

        `local_step` is the index of the next step, so that a resumed run continues the same
        sequence of stalls. `waited_s` returns the total time for which forward and backward passes
        have waited for the network.

        Raises ConfigurationError if a straggler in `spec` is not one of `world_size` ranks.
        """
        self.steps = 0
        self.overruns = 0
        self._spec = spec
        self._rank = rank
        self._local_step = local_step
        self._times = spec.step_times(world_size, seed)
        self._factor = 1.0  # the slowdown of the current step
        self.is_idle = not (spec.step_s or spec.stall_probability or rank in self._times.stragglers)
        """Whether the spec adds no delay to this rank's steps."""
        self._clock = clock
        self._sleep = sleep
        self._waited_s = waited_s
        self._start_s: float | None = None
        self._waited_before_s = 0.0  # `waited_s()` when the step began
        self._stalled_s = 0.0

    def begin(self) -> None:
        """Starts timing a local step.

        Call it before the forward pass; a second call restarts the timing.
        """
        if self.is_idle:
            return
        self._start_s = self._clock()
        self._waited_before_s = self._waited_s()
        self._factor = self._times.slowdown(self._rank, self._local_step)
        self._stalled_s = self._times.stalled_s(self._rank, self._local_step)

    def _computed_s(self, start_s: float) -> float:
        """Returns the current step's compute time so far, without network waits."""
        return self._clock() - start_s - self._network_s()

    def _network_s(self) -> float:
        return self._waited_s() - self._waited_before_s

    def _sleep_to(self, start_s: float, length_s: float) -> None:
        """Sleeps until the current step has lasted `length_s` plus its stall and network waits."""
        # The end is counted from the step's own beginning, so that waking up late lengthens one
        # step and not the next. On Linux, time.sleep wakes up 0.1 ms late if a core is free
        # (median; 0.2 ms at the 90th percentile), and milliseconds late otherwise. Busy waiting
        # would take a core from the other ranks.
        deadline_s = start_s + self._network_s() + self._stalled_s + length_s
        while (remaining_s := deadline_s - self._clock()) > 0:
            self._sleep(remaining_s)

    def wait_step_end(self) -> None:
        """Sleeps until the local step has reached its target duration.

        Raises InternalError without a `begin()`.
        """
        if self.is_idle:
            self.steps += 1
            return
        if self._start_s is None:
            raise InternalError(
                f"rank {self._rank}: wait_step_end() without begin() at local step "
                f"{self._local_step}"
            )
        computed_s = self._computed_s(self._start_s)
        if self._spec.step_s is None:
            target_s = computed_s * self._factor
        else:
            target_s = self._spec.step_s * self._factor
            if computed_s > target_s:
                self.overruns += 1
        self._sleep_to(self._start_s, max(computed_s, target_s))
        self.steps += 1
        self._local_step += 1
        self._start_s = None


def with_delays(config: AveragingConfig, condition: ClusterSpec, ranks: int) -> AveragingConfig:
    """Returns a `config` whose transport emulates the link of `condition` in user space."""
    assert condition.link is not None
    link = EmulatedLink(condition.link, ranks)
    factory = config.transport_factory
    return replace(config, transport=lambda *arguments: DelayedTransport(factory(*arguments), link))


class RankEmulator:
    """Slows down the steps of a rank. It does nothing if the condition has no slow steps."""

    def __init__(self, averaging: Averaging, condition: ClusterSpec, world_size: int, seed: int):
        runtime = averaging.runtime
        self._device = next(averaging.model.parameters()).device
        # A restarted rank has a new number, but emulates the same machine as the rank it replaces.
        machine = averaging.rank
        if SUPERVISOR_PID_VARIABLE in os.environ:
            machine = int(os.environ["LOCAL_RANK"])
        self._padding = SlowStepEmulator(
            condition,
            machine,
            world_size,
            seed,
            local_step=runtime.counters.local_steps,
            waited_s=lambda: runtime.counters.waited_s,
        )

    @property
    def overrun_fraction(self) -> float:
        """The fraction of steps that computed for longer than their emulated duration."""
        return self._padding.overruns / max(1, self._padding.steps)

    @contextmanager
    def slowed_down(self) -> Iterator[None]:
        """Makes the forward and backward passes in the block take their emulated duration."""
        self._padding.begin()
        yield
        self._wait_device()
        self._padding.wait_step_end()

    def _wait_device(self) -> None:
        # Padding measures time on the host. Without padding, nothing needs to synchronize.
        if not self._padding.is_idle:
            devices.wait_device(self._device)
