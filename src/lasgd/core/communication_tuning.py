"""Chooses the fragment count and the wire format from measured round times (`fragments="auto"`, `wire="auto"`)."""

from __future__ import annotations

import math
import statistics
from collections import deque

MAX_FRAGMENTS = 20
"""The largest fragment count that `fragments="auto"` chooses."""


class FragmentCountTuner:
    """Chooses the number of fragments F that minimizes staleness, from the measured duration of rounds.

    A round that carries one of F fragments takes t(F) = a + b/F local steps, where a is due to latency and scheduling
    and b to bandwidth. With back-to-back rounds, an element is averaged every F t(F) steps and its mean arrives t(F)
    steps late. So the average age of a rank's information about the other ranks is

        F t(F) / 2 + t(F) = a F/2 + b/2 + a + b/F          steps, which is minimal at F = sqrt(2 b/a)

    More than D = a + b fragments gain nothing, because a mean is never applied before the next step boundary. So F =
    min(D, sqrt(2 b/a)), rounded up. That is D if only bandwidth limits rounds, and 1 if only latency does.

    The latency fraction q = a/D is estimated after a large change of F and discarded after a large change of D. While q
    is unknown, F = D, but a count above 1 at most doubles, because too many fragments take long to undo at high
    latency. Durations are medians of recent rounds with the current F, so a single slow round has no effect.
    """

    MIN_ROUNDS = 3
    MIN_COUNT_RATIO = 1.5
    """The factor by which the fragment count must change before latency can be distinguished from noise."""
    RESET_RATIO = 2.5
    """The latency estimate is discarded when the transfer time of the model changes by this factor."""

    def __init__(self, min_fragments: int = 1) -> None:
        """Creates a tuner that splits the model into at least `min_fragments` separately averaged fragments."""
        self.min_fragments = min_fragments
        self.steps = 0.0
        """The estimated time D to average the whole model in one round, in local steps; 0 until it is known."""
        self._count = 0
        self._recent: deque[float] = deque()  # round times at the current F, in local steps
        self._previous: tuple[int, float] | None = None  # the previous F and its round time
        self._latency_fraction = 0.0
        self._estimated_at = 0.0  # D when q was estimated; 0 if it has not been

    def fragments(self, requested: int, actual: int, round_steps: float) -> int:
        """Records a round that took `round_steps` local steps and returns the fragment count to request next.

        The `actual` count in that round may differ from the `requested` one, because a change takes effect only once
        the whole model has been averaged and because long tensor rows may allow fewer fragments.
        """
        if actual != self._count:
            if len(self._recent) >= self.MIN_ROUNDS:
                self._previous = (self._count, statistics.median(self._recent))
            self._count = actual
            self._recent = deque(maxlen=max(9, 2 * actual))
        self._recent.append(round_steps)
        if len(self._recent) < max(self.MIN_ROUNDS, actual):
            return requested
        optimum = self._optimal_count(actual, statistics.median(self._recent))
        # Hysteresis, so that noise does not cause repeated repartitioning.
        if requested * 0.8 - 1 <= optimum <= requested * 1.1 + 0.2:
            return max(self.min_fragments, requested)
        return min(MAX_FRAGMENTS, max(self.min_fragments, math.ceil(optimum)))

    def _optimal_count(self, actual: int, delay: float) -> float:
        previous, self._previous = self._previous, None
        if previous is not None and _ratio(previous[0], actual) >= self.MIN_COUNT_RATIO:
            self._latency_fraction = _latency_fraction(*previous, actual, delay)
            self._estimated_at = self._model_delay(actual, delay)
        elif self._estimated_at and _ratio(self._model_delay(actual, delay), self._estimated_at) >= self.RESET_RATIO:
            self._latency_fraction = self._estimated_at = 0.0
        model_delay, fraction = self._model_delay(actual, delay), self._latency_fraction
        self.steps = model_delay
        if not self._estimated_at and actual > 1:
            return min(model_delay, 2.0 * actual)
        return min(model_delay, math.sqrt(2 * (1 - fraction) / fraction)) if fraction else model_delay

    def _model_delay(self, actual: int, delay: float) -> float:
        """Returns the time to average the whole model, given the duration of a round with one of `actual` fragments."""
        return delay / (self._latency_fraction + (1 - self._latency_fraction) / actual)


def _ratio(a: float, b: float) -> float:
    """Returns the ratio of the larger to the smaller of two positive numbers."""
    return max(a / b, b / a)


def _latency_fraction(f0: int, t0: float, f1: int, t1: float) -> float:
    """Returns the fraction of transfer time due to latency, from round times t0 and t1 at fragment counts f0 and f1."""
    b = (t0 - t1) / (1 / f0 - 1 / f1)
    a = t0 - b / f0
    return min(1.0, max(0.0, a / (a + b))) if a + b > 0 else 0.0


QUANTIZE_DELAY_STEPS = 5.0
"""Quantization is tried once averaging the model in fp32 takes this many local steps. Below that, lower staleness has
no measurable benefit (docs/experiments.md), and encoding costs time."""

MAX_DELAY_RATIO = 0.7
"""Quantization is kept only if it cuts the delay to this fraction. Otherwise latency dominates, and fp32 is as good."""

UNQUANTIZE_DELAY_STEPS = 0.5
"""Quantization is turned off again when averaging the model takes fewer local steps than this."""


AUTO_WIRE = "int8"


class WireFormatTuner:
    """Switches between fp32 and int8: tries quantization once on a slow network and keeps it if it helps."""

    def __init__(self) -> None:
        self.wire = "fp32"
        self._fp32_delay = 0.0  # the delay that triggered quantization
        self._rejected_delay = 0.0  # the fp32 delay at which quantization did not help; 0 if there is none

    def quantize(self) -> str:
        """Switches to the quantized format without a comparison, until fp32 would be fast enough, and returns it."""
        self.wire, self._fp32_delay = AUTO_WIRE, math.inf
        return self.wire

    def update(self, delay: float) -> bool:
        """Records how many local steps it takes to average the model, and returns whether the wire format changed."""
        previous = self.wire
        if previous == "fp32":
            is_new = not self._rejected_delay or delay > 2 * self._rejected_delay
            if delay >= QUANTIZE_DELAY_STEPS and is_new:
                self.wire, self._fp32_delay = AUTO_WIRE, delay
        elif delay > MAX_DELAY_RATIO * self._fp32_delay:
            self.wire, self._rejected_delay = "fp32", self._fp32_delay
        elif delay < (UNQUANTIZE_DELAY_STEPS if self._fp32_delay < math.inf else QUANTIZE_DELAY_STEPS / 4):
            self.wire, self._rejected_delay = "fp32", 0.0
        return self.wire != previous
