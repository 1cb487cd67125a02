"""Tracks which of a rank's external writes are pending, and which ones are repeated."""

from __future__ import annotations

import zlib
from collections.abc import Collection

from torch import Tensor

from lasgd.library.core.flat_layout import Section, TensorSlot
from lasgd.library.core.tensor_survey import TensorReport
from lasgd.library.core.write_detector import WriteDetector

REPEAT_STEPS = 10
"""A tensor is written repeatedly if a write follows within this many steps after the previous one
was averaged."""

REPEAT_COUNT = 3
"""A tensor is also written repeatedly if this many writes to it are pending."""

MAX_PERIOD_STEPS = 200
"""A tensor is written periodically after three writes that are on average at most this many
steps apart. Each write discards its outer momentum, which is worth tens of steps, so such a
parameter learns faster with the optimizer's own momentum."""

MAX_WAITED_STEPS = 50
"""The other ranks wait for a rank to make the same write until it has taken this many local steps
without it."""


class WriteReporter:
    """Tracks a rank's external writes until the ranks have averaged them.

    Call its methods under the replica's lock.
    """

    def __init__(self) -> None:
        self.first_seen: dict[str, int] = {}
        """The tensors with pending writes, each with the local step at which the communicator has
        learned of that."""
        # those with at least REPEAT_COUNT pending writes
        self._frequent: list[TensorSlot] = []
        self._initialized: list[str] = []
        self._digest = 0
        # the local steps at which each tensor's latest two writes were averaged
        self._averaged_steps: dict[str, list[int]] = {}
        # the counts of the writes that are being averaged
        self._in_survey: tuple[WriteDetector, Tensor] | None = None

    @property
    def has_writes(self) -> bool:
        """Whether the rank's weights contain writes that the other ranks may lack."""
        return bool(self.first_seen or self._initialized)

    def add_initialized(self, slots: Collection[TensorSlot], mean: Tensor) -> None:
        """Records writes to `slots` before the first step, whose result the flat `mean` holds."""
        for slot in slots:
            self._initialized.append(slot.name)
            self._digest = zlib.crc32(mean[slot.begin : slot.end].cpu().numpy().data, self._digest)

    def update(self, detector: WriteDetector, step: int) -> None:
        """Reads the writes that the training thread has reported."""
        self._frequent = []
        first_seen = {}
        for slot, count in zip(detector.slots, detector.read_reported(), strict=True):
            if count > 0:
                first_seen[slot.name] = self.first_seen.get(slot.name, step)
            if count >= REPEAT_COUNT:
                self._frequent.append(slot)
        self.first_seen = first_seen

        # Buffers are never amplified, so a rank can stop reporting them without the agreement of
        # the others.
        buffers = [slot.name for slot in self._frequent if slot.section is Section.BUFFER]
        detector.add_repeated(buffers)

    def begin_survey(self, detector: WriteDetector) -> TensorReport:
        """Returns the report of the pending writes. They stay pending until `finish_survey`."""
        self._in_survey = detector, detector.read_published()
        repeated = []
        periodic = []
        for name, step in self.first_seen.items():
            earlier = self._averaged_steps.get(name, [])
            if earlier and step - earlier[-1] < REPEAT_STEPS:
                repeated.append(name)
            if len(earlier) == 2 and step - earlier[0] <= 2 * MAX_PERIOD_STEPS:
                periodic.append(name)
        repeated += [slot.name for slot in self._frequent]
        return TensorReport(
            set(self.first_seen), repeated, set(self._initialized), self._digest, periodic=periodic
        )

    def finish_survey(self, averaged: Collection[str], step: int) -> None:
        """Records that the writes in the latest report are now in the mean.

        Later ones stay pending.
        """
        if self._in_survey is not None:
            detector, counts = self._in_survey
            detector.count_reset(counts)
        for name in averaged:
            earlier = self._averaged_steps.get(name, [])
            self._averaged_steps[name] = [*earlier[-1:], step]
        self.first_seen = {}
        self._initialized = []
        self._digest = 0
        self._in_survey = None
