"""Decides whether the residual and the latest mean of a GPU model are on the GPU or on the host.

Rounds are faster on the GPU, but its memory belongs to the script. Each rank decides once and by
itself, because the results do not depend on the place.
"""

from __future__ import annotations

from lasgd.library.common import devices
from lasgd.library.common.errors import ConfigurationError
from lasgd.library.core.replica.fragment_store import estimate_device_bytes
from lasgd.library.core.tensors.flat_layout import FlatLayout

MAX_USE = 0.75
"""The fraction of the GPU's memory that the process may reach with the averages. The rest is a
margin for longer samples and for evaluations."""
MAX_SHARE_BEFORE_TRAINING = 0.05
"""The fraction that the averages may take while the needs of the script are unknown."""


def should_offload(layout: FlatLayout, averages_on: str, fragments: int) -> bool:
    """Returns whether a new replica keeps its averages on the host, and its model on a GPU.

    Raises ConfigurationError if the averages must be on a device that does not support that.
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
    memory = devices.read_memory(device)
    if memory is None:
        return True
    needed_bytes = estimate_device_bytes(layout, fragments)
    if needed_bytes > MAX_SHARE_BEFORE_TRAINING * memory.capacity_bytes:
        return True
    return memory.peak_reserved_bytes + needed_bytes > MAX_USE * memory.capacity_bytes
