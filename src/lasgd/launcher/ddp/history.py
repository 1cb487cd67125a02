"""What has happened in the earlier starts of a job, and how the user is told about it.

Every machine keeps the history, so that it outlasts the loss of the first machine.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Annotated, Literal, NamedTuple

from msgspec import Meta

from lasgd.errors import format_count
from lasgd.network.messaging.protocol import Count, Label, PositiveCount, Seconds, Text
from lasgd.system.output import format_duration

MAX_LISTED_STARTS = 20
MAX_CAUSE_CHARACTERS = 200
KILLED = 137
"""The exit code after SIGKILL."""

Cause = Literal["program", "machine", "notice", "arrival", "removal", "signal"]
"""What has ended a start: the exit of a rank, a lost machine, a machine that leaves, one that
arrives, a failure for which a machine is dropped, or a request to end the whole job."""

_NOUNS: dict[Cause, str] = {
    "program": "failure",
    "machine": "lost machine",
    "notice": "notice",
    "arrival": "arrival",
    "removal": "dropped machine",
    "signal": "signal",
}


class Start(NamedTuple):
    """One start that has ended."""

    machines: Count
    ranks: PositiveCount
    steps: Count
    startup_s: Seconds
    """The time from the end of the previous start to the first step."""
    training_s: Seconds
    unsaved_s: Seconds
    """The part of `training_s` after the last checkpoint, if a restart has followed."""
    has_saved: bool
    cause: Cause
    exit_code: Count
    message: Text
    culprit: Label = ""
    """See `Outcome.culprit`."""


class History(NamedTuple):
    """The totals of all earlier starts, and the latest of them."""

    starts: Annotated[tuple[Start, ...], Meta(max_length=MAX_LISTED_STARTS)] = ()
    causes: Mapping[Cause, Count] = {}
    """The number of starts that each cause has ended."""
    steps: Count = 0
    elapsed_s: Seconds = 0.0
    lost_s: Seconds = 0.0
    first_ranks: Count = 0
    excused: Count = 0
    """The failures of machines that have been dropped since."""

    @property
    def length(self) -> int:
        """The number of starts."""
        return sum(self.causes.values())

    @property
    def restarts(self) -> int:
        """The restarts that count against --max-restarts, if each start is followed by one."""
        free = self.causes.get("arrival", 0) + self.causes.get("removal", 0) + self.excused
        return max(0, self.length - free)

    def add(self, start: Start) -> History:
        """Returns the history after `start`."""
        start = start._replace(message=start.message[:MAX_CAUSE_CHARACTERS])
        # Every job has to start once.
        lost_s = start.unsaved_s + (start.startup_s if self.starts else 0.0)
        excused = self.excused
        if start.cause == "removal":
            causes = [each.cause for each in self.starts if each.culprit == start.culprit]
            excused += causes.count("program")
        return History(
            (*self.starts, start)[-MAX_LISTED_STARTS:],
            {**self.causes, start.cause: self.causes.get(start.cause, 0) + 1},
            self.steps + start.steps,
            self.elapsed_s + start.startup_s + start.training_s,
            self.lost_s + lost_s,
            self.first_ranks or start.ranks,
            excused,
        )

    def count_repeats(self, exit_code: int, message: str) -> int:
        """Returns how many of the latest starts have failed in this way, with no checkpoint."""
        repeats = 0
        for start in reversed(self.starts):
            is_failure = start.cause in ("program", "removal")
            if not is_failure or start.exit_code != exit_code or start.has_saved:
                break
            # The failures before it were put down to the machine that has been dropped.
            if start.cause == "removal":
                return repeats + 1
            # Any rank may be the first to report an error, but a kill comes from its own machine.
            if exit_code == KILLED and start.message != message[:MAX_CAUSE_CHARACTERS]:
                break
            repeats += 1
        return repeats

    def describe_starts(self) -> list[str]:
        """Returns a line for each of the latest starts."""
        first = self.length - len(self.starts) + 1
        return [
            f"start {number}: {format_count(start.steps, 'step')} in "
            f"{format_duration(start.training_s)} on {format_count(start.machines, 'machine')}, "
            f"until {start.message or 'the program has finished'}"
            for number, start in enumerate(self.starts, first)
        ]

    def describe_job(self) -> str:
        """Returns the last line of a job that has had several starts."""
        restarts = dict(self.causes)
        restarts[self.starts[-1].cause] -= 1
        causes = [format_count(n, _NOUNS[cause]) for cause, n in restarts.items() if n]
        machines = ", ".join(str(start.machines) for start in self.starts)
        return (
            f"the job took {format_duration(self.elapsed_s)} in {self.length:,} starts, with "
            f"{machines} machines. Restarts cost about {format_duration(self.lost_s)}: "
            f"{', '.join(causes)}"
        )

    def describe_next(self, ranks: Mapping[str, int], totals: Sequence[int]) -> str:
        """Returns the line that begins a start, with the `ranks` of each machine by its name.

        `totals` are those of the command's placeholders.
        """
        total = sum(ranks.values())
        first, own = next(iter(ranks.items()))
        machines = ", ".join(f"{count} on {name}" for name, count in ranks.items())
        shares = ", ".join(f"{{{each}/ranks}} is {each // total}" for each in dict.fromkeys(totals))
        if self.starts:
            change = shares or _describe_change(total, self.starts[-1].ranks, self.first_ranks)
            return (
                f"start {self.length + 1} has {format_count(total, 'rank')}: {machines}. {change}"
            )
        if shares:
            return f"starting {format_count(total, 'rank')}: {machines}. {shares}"
        if len(ranks) == 1:
            return f"starting {format_count(total, 'rank')}. --machines or --hosts adds machines"
        return (
            f"starting {total} ranks: {machines}. Most trainers take the batch size per rank, so "
            f"divide it or the accumulation by {total / own:.3g} if it was tuned on the machine "
            f"{first} alone"
        )


def _describe_change(ranks: int, previous: int, first: int) -> str:
    if ranks == previous:
        return "The total batch size is unchanged"
    change = (
        f"If the program takes the batch size per rank, the total is now {ranks / previous:.3g} "
        "times that of the previous start"
    )
    if first in (previous, 0):
        return change
    return f"{change}, and {ranks / first:.3g} times that of the first"
