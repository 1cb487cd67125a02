"""Decides how many fragments the training thread copies for the communicator after a step."""

from __future__ import annotations

import sys

ALL_FRAGMENTS = sys.maxsize

COPIES_PER_ROUND = 8
"""While a round lasts many steps, the next fragment is copied about this many times, and not after
every step."""


class CopySchedule:
    """Predicts from the pace of rounds which fragments are sent before the next step boundary.

    A wrong prediction is harmless: a fragment without a copy contributes no update, and sends it
    one cycle later.
    """

    def __init__(self) -> None:
        self.wants_all = False
        """Whether the communicator needs all fragments, for the final average."""
        self._rounds = 0  # the snapshots so far; only the communicator writes it
        self._step = -1
        self._due = 0
        self._counted_rounds = 0
        self._rounds_in_previous_step = 0
        self._idle_steps = 0  # since the latest snapshot
        self._steps_per_round = 1

    # Communicator thread

    def count_round(self) -> None:
        """Counts the snapshot of an ordinary round."""
        self._rounds += 1

    def request_all(self) -> None:
        """Asks for copies of all fragments from now on."""
        self.wants_all = True

    # Training thread

    def fragments_due(self, step: int) -> int:
        """Returns how many upcoming fragments to copy at the boundary after `step` local steps."""
        if step != self._step:
            self._due = self._advance()
            self._step = step
        return self._due

    def _advance(self) -> int:
        new_rounds = self._rounds - self._counted_rounds
        self._counted_rounds += new_rounds
        # One more than in the recent steps, because a step may contain one more round than the
        # previous one.
        upcoming = 1 + max(new_rounds, self._rounds_in_previous_step)
        self._rounds_in_previous_step = new_rounds
        if new_rounds:
            self._steps_per_round = self._idle_steps + 1
            self._idle_steps = 0
            return upcoming

        self._idle_steps += 1
        # During a long round, a copy after every step would mostly be overwritten unused.
        interval = max(self._steps_per_round, self._idle_steps) // COPIES_PER_ROUND
        if interval > 1 and self._idle_steps % interval:
            return 0
        # If rounds have stopped, this rank may have to rejoin the run at any fragment.
        has_stalled = self._idle_steps > 2 * self._steps_per_round + COPIES_PER_ROUND
        if has_stalled:
            return ALL_FRAGMENTS
        return upcoming
