"""Checks the history of a run, one event at a time. It sees what the training scripts and the
faults have recorded.

    training only moves forward
        A rank's model keeps every step that it has held. The one exception is a run that has
        continued in two places, and then the other model must have more training.
    no step without the model
        A joining rank has the run's model when `attach` returns. Any other has a checkpoint that is
        at least as new as the one on its disk, and a disk never loses its checkpoint.
    leaving loses nothing
        The ranks that stay end with all steps of one that has left, at their full weight.
    finished ranks are identical
        Together they have trained on every sample. If they finish while the lighthouse is out of
        reach, a command that is repeated afterwards starts another run.
    one leader saves the model
        At the end, `is_leader` is true on at most one rank, and on one if none is lost. A rank that
        is cut off from the lighthouse may lead too, if it warns of that.
    every end is truthful
        A rank finishes only at the end of the budget, leaves only if asked, and fails only with a
        PeerError after a fault has cut it off.

Sets of steps are integers with one bit per step (workload.py).
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from faults.schedule import Schedule
from faults.workload import MAX_PROCESSES
from lasgd.averaging.agreement.round_plan import MAX_DEPARTURE_S

MIN_SHARE = {False: 0.9, True: 0.1}
"""A step enters the mean of n ranks with at least this share of 1 / n, without and with momentum.
The first allows for quantization. With momentum, a local step is a fifth as long, and the rest
follows in later rounds, if there are any."""

STEPS_SINCE_COMPARISON = 2
"""A rank may take this many steps between reporting its training to a new generation and the end of
the first round."""
MAX_CANCELLED = 2
"""In sparse rounds, the compression error that a rank holds can cancel one of its elements for a
while. So this many steps may be missing from its model during training. They must be in the final
model all the same, unless the rank that held the rest of them was killed."""


class Event(NamedTuple):
    time_s: float
    process: int | None
    """None for a fault, and for other events of a machine."""
    kind: str
    details: dict[str, Any]

    def __str__(self) -> str:
        words = []
        for name, value in self.details.items():
            if name == "certain":
                words.append(f"holds={value.bit_count()}")
            elif name not in ("possible", "weights", "origin"):
                words.append(f"{name}={value}")
        actor = "" if self.process is None else f"process {self.process}"
        return f"{self.time_s:8.3f}  {actor:10}  {self.kind:9} {' '.join(words)}"


class Outcome(NamedTuple):
    """The history of a run up to its first violation, if it has one."""

    schedule: Schedule
    events: list[Event]
    violation: Violation | None

    def trace(self) -> str:
        """Returns the schedule, all events and the verdict."""
        lines = [repr(self.schedule), *map(str, self.schedule.faults), *map(str, self.events)]
        return "\n".join(
            [*lines, f"VIOLATION: {self.violation}" if self.violation else "no violation"]
        )


class Violation(AssertionError):
    """An invariant does not hold."""

    def __init__(self, invariant: str, details: str):
        super().__init__(f"{invariant}: {details}")
        self.invariant = invariant


class WarningRecorder(logging.Handler):
    """Passes the library's warnings to `record`, because a history must show what the user was
    told.
    """

    def __init__(self, record: Callable[[str], None]):
        super().__init__()
        self._record = record

    def handle(self, record: logging.LogRecord) -> bool:
        if record.name == "lasgd":  # the other loggers describe the settings
            self._record(record.getMessage())
        return True


@dataclass
class _Rank:
    """What is known about one process."""

    process: int
    machine: int
    rank: int | None = None
    is_alive: bool = True
    is_cut_off: bool = False  # a fault has separated it from the lighthouse or from other ranks
    is_asked_to_leave: bool = False
    has_warned_of_loss: bool = False
    is_unconfirmed_leader: bool = False
    # a link that is too slow for the final average leaves the unsent rest behind
    has_exact_end: bool = True

    held: int = 0  # every step that its model has had and must keep
    own: int = 0  # the steps that it has taken
    own_in_generation: int = 0  # those since the members last changed
    own_since_round: int = 0
    steps_alone: int = 0
    generation: str = ""
    members: tuple[int, ...] = ()  # of its latest round
    rounds: Counter[str] = field(default_factory=Counter)  # the completed ones, by generation
    allowance: int | None = None
    """If there is another model that it may have to adopt, how many more steps it may give up for
    that."""
    # the minimum weight of each step of a rank that has left
    inherited: dict[int, float] = field(default_factory=dict)


class History:
    """The events of one run.

    `add` raises a Violation at the first event that breaks an invariant.
    """

    def __init__(self, schedule: Schedule):
        self.events: list[Event] = []
        self.finished: list[Event] = []
        self._finished_in_run: list[Event] = []
        self.ranks: dict[int, _Rank] = {}
        self._schedule, self._workload = schedule, schedule.workload
        self._taken = 0
        self._trained_samples: set[int] = set()
        self._broadcast_origins: set[float] = set()  # whose initial weights another process has
        self._generations: set[str] = set()
        self._max_world_size = 1
        self._checkpoints: dict[int, int] = {}  # the samples of the newest one on each machine
        self._has_ended = self._has_lost_rank = self._has_lost_rank_at_end = False
        self._disruptions = 0  # faults in progress that can separate ranks

    def add(self, event: Event) -> None:
        self.events.append(event)
        handler = getattr(self, f"_on_{event.kind}", None)
        if handler is not None and event.process in self.ranks:
            handler(self.ranks[event.process], **event.details)
        elif handler is not None:
            handler(event.process, **event.details)

    def _living(self) -> Iterator[_Rank]:
        return (each for each in self.ranks.values() if each.is_alive)

    # Events of the cluster

    def _on_started(self, process: int, machine: int) -> None:
        self.ranks[process] = _Rank(process, machine, is_cut_off=self._disruptions > 0)

    def _on_fault(self, _: None, fault: str, disrupts: bool) -> None:
        self._disruptions += disrupts
        for each in self._living():
            each.is_cut_off |= disrupts

    def _on_repair(self, _: None, fault: str, disrupts: bool) -> None:
        self._disruptions -= disrupts

    def _on_killed(self, rank: _Rank) -> None:
        self._has_lost_rank |= rank.is_alive
        self._has_lost_rank_at_end |= self._has_ended and rank.is_alive
        rank.is_alive = False
        for other in self._living():
            # `attach` may fail, and the launcher then repeats it
            other.is_cut_off |= other.rank is None

    def _on_sigterm(self, rank: _Rank) -> None:
        rank.is_asked_to_leave = True

    def _on_warning(self, rank: _Rank, message: str) -> None:
        rank.has_warned_of_loss |= "leaves without having sent" in message
        rank.is_unconfirmed_leader |= (
            rank.is_cut_off and "is the leader without the confirmation" in message
        )

    def _on_crashed(self, rank: _Rank, thread: str, error: str) -> None:
        raise Violation("every end is truthful", f"the thread {thread} has died of {error}")

    def _on_disk(self, _: None, machine: int, samples: int) -> None:
        earlier = self._checkpoints.get(machine, 0)
        if samples < earlier:
            details = (
                f"machine {machine} had a checkpoint of {earlier} samples, and now its newest has "
                f"{samples}"
            )
            raise Violation("no step without the model", details)
        self._checkpoints[machine] = samples

    # Events of a training script

    def _on_attached(
        self,
        rank: _Rank,
        number: int,
        has_joined: bool,
        resumed_samples: int,
        origin: float,
        certain: int,
        possible: int,
    ) -> None:
        is_unreported = all(self.ranks[event.process].is_cut_off for event in self._finished_in_run)
        if self._finished_in_run and is_unreported and not has_joined:
            self._finished_in_run = []
        rank.rank, rank.held = number, certain
        if origin != rank.process:
            self._broadcast_origins.add(origin)
        if (has_joined or resumed_samples) and origin not in self._broadcast_origins:
            raise Violation(
                "no step without the model", f"process {rank.process} still has its initial weights"
            )
        if not has_joined and resumed_samples < (saved := self._checkpoints.get(rank.machine, 0)):
            details = (
                f"process {rank.process} starts at {resumed_samples} samples, and its disk has "
                f"{saved}"
            )
            raise Violation("no step without the model", details)

    def _on_computed(self, rank: _Rank, step: int | None, samples: list[int]) -> None:
        self._trained_samples.update(samples)
        self._taken |= _bit(step)
        rank.own_in_generation |= _bit(step)
        rank.own_since_round |= _bit(step)
        rank.steps_alone += 1
        if rank.allowance is not None:  # the models were compared before this step
            rank.allowance += 1

    def _on_stepped(
        self, rank: _Rank, step: int | None, is_late: bool, is_healthy: bool, **model: Any
    ) -> None:
        if not self._may_be_cancelled(rank.held & ~model["possible"]) or rank.allowance is not None:
            self._check_kept(rank, model["possible"])
        if not is_late:
            rank.held |= model["certain"]
            rank.own |= _bit(step) & model["certain"]
        if is_healthy and rank.rounds[rank.generation] > 2 * self._workload.fragments:
            self._end_allowance(rank, model["certain"])

    def _on_round(
        self, rank: _Rank, generation: str, members: list[int], wire: str, has_ended: bool
    ) -> None:
        self._has_ended |= has_ended
        if generation not in self._generations:
            self._generations.add(generation)
            self._max_world_size = max(self._max_world_size, len(members))
            self._find_other_models(
                [each for each in self._living() if each.rank in members], has_ended
            )
        if generation != rank.generation:
            rank.own_in_generation = 0
        rank.generation, rank.members, rank.steps_alone = generation, tuple(members), 0
        rank.own_since_round = 0
        rank.rounds[generation] += 1

    def _on_left(self, rank: _Rank) -> None:
        rank.is_alive = False
        if not rank.is_asked_to_leave:
            raise Violation(
                "every end is truthful", f"process {rank.process} has left without being asked"
            )
        # of the model in int8
        transfer_s = MAX_PROCESSES * self._workload.max_steps / self._schedule.bytes_per_s
        is_link_slow = transfer_s > MAX_DEPARTURE_S / 2
        if rank.has_warned_of_loss and not (rank.is_cut_off or is_link_slow):
            raise Violation(
                "leaving loses nothing",
                f"process {rank.process} has given up, although it was connected",
            )
        if rank.has_warned_of_loss:
            return
        # An earlier step may have been diluted by a lost rank, which took a part of it along.
        full_weight = MIN_SHARE[self._workload.momentum > 0] / self._max_world_size
        weights = {step: 0.0 for step in _steps(rank.own & rank.held)}
        weights |= {
            step: full_weight for step in _steps(rank.own & rank.held & rank.own_in_generation)
        }
        for other in self._living():
            if other.rank in rank.members:
                other.inherited |= weights

    def _on_failed(self, rank: _Rank, error: str, message: str) -> None:
        rank.is_alive = False
        is_too_late = rank.rank is None and (
            "has ended" in message or "holds a finished run" in message
        )
        is_orphaned = rank.rank is None and "model are lost" in message
        if not (is_too_late or is_orphaned or (error == "PeerError" and rank.is_cut_off)):
            raise Violation(
                "every end is truthful",
                f"process {rank.process} has failed with {error}: {message}",
            )

    def _on_latest_mean_end(self, rank: _Rank) -> None:
        rank.has_exact_end = False

    def _on_finished(
        self, rank: _Rank, progress: float, digest: str, weights: dict[int, float], **model: Any
    ) -> None:
        rank.is_alive = False
        self.finished.append(self.events[-1])
        self._finished_in_run.append(self.events[-1])
        finished = self._finished_in_run
        if progress < 1:
            raise Violation(
                "every end is truthful", f"process {rank.process} has finished at {progress:.0%}"
            )
        is_cancelled = self._has_lost_rank and self._may_be_cancelled(
            rank.held & ~model["possible"]
        )
        if rank.has_exact_end and not is_cancelled:
            self._check_kept(rank, model["possible"])
        for step, minimum in rank.inherited.items():
            if weights.get(step, 0.0) <= minimum:
                details = (
                    f"{self._name(step)} has the weight {weights.get(step, 0.0):.3f} in the final "
                    "model"
                )
                raise Violation(
                    "leaving loses nothing", f"{details}, and should have more than {minimum:.3f}"
                )
        if digest != finished[0].details["digest"]:
            details = (
                f"the processes {finished[0].process} and {rank.process} have different weights"
            )
            raise Violation("finished ranks are identical", details)
        leaders = [event.process for event in finished if event.details["is_leader"]]
        have_all_finished = len(finished) >= len(rank.members) and not any(self._living())
        have_all_finished &= not self._has_lost_rank_at_end
        confirmed = [
            process for process in leaders if not self.ranks[process].is_unconfirmed_leader
        ]
        if len(confirmed) > 1 or (have_all_finished and not leaders):
            raise Violation(
                "one leader saves the model", f"is_leader is true on the processes {leaders}"
            )
        if self._workload.shares_data and (
            skipped := set(range(self._workload.samples)) - self._trained_samples
        ):
            raise Violation(
                "finished ranks are identical",
                f"no rank has trained on the samples {sorted(skipped)}",
            )

    # Training only moves forward

    def _find_other_models(self, members: list[_Rank], has_ended: bool) -> None:
        """Notes which members of a new generation meet a rank that has continued the run without
        them.
        """
        for rank in members:
            for other in members:
                has_continued = other.members and rank.rank not in other.members
                # It has completed a round that this rank has missed before continuing without it.
                was_ahead = 0 < rank.rounds[other.generation] < other.rounds[other.generation]
                has_diverged = was_ahead and rank.generation != other.generation
                if (
                    has_continued
                    or has_diverged
                    or other.steps_alone > self._schedule.max_steps_alone
                ):
                    # The other model cannot have more new steps than all ranks together have taken.
                    rank.allowance = (self._taken & ~rank.held).bit_count() + STEPS_SINCE_COMPARISON
                    # earlier steps may be in a mean that is given up
                    rank.own &= rank.own_since_round
                    rank.inherited = {}
                    # the run has finished without this rank, as if it were lost
                    if has_ended and has_continued:
                        rank.allowance = rank.held.bit_count()

    def _end_allowance(self, rank: _Rank, certain: int) -> None:
        """Counts the steps of which the rank holds only a trace as given up, if it may do so.

        A step that is given up leaves its quantization error, which hides the loss for some rounds.
        """
        traces = rank.held & ~certain
        if rank.allowance is not None and traces.bit_count() <= rank.allowance:
            rank.held &= certain
        rank.allowance = None

    def _may_be_cancelled(self, missing: int) -> bool:
        return self._workload.wire == "sparse" and missing.bit_count() <= MAX_CANCELLED

    def _check_kept(self, rank: _Rank, possible: int) -> None:
        if not (lost := rank.held & ~possible):
            return
        details = (
            f"process {rank.process} has lost {lost.bit_count()} of {rank.held.bit_count()} steps"
        )
        details += f", such as {self._name(next(_steps(lost)))}"
        if rank.allowance is None:
            raise Violation("training only moves forward", details)
        if lost.bit_count() > rank.allowance:
            raise Violation(
                "training only moves forward",
                f"{details}, for a model with at most {rank.allowance} others",
            )
        rank.allowance -= lost.bit_count()
        rank.held &= possible

    def _name(self, step: int) -> str:
        process, number = divmod(step, self._workload.max_steps)
        return f"step {number} of process {process}"


def _bit(step: int | None) -> int:
    return 0 if step is None else 1 << step


def _steps(steps: int) -> Iterator[int]:
    while steps:
        lowest = steps & -steps
        yield lowest.bit_length() - 1
        steps ^= lowest
