"""What the ranks agree on: the header that travels with every round, and what each rank concludes from it.

The header is a float64 table (world_size, columns). Each rank fills its own row (header.py) and leaves the others zero,
so the sum over all ranks tells every rank every row. (Float32 would lose integers above 2^24.) All conclusions are pure
functions of the summed tables, and therefore equal on all ranks: when the next round is due, how far the run is, how
many fragments there are, when a checkpoint is saved or the mean evaluated, and the end.

Where members come and go (`RunState.set_members`), the header has a row for each of those who are in. A newcomer takes over a
member's `clock`. What those who are gone had counted stays counted.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import astuple, dataclass
from enum import Enum
from typing import Any, Literal

import numpy as np
import torch
from torch import Tensor

from lasgd.core.autotune import FragmentCountTuner, WireFormatTuner
from lasgd.core.counters import RankCounters
from lasgd.core.header import HEADER_COLUMNS, Column, RankRequest, full_row
from lasgd.core.health import Health
from lasgd.core.requests import Failure, Mean
from lasgd.errors import ConfigurationError


class EndReason(Enum):
    """Why the run ends."""

    SAMPLES = "the budget of samples or seconds is reached"
    LEFT = "every rank has left"
    STOP = "a rank asked for an early end"
    DIVERGED = "every rank holds NaN or Inf"
    DEPARTED = "this rank has left, and the others go on"


@dataclass(frozen=True)
class HealthIncident:
    """A rank was found to hold NaN or Inf, or to have run away, in `round`, and takes the others' mean from then on."""

    rank: int
    round: int
    health: Health = Health.NOT_FINITE


@dataclass(frozen=True)
class MembershipChange:
    """After `round`, the ranks `joined` began to take part, and the ranks `lost` did no longer."""

    round: int
    joined: tuple[int, ...]
    lost: tuple[int, ...]


INITIAL_ROUND_INTERVAL_S = 0.05
"""Seconds between rounds while no rank knows yet how long a local step takes."""

MAX_FIRST_STEP_S = 2.0
"""A first local step that takes longer says little of the next ones: it may have compiled the model."""

MAX_ROUND_INTERVAL_S = 30.0
"""The longest pause between rounds in seconds, unless a single local step takes longer. Only rounds tell the ranks that
one of them is lost or wants to stop, or that the end is reached."""

FIRST_CHECKPOINT_S = 15.0
"""With checkpoints by time, the first one is due after so many seconds. From there the time between two doubles."""


_CLOCK = (
    "round",
    "elapsed_s",
    "due_s",
    "round_interval_s",
    "checkpoint",
    "durable_checkpoint",
    "evaluation",
    "fragments",
    "samples",
    "_passed_checkpoints",
    "_checkpoint_due_s",
    "_wire",
)
"""What a newcomer takes over as it is."""


class RunState:
    """What the ranks have agreed on so far. Any thread may read the plain attributes."""

    def __init__(
        self,
        world_size: int,
        samples: int | None,
        steps_per_round: float = 1.0,
        fragments: int | Literal["auto"] = 1,
        evaluations: int = 0,
        checkpoints: int = 0,
        checkpoint_every_s: float = 0.0,
        seconds: float | None = None,
        min_fragments: int = 1,
        wire: str = "fp32",
    ):
        """The budget is either `samples` of all ranks together, or `seconds` from the start of the run.

        Each of `checkpoints` equal parts of the budget ends with a checkpoint, except the last one. Another is due if
        there has been none for `checkpoint_every_s` (0: never), or for as long as the run took up to the latest.

        With `fragments="auto"`, a run begins with `min_fragments` and never has fewer. With `wire="auto"`, it begins
        in fp32.
        """
        if (samples is None) == (seconds is None):
            raise ConfigurationError("the budget is either a number of samples or one of seconds; give one of the two")
        self.members: Sequence[int] = range(world_size)
        """The ranks whose rows the header has, ascending."""
        self.change_due = False
        """Members want to come or go: all form the group anew before the next round."""
        self.budget, self.budget_s = samples, seconds
        self.steps_per_round = steps_per_round
        self.fragments = min_fragments if fragments == "auto" else fragments
        self.round = 0
        """Finished rounds."""
        self.samples = 0
        self.resumed_samples = 0
        """Samples at which the run continues from a checkpoint; 0 for a new run."""
        self.elapsed_s = 0.0
        """Seconds from the start of the run to the latest step boundary of any rank."""
        self.due_s = 0.0
        """The next round begins no earlier than this many seconds after the latest one has ended."""
        self.round_interval_s = INITIAL_ROUND_INTERVAL_S
        """Seconds from the beginning of one round to that of the next, if the first is over by then."""
        self.end: EndReason | None = None
        self.checkpoint = 0
        """Number of the newest checkpoint that is to be saved; 0: none yet."""
        self.durable_checkpoint = 0
        """Every rank has this checkpoint or a newer one on disk, free of NaN and Inf."""
        self.evaluation = 0
        """Number of the newest evaluation that is due; 0: none yet."""
        self.health_incidents: list[HealthIncident] = []
        self.changes: list[MembershipChange] = []
        """Who has come and gone, where ranks do."""
        self._checkpoints, self._evaluations = checkpoints, evaluations
        self._passed_checkpoints = 0
        self._checkpoint_every_s = checkpoint_every_s or math.inf
        self._checkpoint_due_s = self._next_checkpoint_s()
        self._wire = "fp32" if wire == "auto" else wire
        self._chooses_fragments = fragments == "auto"
        self._wire_choice = WireFormatTuner() if wire == "auto" else None
        self._delay = FragmentCountTuner(min_fragments) if self._chooses_fragments or self._wire_choice else None
        self._header: Tensor | None = None  # made when first needed: ranks that agree on nothing never need it
        self._was_sick: frozenset[int] = frozenset()
        self._agreed_on: Mean | None = None
        self._counted: Any = ()  # samples of each member, as of the latest round
        self._gone: dict[int, int] = {}  # samples of those who are no longer members, by rank
        self.departed_samples = 0
        """Samples of those who are no longer members."""
        self.has_joining_ranks = False
        """Some members sit out because they have missed rounds, and do not know the latest mean."""

    @property
    def world_size(self) -> int:
        """How many ranks there are at present."""
        return len(self.members)

    @property
    def samples_by_rank(self) -> dict[int, int]:
        """The samples of every rank that has ever been in, as of its latest round. They add up to `samples`."""
        return self._gone | dict(zip(self.members, map(int, self._counted), strict=False))

    @property
    def wire(self) -> str:
        """The format in which averages travel from the next round on.

        It is fp32 while a newcomer sits out, who cannot decode differences from a mean that it does not know.
        """
        return "fp32" if self.has_joining_ranks else self._wire

    @property
    def local_steps_between_rounds(self) -> int:
        """`steps_per_round` as a whole number, for algorithms that count their own local steps."""
        return max(1, round(self.steps_per_round))

    @property
    def progress(self) -> float:
        """The share of the budget that all ranks together had used at the latest round, 0 to 1."""
        return min(1.0, self._used(1))

    @property
    def expected_samples(self) -> int:
        """The samples of the whole run. For a budget in seconds this is an estimate, and 0 at the start."""
        if self.budget is not None:
            return self.budget
        return round(self.samples / self.progress) if self.progress else 0

    def _used(self, parts: int) -> float:
        """How many of `parts` equal parts of the budget are used."""
        if self.budget is not None:
            return self.samples * parts / self.budget
        assert self.budget_s is not None
        return self.elapsed_s * parts / self.budget_s

    def header(
        self, rank: int, counters: RankCounters, weight: float, health: Health, round_s: float, parts: int
    ) -> Tensor:
        """Returns this rank's table for the next round, valid until the next call.

        `round_s` and `parts` are the duration of the latest round and the number of fragments in it.
        """
        if self._header is None:
            self._header = torch.zeros(self.world_size, HEADER_COLUMNS, dtype=torch.float64)
        # NumPy keeps the interpreter lock. Torch releases it at every operation, and on a machine with more busy
        # threads than cores the communicator would wait milliseconds to get it back.
        table = self._header.numpy()
        table.fill(0.0)
        table[self.members.index(rank)] = full_row(counters, weight, health, round_s, parts)
        return self._header

    def agree(self, outcome: Mean | Failure) -> None:
        """Draws every conclusion from one round's summed header. A Failure changes nothing.

        Each Mean counts once, so ranks in one process, which receive the same Mean, may share one Pace.
        """
        if isinstance(outcome, Failure) or outcome is self._agreed_on:
            return
        self._agreed_on = outcome
        assert outcome.header is not None
        table = outcome.header.numpy()
        self.round += 1
        self._counted = table[:, Column.SAMPLES].copy()
        self.samples = self.departed_samples + int(self._counted.sum())
        self.elapsed_s = max(self.elapsed_s, float(table[:, Column.ELAPSED_S].max()))
        self.durable_checkpoint = int(table[:, Column.SAVED].min())
        self._agree_on_time(table)
        self._agree_on_marks()
        self._agree_on_health(table[:, Column.UNHEALTHY])
        if self.end is None:
            self.end = self._reason_to_end(table)
        self.change_due = self.end is None and _is_asked(table, RankRequest.CHANGE)

    def state_dict(self) -> dict[str, Any]:
        """Returns what a newcomer has to know, for JSON: all that follows from rounds in which it took no part."""
        return {name: getattr(self, name) for name in _CLOCK} | {
            "members": list(self.members),
            "counted": list(self.samples_by_rank.items()),
            "changes": [astuple(change) for change in self.changes],
            "wire_choice": None if self._wire_choice is None else vars(self._wire_choice),
            "sick": sorted(self._was_sick),
            "end": None if self.end is None else self.end.name,
        }

    def load_state_dict(self, clock: Mapping[str, Any]) -> None:
        """Takes over a member's `clock`, before `enter`."""
        for name in _CLOCK:
            setattr(self, name, clock[name])
        counted = self._gone = dict(map(tuple, clock["counted"]))
        self.members = tuple(clock["members"])
        self._counted = [counted.get(rank, 0) for rank in self.members]
        self.changes = [
            MembershipChange(round_, tuple(joined), tuple(lost)) for round_, joined, lost in clock["changes"]
        ]
        self._was_sick = frozenset(clock["sick"])
        self.end = EndReason[clock["end"]] if clock["end"] else None
        if self._wire_choice is not None:
            vars(self._wire_choice).update(clock["wire_choice"])

    def set_members(self, members: Sequence[int], has_joining_ranks: bool) -> None:
        """From the next round on, the ranks `members` take part. All of them call it after the same round.

        `has_joining_ranks`: some of them sit out a cycle first, because they have missed rounds.
        """
        counted = self.samples_by_rank
        self._gone = {rank: samples for rank, samples in counted.items() if rank not in members}
        self.departed_samples = sum(self._gone.values())
        joined, lost = (tuple(sorted(set(a) - set(b))) for a, b in ((members, self.members), (self.members, members)))
        if joined or lost:
            self.changes.append(MembershipChange(self.round, joined, lost))
        self.members, self._counted, self._header = tuple(members), [counted.get(rank, 0) for rank in members], None
        self.has_joining_ranks, self.change_due = has_joining_ranks, False
        if self._delay is not None:
            self._delay = FragmentCountTuner(self._delay.least)  # between other ranks the network is another one

    def diverge(self) -> None:
        """Ends the run as diverged, because no rank could contribute to the last exact average. All ranks see this."""
        self.end = EndReason.DIVERGED

    def update_locally(self, counters: RankCounters) -> None:
        """Concludes the same from this rank's own counts, for ranks that agree on nothing."""
        if self.end is not None:
            return
        self.samples, self.elapsed_s = counters.samples * self.world_size, counters.elapsed_s
        self._agree_on_marks()
        if counters.wants_stop or counters.has_left:
            self.checkpoint += counters.wants_stop
            self.end = EndReason.STOP if counters.wants_stop else EndReason.LEFT
        elif self._used(1) >= 1:
            self.end = EndReason.SAMPLES

    def resume(self, round_: int, samples: int, checkpoint: int, evaluation: int, elapsed_s: float = 0.0) -> None:
        """Continues with what the ranks had agreed on at a checkpoint. All ranks pass the same values."""
        self.round, self.samples, self.elapsed_s = round_, samples, elapsed_s
        self.resumed_samples = samples
        self.checkpoint, self.evaluation, self.durable_checkpoint = checkpoint, evaluation, checkpoint
        self._passed_checkpoints = self._passed(self._checkpoints)
        self._checkpoint_due_s = self._next_checkpoint_s()

    def _agree_on_time(self, table: np.ndarray) -> None:
        self._agree_on_pause(table)
        if _is_asked(table, RankRequest.HASTE):
            self.due_s = 0.0

    def _agree_on_pause(self, table: np.ndarray) -> None:
        durations_s, rounds_s = table[:, Column.STEP_S], _known(table[:, Column.ROUND_S])
        at_first = table[:, Column.LOCAL_STEPS] == 1
        steps_s = _known(np.where(at_first, np.minimum(durations_s, MAX_FIRST_STEP_S), durations_s))
        if not steps_s:
            self.round_interval_s = self.due_s = INITIAL_ROUND_INTERVAL_S
            return
        # The median, because a straggler would raise the mean; the lower one, because one of two may be a straggler.
        step_s = statistics.median_low(steps_s)
        # The least, because the rank that joined last waited for nobody: its time is the round's own.
        round_s = min(rounds_s, default=0.0)
        longest_s = max(step_s, min(MAX_ROUND_INTERVAL_S, self._until_next_mark_s(table)))
        self.round_interval_s = min(self.steps_per_round * step_s, longest_s)
        self.due_s = max(0.0, self.round_interval_s - round_s)
        if self._delay and round_s:
            parts = int(table[:, Column.FRAGMENTS].max())  # equal on all ranks that know it
            wanted = self._delay.fragments(self.fragments, parts, round_s / step_s)
            self.fragments = wanted if self._chooses_fragments else self.fragments
            if self._wire_choice and self._delay.steps and self._wire_choice.take(self._delay.steps):
                self._wire = self._wire_choice.wire
                self._delay = FragmentCountTuner(
                    self._delay.least
                )  # to averages of another size the network is another one

    def _until_next_mark_s(self, table: np.ndarray) -> float:
        """Seconds until the next checkpoint, evaluation or the end is due, at the ranks' present speeds."""
        left = min(
            (math.floor(self._used(n)) + 1 - self._used(n)) / n for n in (1, self._checkpoints, self._evaluations) if n
        )
        if self.budget is None:
            assert self.budget_s is not None
            return left * self.budget_s
        steps, duration_s = table[:, Column.LOCAL_STEPS], table[:, Column.STEP_S]
        working = (steps > 0) & (duration_s > 0) & (table[:, Column.LEFT] == 0)
        samples_per_s = float((table[working, Column.SAMPLES] / steps[working] / duration_s[working]).sum())
        return left * self.budget / samples_per_s if samples_per_s else math.inf

    def _agree_on_marks(self) -> None:
        passed = self._passed(self._checkpoints)
        is_late = self.elapsed_s >= self._checkpoint_due_s and self._used(1) < 1
        if passed > self._passed_checkpoints or is_late:  # Ctrl-C and time add some, so their number is not `passed`
            self.checkpoint += 1
            self._passed_checkpoints = passed
            self._checkpoint_due_s = self._next_checkpoint_s()
        self.evaluation = max(self.evaluation, self._passed(self._evaluations))

    def _next_checkpoint_s(self) -> float:
        """When a checkpoint is due by time, if one is saved now: seconds from the start of the run."""
        if self._checkpoint_every_s == math.inf:
            return math.inf
        return self.elapsed_s + min(self._checkpoint_every_s, max(FIRST_CHECKPOINT_S, self.elapsed_s))

    def _passed(self, marks: int) -> int:
        """How many of `marks` equal parts of the budget are complete, not counting the last one."""
        used = self.samples * marks // self.budget if self.budget is not None else int(self._used(marks))
        return min(max(marks - 1, 0), used)

    def _agree_on_health(self, found: np.ndarray) -> None:
        told = {self.members[row]: Health(int(found[row])) for row in found.nonzero()[0].tolist()}
        self.health_incidents += [
            HealthIncident(rank, self.round, health) for rank, health in told.items() if rank not in self._was_sick
        ]
        self._was_sick = frozenset(told)
        self.has_joining_ranks = any(health.is_joining for health in told.values())

    def _reason_to_end(self, table: np.ndarray) -> EndReason | None:
        if not table[:, Column.WEIGHT].any() and not (table[:, Column.UNHEALTHY] == Health.DIVERGED).any():
            return EndReason.DIVERGED
        if _is_asked(table, RankRequest.END):
            self.checkpoint += 1
            return EndReason.STOP
        if self._used(1) >= 1:
            return EndReason.SAMPLES
        if table[:, Column.LEFT].all():
            return EndReason.LEFT
        return None


def _is_asked(table: np.ndarray, what: RankRequest) -> bool:
    asked = table[:, Column.REQUESTS]
    return bool(asked.any()) and any(int(word) & what for word in asked.tolist())


def _known(values: np.ndarray) -> list[float]:
    """The values without zeros, which stand for "not known yet"."""
    return [value for value in values.tolist() if value > 0]
