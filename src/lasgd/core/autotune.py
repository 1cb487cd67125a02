"""How many fragments suit the network, from how long rounds take: `fragments="auto"`."""

from __future__ import annotations

import math
import statistics
from collections import deque

MAX_FRAGMENTS = 20
"""The most fragments that `fragments="auto"` chooses."""


class FragmentCountTuner:
    """Chooses the number of fragments F from the measured duration of rounds.

    A round that carries one of F fragments takes t(F) = a + b/F local steps. a does not shrink with the fragment
    (latency, and threads that wait for a core), b/F does (bandwidth). If rounds follow each other at once, an element
    is averaged every F t(F) steps and its mean is t(F) steps late. So what a rank knows of the others is on average

        F t(F) / 2 + t(F) = a F/2 + b/2 + a + b/F          steps old, least at F = sqrt(2 b/a)

    More than D = a + b fragments gain nothing, because a mean is never shown before the next step boundary. So
    F = min(D, sqrt(2 b/a)), rounded up. That is D if bandwidth alone limits rounds, and 1 if latency does.

    The share q = a/D is learnt when F changes by much, and forgotten when D does. As long as q is not known, F = D, but
    a vector of several fragments is cut into at most twice as many: with a high latency, too many fragments take long
    to correct. Delays are medians of the latest rounds with the present F, so one slow round changes nothing, and a
    link's new speed counts once half of these rounds have had it.
    """

    MIN_ROUNDS = 3
    MIN_COUNT_RATIO = 1.5
    """The factor by which F must have changed to tell latency from noise."""
    OTHER_NETWORK = 2.5
    """If D has changed by this factor since q was learnt, the network is considered another one."""

    def __init__(self, least: int = 1) -> None:
        """There will be at least `least` fragments as soon as the delay is known."""
        self.least = least
        self.steps = 0.0
        """Local steps that the whole vector takes on its way, D; 0: not known yet."""
        self._parts = 0
        self._recent: deque[float] = deque()  # rounds of the present cut, in local steps
        self._before: tuple[int, float] | None = None  # the cut before: F and its delay
        self._latency_share = 0.0
        self._learnt_at = 0.0  # D when the share was learnt; 0: it was not

    def fragments(self, asked: int, parts: int, round_steps: float) -> int:
        """Takes in a round that lasted `round_steps` local steps with `parts` fragments; returns the F to ask for.

        `asked` is the F asked for so far. `parts` may differ from it, because a new F takes effect when a cycle is
        complete, and because long rows may allow fewer fragments.
        """
        if parts != self._parts:
            if len(self._recent) >= self.MIN_ROUNDS:
                self._before = (self._parts, statistics.median(self._recent))
            self._parts = parts
            self._recent = deque(maxlen=max(9, 2 * parts))
        self._recent.append(round_steps)
        if len(self._recent) < max(self.MIN_ROUNDS, parts):
            return asked
        wanted = self._wanted(parts, statistics.median(self._recent))
        # A band around the present number, so that noise does not recut the vector again and again.
        if asked * 0.8 - 1 <= wanted <= asked * 1.1 + 0.2:
            return max(self.least, asked)
        return min(MAX_FRAGMENTS, max(self.least, math.ceil(wanted)))

    def _wanted(self, parts: int, delay: float) -> float:
        before, self._before = self._before, None
        if before is not None and _factor(before[0], parts) >= self.MIN_COUNT_RATIO:
            self._latency_share = _latency_share(*before, parts, delay)
            self._learnt_at = self._whole(parts, delay)
        elif self._learnt_at and _factor(self._whole(parts, delay), self._learnt_at) >= self.OTHER_NETWORK:
            self._latency_share = self._learnt_at = 0.0
        whole, share = self._whole(parts, delay), self._latency_share
        self.steps = whole
        if not self._learnt_at and parts > 1:
            return min(whole, 2.0 * parts)
        return min(whole, math.sqrt(2 * (1 - share) / share)) if share else whole

    def _whole(self, parts: int, delay: float) -> float:
        """D, from the delay of a round with one of `parts` fragments."""
        return delay / (self._latency_share + (1 - self._latency_share) / parts)


def _factor(one: float, other: float) -> float:
    """By how much two positive numbers differ, at least 1."""
    return max(one / other, other / one)


def _latency_share(f0: int, t0: float, f1: int, t1: float) -> float:
    """q = a/(a+b), from the delays t0 and t1 of rounds with f0 and f1 fragments."""
    b = (t0 - t1) / (1 / f0 - 1 / f1)
    a = t0 - b / f0
    return min(1.0, max(0.0, a / (a + b))) if a + b > 0 else 0.0


LATE = 5.0
"""Local steps that the whole vector takes on its way in fp32, from which on a coarse format is tried. Below, younger
averages gain nothing that could be measured (docs/experiments.md), and coding them takes time."""

GAIN = 0.7
"""The largest share of the delay that may be left with a coarse format. If more is left, latency makes averages late,
not bytes, and fp32 does as well."""

EARLY = 0.5
"""Local steps below which a coarse format is given up again, because the link has become faster."""


LOW_PRECISION = "int8"


class WireFormatTuner:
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
