"""Measures the CPU time that rounds take from training, by which core/round_pace.py spaces them."""

from __future__ import annotations

import time

from lasgd.library.communication.rendezvous.group import RankGroup
from lasgd.library.core.flat_layout import FlatLayout

MAX_UNMEASURED_ELEMENTS = 2**27
"""Smaller models are averaged as often as the link allows, which is how their defaults were
tuned."""

GLOO_S_PER_BYTE = 1.2e-9
ZEROMQ_S_PER_BYTE = 12e-9
"""The approximate CPU seconds in which a transport sends one byte and receives another. Its threads
have no portable clock."""


class RoundCost:
    """The CPU time of the communicator and its transport. Used by the communicator thread."""

    def __init__(self, group: RankGroup):
        self._group = group
        self._previous: tuple[float, int] | None = None  # the thread's time and the bytes sent

    def measure_s(self, layout: FlatLayout) -> float:
        """Returns the CPU seconds since the previous call, or 0 if they should not matter."""
        # A rank that trains on a GPU has cores to spare, and would only learn less from pauses.
        if layout.device.type != "cpu" or layout.size <= MAX_UNMEASURED_ELEMENTS:
            return 0.0
        thread_s = time.thread_time()
        bytes_sent = self._group.bytes_sent
        previous_s, previous_bytes = self._previous or (thread_s, bytes_sent)
        self._previous = thread_s, bytes_sent
        is_encrypted = bool(self._group.links())  # Gloo reports no links
        s_per_byte = ZEROMQ_S_PER_BYTE if is_encrypted else GLOO_S_PER_BYTE
        return thread_s - previous_s + s_per_byte * max(0, bytes_sent - previous_bytes)
