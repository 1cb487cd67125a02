"""The `Status` that the ranks exchange at each backward pass, and what contradicts it."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from typing import Annotated, Literal, NamedTuple

from msgspec import Meta

from lasgd.ddp.ranks.call_log import Position
from lasgd.network.messaging.protocol import Amount, Count, Seconds

MAX_LEAD = 6
"""The most passes by which a rank may be ahead of the slowest one (choice/lead.py)."""
REMEDY = (
    "Under averaging, gradients, training losses and a moving average of the weights differ "
    "slightly between ranks. So does a validation that runs in every step. All-reduce such a value "
    "before a decision depends on it, or set LASGD_DDP=compressed, which gives all ranks one model"
)
_ACTIONS = {"pass": "continues to train", "wrapper": "creates a new wrapper", "end": "has ended"}

Signs = tuple[int, Annotated[str, Meta(pattern="^[0-9a-f]{128}$")]]
"""The index of a parameter, or -1, and the packed signs of a sample of its gradient."""
Checksums = Sequence[tuple[int, int]]
"""The index and the checksum of each tensor that has changed."""
Projection = tuple[Count, Count, Annotated[str, Meta(pattern="^[0-9a-f]{1004}$")]]
"""A pass, a number of parameters, and the projection of their gradients in bfloat16."""
Kind = Literal["exact", "compressed", "averaged", "switch"]


class Overheads(NamedTuple):
    """The time that the training thread has spent on other things than the program's steps."""

    rounds_s: Seconds = 0.0
    pauses_s: Seconds = 0.0
    """This is a part of the waiting time."""
    collectives_s: Seconds = 0.0


class IterationTimes(NamedTuple):
    """The time from the end of one iteration to that of the next, and the part spent waiting."""

    duration_s: Seconds
    wait_s: Seconds
    kind: Kind
    overheads: Overheads = Overheads()
    """Those that have become known since the previous iteration."""


class Resumed(NamedTuple):
    """The state in which an optimizer begins its first step."""

    steps: float
    has_state: bool
    lr: float


class Status(NamedTuple):
    """The message that a rank sends to the other ranks at one point of the program."""

    event: Literal["pass", "wrapper", "end", "failure", "stall"]
    problem: str = ""
    """Why averaging cannot continue, or why the program has ended, or the message of a failure."""
    steps: Count = 0
    """The total steps of the averaged optimizers since averaging began."""
    has_changed: bool = False
    """Whether a new optimizer has stepped, or one with new parameters."""
    resumed: Resumed | None = None
    times: Sequence[IterationTimes] = ()
    signs: Sequence[Signs] = ()
    rates: Sequence[float] = ()
    """The sum of the learning rates of each optimizer that is or was averaged."""
    hyperparameters: Mapping[str, float] = {}
    """The sums over all groups of those optimizers."""
    checksums: Sequence[Checksums] = ()
    has_mask: bool = False
    wait_ratio: Amount = 0.0
    """The wait for statuses at the previous pass, as a multiple of the time since."""
    is_link_faster: bool = False
    collectives: Count = 0
    """The program's collectives on the default process group since averaging last began."""
    projections: Sequence[Projection] = ()
    reads_norm: bool = False
    """Whether the program may decide by the gradient's norm (norm_decisions.py)."""
    is_change_synchronized: bool = False
    """Whether the step of `has_changed` belongs to a pass, so that its whole node has taken it."""
    position: Position | None = None
    """Where a rank has made no progress for some time. Any rank may send that."""


class Collator[T]:
    """Lines up the values that all leaders send in the same order, but in different statuses.

    A GPU's results reach the host after a varying number of passes.
    """

    def __init__(self, leaders: Sequence[int]):
        self._queues = {rank: deque[T]() for rank in leaders}

    def add(self, values: Mapping[int, Sequence[T]]) -> Iterator[list[T]]:
        """Adds each leader's new values, and yields the rows that are now complete."""
        for rank, own in values.items():
            self._queues[rank].extend(own)
        while all(self._queues.values()):
            yield [queue.popleft() for queue in self._queues.values()]


def find_disagreement(statuses: dict[int, Status], passes: int) -> str:
    """Describes a difference between the ranks that no fallback could repair, or returns ""."""
    first = statuses[0]
    for rank, status in statuses.items():
        if status.event != first.event:
            for each in (first, status):
                if each.event == "end" and each.problem:
                    return each.problem
            return (
                f"after {passes} backward passes, rank 0 {_ACTIONS[first.event]}, but rank {rank} "
                f"{_ACTIONS[status.event]}. If neither has failed or was interrupted, they have "
                f"decided differently. {REMEDY}"
            )
        if first.resumed and status.resumed and _differ(first.resumed, status.resumed):
            return (
                f"the ranks have resumed from different checkpoints: rank 0 begins "
                f"{_describe(first.resumed)}, but rank {rank} {_describe(status.resumed)}. If "
                "the machines share no folder, start them with `lasgd run --sync FOLDER`, which "
                "gives each the newest checkpoint in FOLDER, or copy it to all of them yourself"
            )
    return ""


def _differ(first: Resumed, other: Resumed) -> bool:
    # Checkpoints of the same moment may differ by skipped steps, and then in their rates too.
    if first.steps or other.steps:
        return abs(first.steps - other.steps) > MAX_LEAD or first.has_state != other.has_state
    return first.has_state != other.has_state or not math.isclose(first.lr, other.lr, rel_tol=1e-6)


def _describe(resumed: Resumed) -> str:
    state = "with optimizer state" if resumed.has_state else "without optimizer state"
    if resumed.steps:
        state = f"after {resumed.steps:,.0f} steps"
    return f"{state} at a learning rate of {resumed.lr:g}"
