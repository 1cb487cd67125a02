"""Keeps the averages of a GPU model on the GPU while it has room for them, and else on the host.

Rounds are much faster on the GPU, but its memory belongs to the script. The averages therefore
begin on the host, until training has shown what it needs. Each rank decides by itself, because the
mean has the same bits in both places. See docs/design/0102-first-run-on-gpus.md.
"""

from __future__ import annotations

from collections.abc import Callable

import torch

from lasgd.averaging.model.fragment_store import estimate_bytes
from lasgd.averaging.model.replica import Replica
from lasgd.averaging.tensors.host_fallback import HostFallback
from lasgd.elastic.loop.plan import RunPlan
from lasgd.errors import ConfigurationError, format_bytes
from lasgd.runtime.lifecycle.component import RuntimeComponent
from lasgd.system import devices

MEASURED_STEPS = 2
"""The first step creates the optimizer's state, so only the second step shows the peak."""
MAX_USE = 0.75
"""The averages move to the GPU if the peak, with them, is below this fraction of its memory. The
rest is a margin for longer samples, evaluations and fragmentation."""
MAX_LATER_USE = 0.9
"""They return to the host if the peak grows beyond this fraction, before the script runs out."""


def begins_on_host(plan: RunPlan) -> bool:
    """Returns whether the averages of a GPU model are on the host before the first step.

    Raises ConfigurationError if `averages_on` is "device" and the device does not support that.
    """
    layout = plan.layout
    if layout.device.type == "cpu":
        return False
    if not _may_use_device(plan) or plan.algorithm.supports_fragments:
        return True
    # A baseline uses its replica on several threads, so it cannot move it later. Gradients and two
    # moments stand in for the script's peak.
    n_bytes = estimate_bytes(layout, plan.fragments) + 3 * layout.size * layout.dtype.itemsize
    return plan.config.averages_on == "auto" and not _has_room(layout.device, n_bytes, MAX_USE)


class Placement(RuntimeComponent):
    """The training thread decides where the averages belong, and the communicator moves them."""

    def __init__(self, plan: RunPlan, replica: Replica, on_moved: Callable[[], None]):
        self._plan = plan
        self._replica = replica
        self._on_moved = on_moved
        self._warn = plan.warn
        self._device = plan.layout.device
        self._fallback = HostFallback()
        self._wants_device = False
        self._is_forced = plan.config.averages_on == "device"
        self.is_decided = not (plan.algorithm.supports_fragments and _may_use_device(plan))
        """False while the script's peak memory is still being measured."""
        if not self.is_decided:
            replica.fences.set_fallback(self._fallback)

    def describe(self) -> str:
        """Says where the averages are, and how much memory they take."""
        is_on_device = self._wants_device or not self._replica.fences.is_on_host
        size = format_bytes(self._estimate_bytes())
        return f"the averages take about {size} {'on the GPU' if is_on_device else 'on the host'}"

    def step_done(self) -> None:
        """Chooses the place, once the peak is known. It does not synchronize the GPU."""
        if self.is_decided or self._replica.counters.local_steps < MEASURED_STEPS:
            return
        self.is_decided = True
        n_bytes = self._estimate_bytes()
        self._wants_device = self._is_forced or _has_room(self._device, n_bytes, MAX_USE)
        self._plan.inform(self.describe())

    def move_if_due(self) -> None:
        """Moves the averages if they are in the wrong place. Call it between two rounds."""
        if self._wants_device:
            try:
                self._move(to_host=False)
            except RuntimeError as error:
                if not devices.is_out_of_memory(error):
                    raise
                self._warn("the GPU has run out of memory, so the averages stay on the host")
            # Only now, so that `describe` names the GPU during the move too.
            self._wants_device = False
        elif not self._replica.fences.is_on_host and self._is_short_of_memory():
            self._move(to_host=True)
            self._warn("the GPU is running out of memory, so the averages have moved to the host")

    def _is_short_of_memory(self) -> bool:
        if self._fallback.has_run_out:
            return True
        may_move = self._plan.algorithm.supports_fragments and not self._is_forced
        return may_move and not _has_room(self._device, 0, MAX_LATER_USE)

    def _move(self, to_host: bool) -> None:
        with self._replica.fences.side_stream():
            self._replica.store.move(to_host)
            self._on_moved()

    def _estimate_bytes(self) -> int:
        return estimate_bytes(self._replica.layout, len(self._replica.fragments))


def _may_use_device(plan: RunPlan) -> bool:
    device = plan.layout.device
    if device.type == "cpu" or plan.config.averages_on == "host":
        return False
    is_possible = devices.can_average_on(device)
    if not is_possible and plan.config.averages_on == "device":
        raise ConfigurationError(
            f"averages_on='device' is not possible on {devices.device_name(device)}, because it "
            "needs float64, denormal numbers and a second stream. Use 'auto'"
        )
    return is_possible


def _has_room(device: torch.device, n_bytes: int, max_use: float) -> bool:
    memory = devices.read_memory(device)
    return memory is not None and memory.peak_bytes + n_bytes <= max_use * memory.capacity_bytes
