"""Keeps the averages of a GPU model on the GPU while it has room for them, and else on the host.

Rounds are much faster on the GPU, but its memory belongs to the script. The averages therefore
begin on the host, in memory that is not pinned, until training has shown what it needs. Each rank
decides by itself, because the mean has the same bits in both places.
See docs/reference/systems.md#gpu-memory.
"""

from __future__ import annotations

from collections.abc import Callable

import torch

from lasgd.averaging.model.fragment_store import estimate_bytes
from lasgd.averaging.reducer import Reducer
from lasgd.averaging.tensors.host_fallback import HostFallback
from lasgd.errors import ConfigurationError
from lasgd.system import devices

MEASURED_STEPS = 2
"""The first step creates the optimizer's state, so only the second step shows the peak."""
MAX_USE = 0.75
"""The averages move to the GPU if the peak, with them, is below this fraction of its memory. The
rest is a margin for longer samples, evaluations and fragmentation."""
MAX_LATER_USE = 0.9
"""They return to the host if the peak grows beyond this fraction, before the script runs out."""


class Placement:
    """The training thread decides where the averages belong, and the communicator moves them."""

    def __init__(self, reducer: Reducer, is_forced: bool, warn: Callable[[str], None]):
        """Takes over the replica of `reducer`. If it `is_forced`, it assumes that there is room."""
        self._reducer = reducer
        self._replica = reducer.replica
        self._warn = warn
        self._device = self._replica.layout.device
        self._fallback = HostFallback()
        self._is_forced = is_forced
        self.wants_device = False
        """True from the decision for the GPU until the move has ended."""
        self.is_decided = False
        """False while the script's peak memory is still being measured."""
        self._replica.fences.set_fallback(self._fallback)

    def decide(self) -> bool:
        """Chooses the place if the peak has just become known. It does not synchronize the GPU."""
        if self.is_decided or self._replica.counters.local_steps < MEASURED_STEPS:
            return False
        n_bytes = estimate_bytes(self._replica.layout, len(self._replica.fragments))
        self.wants_device = self._is_forced or has_room(self._device, n_bytes, MAX_USE)
        self.is_decided = True  # last, because the communicator reads both
        return True

    def move_if_due(self) -> None:
        """Moves the averages if they are in the wrong place. Call it between two rounds."""
        if not self.is_decided:
            return
        fences = self._replica.fences
        is_first_call = not fences.may_pin
        fences.may_pin = True
        if self.wants_device:
            try:
                self._move(to_host=False)
            except RuntimeError as error:
                if not devices.is_out_of_memory(error):
                    raise
                self._warn("the GPU has run out of memory, so the averages stay on the host")
            # Only now, so that a description names the GPU during the move too.
            self.wants_device = False
        elif not fences.is_on_host and self._is_short_of_memory():
            self._move(to_host=True)
            self._warn("the GPU is running out of memory, so the averages have moved to the host")
        if fences.is_on_host and is_first_call:
            self._move(to_host=True)  # into pinned memory

    def _is_short_of_memory(self) -> bool:
        if self._fallback.has_run_out:
            return True
        return not self._is_forced and not has_room(self._device, 0, MAX_LATER_USE)

    def _move(self, to_host: bool) -> None:
        with self._replica.fences.side_stream():
            self._replica.store.move(to_host)
            self._reducer.follow_replica()


def may_use_device(device: torch.device, averages_on: str) -> bool:
    """Returns whether the averages may be on a GPU. Raises ConfigurationError if they must be."""
    if device.type == "cpu" or averages_on == "host":
        return False
    is_possible = devices.can_average_on(device)
    if not is_possible and averages_on == "device":
        raise ConfigurationError(
            f"averages_on='device' is not possible on {devices.device_name(device)}, because it "
            "needs float64, denormal numbers and a second stream. Use 'auto'"
        )
    return is_possible


def has_room(device: torch.device, n_bytes: int, max_use: float) -> bool:
    """Returns whether the peak, with `n_bytes` more, is within a fraction of the GPU's memory."""
    memory = devices.read_memory(device)
    return memory is not None and memory.peak_bytes + n_bytes <= max_use * memory.capacity_bytes
