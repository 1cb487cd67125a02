"""Decides when the next round is due. It is a part of `SharedRunState`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Literal

INITIAL_ROUND_INTERVAL_S = 0.05
"""The seconds between rounds until some rank has measured its step time."""

MAX_ROUND_INTERVAL_S = 30.0
"""The maximum seconds between rounds, unless one local step takes longer. Lost ranks, stop requests
and the end of the run are only detected in rounds."""

CPU_SHARE = 0.025
MAX_AUTO_STEPS = 3.0
"""With "auto", rounds are so far apart that the communicator takes this share of the time, but at
most this many steps. The transport and the step boundary take about as much again. More steps would
cost too much loss (docs/design/0090-cost-of-averaging.md)."""
WARM_UP_STEPS = 200
"""That limit begins at 1, and grows by 1 in this many local steps. Weights change fastest at the
start, and a short run cannot make up for rounds that it has lacked then."""


class RoundPace:
    """Converts the local steps between two rounds to seconds.

    Rounds follow the clock instead of a step count, so that a slow rank does not delay them.
    """

    def __init__(self, steps_per_round: float | Literal["auto"]):
        self._follows_cost = steps_per_round == "auto"
        self.steps_per_round = 1.0 if steps_per_round == "auto" else steps_per_round
        """The target number of local steps between the starts of two consecutive rounds."""
        self.step_s = 0.0
        """The seconds of a local step of the fastest ranks; 0 until some rank has measured one."""
        self.round_interval_s = INITIAL_ROUND_INTERVAL_S
        """The target time in seconds between the starts of two consecutive rounds."""
        self.pause_s = 0.0
        """The minimum pause in seconds between the end of the latest round and the next round."""

    def adapt_to_cost(self, round_cpu_steps: float, local_steps: float) -> None:
        """Chooses `steps_per_round`, if it was "auto".

        Args:
            round_cpu_steps: The CPU time of a round, in local steps.
            local_steps: The steps that the fastest rank has taken so far.
        """
        if self._follows_cost:
            max_steps = min(MAX_AUTO_STEPS, 1 + local_steps / WARM_UP_STEPS)
            self.steps_per_round = min(max_steps, max(1.0, round_cpu_steps / CPU_SHARE))

    def update(self, step_s: float, round_s: float, remaining_s: float, may_pause: bool) -> None:
        """Sets the interval and the pause after a round.

        Args:
            step_s: The seconds of a typical local step, or 0 if no rank knows them.
            round_s: The seconds that a round takes, which count towards the interval.
            remaining_s: The seconds until the budget is used.
            may_pause: If False, the next round starts at once.
        """
        if step_s:
            self.step_s = step_s
            # The end is only noticed in a round, so one is due by then.
            longest_s = max(step_s, min(MAX_ROUND_INTERVAL_S, remaining_s))
            self.round_interval_s = min(self.steps_per_round * step_s, longest_s)
            pause_s = max(0.0, self.round_interval_s - round_s)
        else:
            self.round_interval_s = INITIAL_ROUND_INTERVAL_S
            pause_s = INITIAL_ROUND_INTERVAL_S
        self.pause_s = pause_s if may_pause else 0.0

    def state_dict(self) -> dict[str, Any]:
        """Returns this part's entries of a `RunStateDict`."""
        # The pause before a single round need not be equal on all ranks.
        return {"step_s": self.step_s}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Loads this part's entries of a `RunStateDict`."""
        self.step_s = state["step_s"]
