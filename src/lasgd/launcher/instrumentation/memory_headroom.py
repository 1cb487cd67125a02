"""Estimates how much more memory this process can use."""

from __future__ import annotations

import psutil
import torch

from lasgd.library.common import devices
from lasgd.library.system import host_memory

USABLE_FRACTION = 0.5
"""Only this fraction of the free memory counts, because later batches may hold longer samples, and
other ranks may run on the same machine."""


def memory_headroom(device: torch.device) -> float:
    """Returns the factor by which the peak memory may grow, on the host and on `device`."""
    capacity_bytes = host_memory.available_bytes() + psutil.Process().memory_info().rss
    headroom = _headroom(host_memory.peak_bytes(), capacity_bytes)
    if memory := devices.read_memory(device):
        headroom = min(headroom, _headroom(memory.peak_reserved_bytes, memory.capacity_bytes))
    return headroom


def _headroom(peak_bytes: int, capacity_bytes: int) -> float:
    return 1 + USABLE_FRACTION * (capacity_bytes - peak_bytes) / max(1, peak_bytes)
