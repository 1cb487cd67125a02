"""Applies `--condition` within a real rank, whose script has called `attach`."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

from lasgd.emulation.cluster.spec import ClusterSpec
from lasgd.emulation.delayed_transport import DelayedTransport, EmulatedLink
from lasgd.emulation.slow_steps import SlowStepEmulator
from lasgd.launcher.processes.rank_process import SUPERVISOR_PID_VARIABLE
from lasgd.library.common import devices
from lasgd.library.config.averaging_config import AveragingConfig
from lasgd.library.runtime.averaging import Averaging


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
        # A restarted rank has a new number, but emulates the same machine as the one it replaces.
        machine = averaging.rank
        if SUPERVISOR_PID_VARIABLE in os.environ:
            machine = int(os.environ["LOCAL_RANK"])
        ddp = runtime.workers.ddp
        self._padding = SlowStepEmulator(
            condition,
            machine,
            world_size,
            seed,
            local_step=runtime.counters.local_steps,
            waited_s=lambda: 0.0 if ddp is None else ddp.waited_s,
        )
        if ddp is not None:
            # DDP sends gradients during the backward pass, which must be slowed down as well.
            ddp.on_bucket(self._wait_bucket)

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

    def _wait_bucket(self) -> None:
        self._wait_device()
        self._padding.wait_gradient_ready()

    def _wait_device(self) -> None:
        # Padding measures time on the host. Without it, nothing needs to synchronize.
        if not self._padding.is_idle:
            devices.wait_device(self._device)
