"""Chooses the least compression with which the link carries the gradients. It has no I/O.

All ranks feed it the same measurements at the same pass, so they all choose the same.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from statistics import fmean

from lasgd.averaging.compression.stochastic import CODECS, bits_per_element
from lasgd.ddp.choice.decision import MIN_SHARE, TRIAL_ITERATIONS, may_be_faster
from lasgd.ddp.ranks.reports import IterationTimes
from lasgd.errors import ConfigurationError
from lasgd.system.user_input import read_variable

VARIABLE = "LASGD_GRADIENT_BITS"


def read_bits() -> int:
    """Returns the bits that the user has chosen, or 0. Raises ConfigurationError."""
    text = read_variable(VARIABLE)
    if text and text not in map(str, CODECS):
        raise ConfigurationError(f"{VARIABLE} should be 4 or 8, got {text!r}")
    return int(text or 0)


class BitsChoice:
    """The bits of the gradients while a run is not averaged."""

    def __init__(self, candidates: Sequence[int] = tuple(CODECS)):
        """`candidates` begins with the most bits."""
        self.bits = 0
        """A key of CODECS, or 0 for exact gradients."""
        self.compute_s = 0.0
        """The part of an iteration that does not wait."""
        self._candidates = candidates
        self._exact_s = deque[float](maxlen=TRIAL_ITERATIONS)
        self._compressed_s: list[float] = []
        self._has_failed = False

    def add_iteration(self, times: Sequence[IterationTimes]) -> None:
        """Adds one iteration of all nodes."""
        if times[0].kind == "switch":
            return
        self.compute_s = max(each.duration_s - each.wait_s for each in times)
        duration_s = fmean(each.duration_s for each in times)
        if times[0].kind == "exact":
            self._exact_s.append(duration_s)
        elif times[0].kind == "compressed" and len(self._compressed_s) < TRIAL_ITERATIONS:
            self._compressed_s.append(duration_s)
            is_complete = len(self._compressed_s) == TRIAL_ITERATIONS
            self._has_failed = is_complete and not may_be_faster(self._compressed_s, self._exact_s)

    def begin(self, transfer_s: float, wait_s: float, element_bits: float) -> None:
        """Chooses by the time in which exact gradients travel, and the part of it that is a wait.

        `element_bits` is the size of an exact element.
        """
        budget_s = transfer_s - wait_s + MIN_SHARE * self.compute_s
        if self._has_failed or transfer_s <= budget_s:
            return
        for bits in self._candidates:
            self.bits = bits
            if transfer_s * bits_per_element(CODECS[bits]) / element_bits <= budget_s:
                break

    def follow(self, is_waiting: bool) -> None:
        """Takes fewer bits if compressed steps still wait, and none if they were no faster."""
        if self._has_failed:
            self.bits = 0
        elif is_waiting:
            self.bits = self._candidates[-1]
