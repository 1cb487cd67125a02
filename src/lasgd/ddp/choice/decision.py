"""The table of legal moves between the safe states and averaging, and the times that cause them.

It has no I/O: all ranks feed it the same measurements at the same backward pass, so they all choose
the same. docs/explanation/drop-in.md has the reasons.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Collection, Sequence
from enum import StrEnum, auto
from statistics import fmean, pvariance

from lasgd.ddp.ranks.reports import IterationTimes
from lasgd.errors import InternalError

MIN_SHARE = 0.1
"""Averaging is tried if it would save this share of the time, which is about the statistical
efficiency that it loses on eight machines (docs/results/census.md). It is given up below half."""
MIN_EVIDENCE_S = 0.25
"""The time that averaging must have been able to save beyond MIN_SHARE, if steps are shorter."""
TRIAL_ITERATIONS = 32
"""The averaged iterations that are compared with the exact iterations before them."""
FIRST_PASS_S = 1.0
FIRST_PASS_FACTOR = 6
"""Averaging begins without any exact pass if the link's probe predicts an all-reduce of more than
FIRST_PASS_S, and of FIRST_PASS_FACTOR forward passes, which no backward pass could hide."""


class Phase(StrEnum):
    """How far the choice has come. training/switch.py has the state of each phase."""

    SAFE = auto()  # exact or compressed (bits.py), while the waits are measured
    CHECKING = auto()  # whether the program can be averaged, within one pass
    TRIAL = auto()  # averaging, while the iterations are compared with the safe ones
    AVERAGING = auto()
    UNLIKE_DATA = auto()  # safe, while the gradients of the ranks are compared
    FIXED = auto()  # exact, and the ranks no longer compare anything


class Event(StrEnum):
    """What all ranks have learned at the same pass."""

    WAITS = auto()  # averaging would pay, or it is forced
    SUITABLE = auto()
    OBSTACLE = auto()  # the program cannot be averaged, or no longer
    FASTER = auto()
    NO_FASTER = auto()
    UNLIKE = auto()  # the gradients of the ranks keep differing in the same direction
    ALIKE = auto()
    CHANGE = auto()  # the program has other wrappers or optimizers
    FIRST_PASS = auto()  # of a wrapper whose waits are still unknown
    NEVER = auto()  # as with the program's own hook, or on a single machine


_WHILE_AVERAGING = {
    Event.OBSTACLE: Phase.SAFE,
    Event.NO_FASTER: Phase.SAFE,
    Event.UNLIKE: Phase.UNLIKE_DATA,
    Event.CHANGE: Phase.CHECKING,
    Event.NEVER: Phase.FIXED,
}
_WHILE_SAFE = {Event.CHANGE: Phase.SAFE, Event.FIRST_PASS: Phase.SAFE, Event.NEVER: Phase.FIXED}
TRANSITIONS = {
    Phase.SAFE: _WHILE_SAFE | {Event.WAITS: Phase.CHECKING},
    Phase.CHECKING: {
        Event.SUITABLE: Phase.TRIAL,
        Event.OBSTACLE: Phase.SAFE,
        Event.CHANGE: Phase.CHECKING,
        Event.FIRST_PASS: Phase.SAFE,
        Event.NEVER: Phase.FIXED,
    },
    Phase.TRIAL: _WHILE_AVERAGING | {Event.FASTER: Phase.AVERAGING},
    Phase.AVERAGING: _WHILE_AVERAGING,
    Phase.UNLIKE_DATA: _WHILE_SAFE | {Event.ALIKE: Phase.SAFE},
    Phase.FIXED: {Event.CHANGE: Phase.SAFE, Event.NEVER: Phase.FIXED},
}


class Choice:
    """The phase of a run, and the measurements that decide on its next event."""

    def __init__(self) -> None:
        self.phase = Phase.SAFE
        self.fallbacks = 0
        """How often averaging has ended. Each time doubles the evidence that it needs to begin."""
        self.wait_s = 0.0
        """The part of an exact iteration that an averaged one does not wait."""
        self._next_delay = 1
        self._delay = 0  # the passes until the program may be checked again
        self._measured_cost_s = 0.0  # of averaging, if a trial has failed
        self._cost_lifetime = 0  # the iterations for which that cost still counts
        self._evidence = 0.0  # as a share of the evidence that is needed
        # The duration and the wait of the safe iterations that have given the current evidence.
        self._safe = deque[tuple[float, float]](maxlen=TRIAL_ITERATIONS)
        self._averaged_s: list[float] = []

    @property
    def is_averaging(self) -> bool:
        """Whether the ranks take local steps."""
        return self.phase in (Phase.TRIAL, Phase.AVERAGING)

    @property
    def is_waiting(self) -> bool:
        """Whether the safe iterations have been shown to wait so long that averaging would pay."""
        return self._evidence == 1

    def restart_evidence(self, is_waiting: bool = False) -> None:
        """Forgets the safe iterations so far, because the next ones have other bits."""
        self._evidence = float(is_waiting)
        self._safe.clear()

    def end_delay(self) -> None:
        """Lets the program be checked at the next pass, because an obstacle may have gone."""
        self._delay = 0
        self._next_delay = 1

    def move(self, event: Event) -> None:
        """Changes the phase. Raises InternalError if the table does not allow the event."""
        if event not in TRANSITIONS[self.phase]:
            raise InternalError(f"the DDP wrapper cannot handle {event} in the phase {self.phase}")
        was_averaging = self.is_averaging
        safe_wait_s = fmean(wait_s for _, wait_s in self._safe) if self._safe else self.wait_s
        self.phase = TRANSITIONS[self.phase][event]
        if event is Event.CHANGE:  # an obstacle may have gone, and steps may take another time
            self.end_delay()
            self._safe.clear()
        elif event is Event.FIRST_PASS:
            self._evidence = 0.0
            self._cost_lifetime = 0
        elif was_averaging and not self.is_averaging:
            self.fallbacks += 1
            self._delay = 2**self.fallbacks
            self.restart_evidence()
        elif event is Event.OBSTACLE:
            self._delay = self._next_delay
            self._next_delay *= 2
        if event is Event.NO_FASTER:
            self._measured_cost_s = safe_wait_s
            # The cause may go unnoticed, as when a data loader that was as slow has a warm cache.
            self._cost_lifetime = TRIAL_ITERATIONS * 4**self.fallbacks
        self._averaged_s.clear()

    def add_estimate(self, all_reduce_s: float, forward_s: float) -> None:
        """Adds the expected all-reduce of a first pass, which may be too slow to be measured."""
        self._safe.clear()  # those iterations lacked a wrapper
        if self.is_averaging or all_reduce_s > max(FIRST_PASS_S, FIRST_PASS_FACTOR * forward_s):
            self.wait_s = all_reduce_s
            self._evidence = 1.0

    def add_iteration(self, times: Sequence[IterationTimes], cost_s: float) -> None:
        """Adds one iteration of all nodes. Averaging is expected to add `cost_s` to it."""
        duration_s = fmean(each.duration_s for each in times)
        if times[0].kind in ("exact", "compressed") and not self.is_averaging:
            self._cost_lifetime -= 1
            if self._cost_lifetime > 0:
                cost_s = max(cost_s, self._measured_cost_s)
            self._add_safe(times, duration_s, cost_s)
        elif times[0].kind == "averaged" and self.phase is Phase.TRIAL:
            self._averaged_s.append(duration_s)

    def _add_safe(self, times: Sequence[IterationTimes], duration_s: float, cost_s: float) -> None:
        # The run gains only what all ranks gain, so a rank that is slow gives nothing.
        compute_s = max(0.0, min(each.duration_s - each.wait_s for each in times))
        gain_s = min(each.wait_s for each in times)

        # A cumulative sum test (E. S. Page, 1954) finds large waits soon, and small ones later.
        # One iteration gives at most half of the evidence, because it may have met an outage.
        needed_s = max(MIN_EVIDENCE_S, compute_s) * 2**self.fallbacks
        evidence = (gain_s - cost_s - MIN_SHARE * duration_s) / needed_s
        if self._evidence:  # the first of a series is untypical: DDP's first overlaps nothing
            self._safe.append((duration_s, gain_s))
            if times[0].kind == "exact":
                self.wait_s = fmean(wait_s for _, wait_s in self._safe)
        else:
            self._safe.clear()
        total = self._evidence + min(0.5, evidence)
        self._evidence = min(1.0, max(0.0, total))

    def next_event(self, is_forced: bool) -> Event | None:
        """Counts a pass, and returns the event that follows from the measurements, if any."""
        self._delay -= 1
        if self.phase is Phase.SAFE and self._delay <= 0 and (is_forced or self.is_waiting):
            return Event.WAITS
        if self.phase is Phase.TRIAL and len(self._averaged_s) >= TRIAL_ITERATIONS:
            safe_s = [duration_s for duration_s, _ in self._safe]
            is_faster = is_forced or may_be_faster(self._averaged_s, safe_s)
            return Event.FASTER if is_faster else Event.NO_FASTER
        return None


def may_be_faster(new_s: Collection[float], old_s: Collection[float]) -> bool:
    """Returns False only if noise and pauses cannot explain why the new iterations were slow."""
    if not old_s:
        return True
    variance = sum(pvariance(series) / len(series) for series in (old_s, new_s))
    return fmean(new_s) - 2 * math.sqrt(variance) < (1 - MIN_SHARE / 2) * fmean(old_s)
