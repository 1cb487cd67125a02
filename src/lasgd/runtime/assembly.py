"""What a rank's averaging is made of: its connections to the others, and the parts that work over them."""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from torch import Tensor, nn
from torch.optim import Optimizer

from lasgd.algorithms.registry import Algorithm
from lasgd.core.codec import Wire
from lasgd.core.replica import Replica
from lasgd.core.run_state import Pace
from lasgd.core.stopwatch import Record, Stopwatch
from lasgd.errors import ConfigurationError
from lasgd.rendezvous.group import ElasticGroup
from lasgd.runtime.engine.communicator import Communicator
from lasgd.runtime.engine.ddp import ParallelPasses, Passes
from lasgd.runtime.engine.mean_collector import MeanKeeper
from lasgd.runtime.engine.p2p_worker import Exchanger
from lasgd.runtime.engine.rounds import Averager, CodedAverager, Rounds
from lasgd.runtime.engine.step_driver import Steps
from lasgd.runtime.lifecycle.component import Part
from lasgd.runtime.lifecycle.phase import Course
from lasgd.runtime.membership.initial_sync import not_averaged
from lasgd.runtime.membership.intra_node_sync import Agreed, SameStep
from lasgd.runtime.membership.reconfiguration import Membership
from lasgd.runtime.monitoring.loaded_weights import LoadedWeights
from lasgd.runtime.monitoring.metrics_logger import Logbook
from lasgd.runtime.monitoring.model_changes import LateParameters
from lasgd.runtime.monitoring.parent_watchdog import Launcher
from lasgd.runtime.monitoring.stats import Hearsay, Stats, stats
from lasgd.transport.base import Group, GroupWithLane, GroupWithMail, Lane, Mail


@dataclass(frozen=True)
class Connections:
    """A rank's ways to the others, and how long it waits on them."""

    group: Group
    timeout_s: float
    start_timeout_s: float
    lane: Lane | None = None
    """For gradients that are averaged during the backward pass."""
    mail: Mail | None = None
    """For algorithms whose ranks write to each other."""

    @classmethod
    def wait_opened(
        cls, group: Group, algorithm: Algorithm, ddp: bool, timeout_s: float, start_timeout_s: float
    ) -> Connections:
        """Opens what the algorithm needs; on all ranks. Raises ConfigurationError where the group does not have it."""
        lane = mail = None
        if ddp:
            if not isinstance(group, GroupWithLane):
                raise _lacks(group, "ddp=True", "a lane")
            lane = group.wait_lane(start_timeout_s)
        if algorithm.writes_messages:
            if not isinstance(group, GroupWithMail):
                raise _lacks(group, algorithm.name, "mail")
            mail = group.wait_mail(start_timeout_s)
        return cls(group, timeout_s, start_timeout_s, lane, mail)

    @property
    def bytes_sent(self) -> int:
        """Payload bytes that this rank has put on the wire."""
        return self.group.bytes_sent + (0 if self.mail is None else self.mail.bytes_sent)


def _lacks(group: Group, who: str, what: str) -> ConfigurationError:
    return ConfigurationError(f"{who} needs a group with {what} (lasgd.transport.base), not {type(group).__name__}")


Hearer = Callable[[Sequence[int]], None]


@dataclass(frozen=True)
class Parts:
    """The parts of one rank's averaging."""

    course: Course
    steps: Steps
    communicator: Communicator
    averager: Averager
    passes: Passes
    means: MeanKeeper
    recorders: list[Record]
    """Who wants to hear what the rank does when."""
    hearsay: Hearsay
    agreed: Pace | Agreed
    """What the loop goes by: what all ranks agree on, as far as all ranks of this node have heard of it."""
    complete: Callable[[nn.Module, dict[str, Tensor]], None]
    """Takes from the other ranks of this node what each has of the mean, in a state dict of the model."""
    stats: Callable[[], Stats]
    logbook: Logbook
    hearers: list[Hearer]
    """Who wants to hear which ranks take part, before the first round in which they do."""
    all: list[Part]


def assemble(
    model: nn.Module,
    optimizers: Sequence[Optimizer],
    algorithm: Algorithm,
    replica: Replica,
    pace: Pace,
    connections: Connections,
    wire: Wire | None,
    same_step: SameStep | None = None,
) -> Parts:
    """Puts the parts together; whoever adds a capability adds its part here.

    `same_step` is there where a node has several ranks. Raises ConfigurationError where the group cannot do what the
    wire format needs.
    """
    group, lane, mail = connections.group, connections.lane, connections.mail
    timeouts_s = (connections.start_timeout_s, connections.timeout_s)
    recorders: list[Record] = []

    def record(kind: str, begin_s: float, end_s: float) -> None:
        for each in recorders:
            each(kind, begin_s, end_s)

    course, means = Course(group.rank, pace), MeanKeeper(replica.layout.size, replica.layout.dtype)
    averager = Averager(group, replica) if wire is None else CodedAverager(wire, group, replica, pace)
    stopwatch = Stopwatch(replica.tally, record)
    hearsay = Hearsay(pace.members)
    hearers: list[Hearer] = [averager.enter, hearsay.enter]
    members = None
    if isinstance(group, ElasticGroup):
        others = not_averaged(model, replica.layout)
        members = Membership(group, replica, pace, others, hearers, connections.start_timeout_s)
    communicator = Communicator(
        algorithm.communicate(replica, pace) if algorithm.communicate else None,
        Rounds(
            group,
            averager,
            replica,
            pace=pace,
            course=course,
            means=means,
            hearsay=hearsay,
            record=record,
            late_parameters=LateParameters(model, optimizers, replica, course),
            timeout_s=timeouts_s,
            members=members,
        ),
        pace,
        course,
        stopwatch,
        serves_after=algorithm.writes_messages,
        check_peers=None if lane is None else lane.check_peers,
    )
    passes = Passes(model)
    if lane is not None:
        passes = ParallelPasses(
            model,
            lane,
            communicator,
            course=course,
            stopwatch=stopwatch,
            record=record,
            world_size=group.world_size,
            timeout_s=timeouts_s,
        )
    parts: list[Part] = [passes, communicator, Launcher(replica.tally, group.rank)]
    if algorithm.communicate is not None:
        parts.append(LoadedWeights(model, replica))
    if same_step is not None:
        parts.append(same_step)
    if mail is not None:
        exchange = algorithm.exchange(replica, pace) if algorithm.exchange else None
        size = replica.layout.size
        parts.append(Exchanger(exchange, mail, size, pace, course, stopwatch, record, connections.timeout_s))
    steps = Steps(algorithm.compute(replica, pace), parts, replica, pace, course, stopwatch, means)
    tell = functools.partial(stats, group.rank, replica, pace, hearsay, of_nodes=same_step is not None)
    logbook = Logbook(replica.tally, tell, samples=lambda: pace.samples)
    for watch in (hearsay.standstills, hearsay.received):
        watch.tell(group.rank, lambda text: logbook.note(text))
    return Parts(
        course,
        steps,
        communicator,
        averager=averager,
        passes=passes,
        means=means,
        recorders=recorders,
        hearsay=hearsay,
        agreed=pace if same_step is None else same_step.agreed,
        complete=same_step.complete if same_step else lambda model, state: None,
        stats=tell,
        logbook=logbook,
        hearers=hearers,
        all=[*parts, logbook],  # it has nothing to do at a step boundary
    )
