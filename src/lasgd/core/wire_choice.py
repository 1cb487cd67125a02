"""`wire="auto"`: chooses between fp32 and a coarse wire format, from how late averages are."""

from __future__ import annotations

LATE = 5.0
"""Local steps that the whole vector takes on its way in fp32, from which on a coarse format is tried. Below, younger
averages gain nothing that could be measured (docs/experiments.md), and coding them takes time."""

GAIN = 0.7
"""The largest share of the delay that may be left with a coarse format. If more is left, latency makes averages late,
not bytes, and fp32 does as well."""

EARLY = 0.5
"""Local steps below which a coarse format is given up again, because the link has become faster."""


LOW_PRECISION = "int8"


class WireChoice:
    """Changes its mind rarely: a format is tried once for a network, and kept if it helps."""

    def __init__(self) -> None:
        self.wire = "fp32"
        self._in_fp32 = 0.0  # the delay that made it try a coarse format
        self._useless_at = 0.0  # the delay at which a coarse format did not help; 0: not known

    def take(self, delay: float) -> bool:
        """Takes in how many local steps the whole vector is on its way at present. Returns whether to change format."""
        before = self.wire
        if before == "fp32":
            is_new = not self._useless_at or delay > 2 * self._useless_at
            if delay >= LATE and is_new:
                self.wire, self._in_fp32 = LOW_PRECISION, delay
        elif delay > GAIN * self._in_fp32:
            self.wire, self._useless_at = "fp32", self._in_fp32
        elif delay < EARLY:
            self.wire, self._useless_at = "fp32", 0.0
        return self.wire != before
