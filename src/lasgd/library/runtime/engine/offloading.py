"""Decides whether the residual and the latest mean of a GPU model are on the GPU or on the host.

Rounds are faster on the GPU, but its memory belongs to the script, whose needs are unknown before
the first steps. With `averages_on="auto"`, they therefore move at most twice:

    host ── after a few steps, if there is room ──> GPU ── if memory becomes short ──> host

Each rank decides by itself, because the results do not depend on the place.
"""

from __future__ import annotations

import logging
import time
from enum import Enum

from lasgd.library.common import devices
from lasgd.library.common.errors import ConfigurationError
from lasgd.library.core.flat_layout import FlatLayout
from lasgd.library.core.fragment_store import estimate_device_bytes
from lasgd.library.core.replica import Replica
from lasgd.library.runtime.engine.averager import Averager

OBSERVED_STEPS = 3
"""After this many steps, the optimizer's state and the activations have been allocated."""

MAX_USE_AFTER_MOVING = 0.75
MAX_USE_WHILE_STAYING = 0.9
"""The fractions of the GPU's memory that the process may reach. The rest is a margin for longer
samples and for evaluations."""

CHECK_INTERVAL_S = 1.0


def starts_on_host(layout: FlatLayout, averages_on: str, fragments: int, may_move: bool) -> bool:
    """Returns whether a new replica offloads its averages to the host.

    Raises ConfigurationError if they must be on a device that does not support that.
    """
    device = layout.device
    if device.type == "cpu":
        return False
    if not devices.can_average_on(device):
        if averages_on == "device":
            raise ConfigurationError(
                f"averages_on='device' is not possible on {devices.device_name(device)}, because "
                "it needs float64, denormal numbers and a second stream. Use 'auto'"
            )
        return True
    if averages_on != "auto":
        return averages_on == "host"
    return may_move or not _has_room(layout, fragments)


def _has_room(layout: FlatLayout, fragments: int) -> bool:
    memory = devices.read_memory(layout.device)
    if memory is None:
        return False
    needed_bytes = memory.peak_reserved_bytes + estimate_device_bytes(layout, fragments)
    return needed_bytes <= MAX_USE_AFTER_MOVING * memory.capacity_bytes


class _Stage(Enum):
    OBSERVING = "on the host, until the script's needs are known"
    ON_DEVICE = "on the GPU, until its memory becomes short"
    SETTLED = "where they stay for the rest of the run"


class Offloading:
    """Moves one replica's averages between two rounds, on the communicator thread."""

    def __init__(self, replica: Replica, averager: Averager, may_move: bool):
        """With `may_move`, the replica must have been created as `starts_on_host` says."""
        self._replica = replica
        self._averager = averager
        self._stage = _Stage.SETTLED
        if may_move and devices.can_average_on(replica.layout.device):
            self._stage = _Stage.OBSERVING
        self._first_step: int | None = None
        self._checked_s = 0.0

    def update(self) -> None:
        """Moves the averages if that is due."""
        if self._stage is _Stage.SETTLED or self._averager.is_transferring:
            return
        if self._stage is _Stage.OBSERVING:
            self._move_if_room()
        elif time.perf_counter() >= self._checked_s + CHECK_INTERVAL_S:
            self._checked_s = time.perf_counter()
            self._offload_if_short()

    def _move_if_room(self) -> None:
        replica = self._replica
        steps = replica.counters.local_steps  # which a resumed run does not begin at 0
        if self._first_step is None:
            self._first_step = steps
        if steps < self._first_step + OBSERVED_STEPS:
            return
        self._stage = _Stage.SETTLED
        if not _has_room(replica.layout, len(replica.fragments)):
            self._report_short_memory()
            return
        try:
            self._move(to_host=False)
        except RuntimeError as error:
            if not devices.is_out_of_memory(error):
                raise
            self._report_short_memory()
            return
        self._stage = _Stage.ON_DEVICE
        devices.release_host_cache()

    def _offload_if_short(self) -> None:
        memory = devices.read_memory(self._replica.layout.device)
        if memory and memory.peak_allocated_bytes > MAX_USE_WHILE_STAYING * memory.capacity_bytes:
            self._stage = _Stage.SETTLED
            self._move(to_host=True)
            self._report_short_memory()

    def _move(self, to_host: bool) -> None:
        self._replica.store.move(to_host)
        self._averager.follow_replica()

    def _report_short_memory(self) -> None:
        logging.getLogger("lasgd").info(
            f"rank {self._replica.counters.rank}: the GPU's memory is short, so averaging uses the "
            "host's memory and the CPU"
        )
