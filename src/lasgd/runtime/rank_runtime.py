"""What a rank's averaging is made of: its connections to the others, and the parts that work over them."""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from torch import Tensor, nn
from torch.optim import Optimizer

from lasgd.algorithms.registry import Algorithm
from lasgd.core.codec import Codec
from lasgd.core.counters import IntervalCallback, StepTimer
from lasgd.core.mean_collector import MeanCollector
from lasgd.core.replica import Replica
from lasgd.core.run_state import RunState
from lasgd.rendezvous.group import Group
from lasgd.runtime.engine.averager import Averager, QuantizedAverager
from lasgd.runtime.engine.communicator import Communicator
from lasgd.runtime.engine.ddp import DDPModelWrapper, ModelWrapper
from lasgd.runtime.engine.p2p_worker import P2PWorker
from lasgd.runtime.engine.rounds import Rounds
from lasgd.runtime.engine.step_driver import StepDriver
from lasgd.runtime.lifecycle.component import Component
from lasgd.runtime.lifecycle.phase import Lifecycle
from lasgd.runtime.membership.initial_sync import not_averaged
from lasgd.runtime.membership.intra_node_sync import IntraNodeSync, NodeRunState
from lasgd.runtime.membership.manager import MembershipManager
from lasgd.runtime.monitoring.metrics_logger import MetricsLogger
from lasgd.runtime.monitoring.parent_watchdog import ParentWatchdog
from lasgd.runtime.monitoring.stats import PeerStats, Stats, stats
from lasgd.runtime.monitoring.usage_checks import AddedParameterCheck, WeightLoadingMonitor
from lasgd.transport.base import GradientGroup, P2PTransport


@dataclass(frozen=True)
class Connections:
    """A rank's ways to the others, and how long it waits on them."""

    group: Group
    timeout_s: float
    start_timeout_s: float
    gradient_group: GradientGroup | None = None
    """For gradients that are averaged during the backward pass."""
    p2p: P2PTransport | None = None
    """For algorithms whose ranks write to each other."""

    @classmethod
    def wait_opened(
        cls, group: Group, algorithm: Algorithm, ddp: bool, timeout_s: float, start_timeout_s: float
    ) -> Connections:
        """Opens what the algorithm needs; on all ranks. Raises ConfigurationError where the group does not have it."""
        gradient_group = p2p = None
        if ddp:
            gradient_group = group.transport.wait_gradient_group(start_timeout_s)
        if algorithm.uses_p2p:
            p2p = group.transport.wait_p2p(start_timeout_s)
        return cls(group, timeout_s, start_timeout_s, gradient_group, p2p)

    @property
    def bytes_sent(self) -> int:
        """Payload bytes that this rank has put on the wire."""
        return self.group.bytes_sent + (0 if self.p2p is None else self.p2p.bytes_sent)


MembershipCallback = Callable[[Sequence[int]], None]


@dataclass(frozen=True)
class Components:
    """The parts of one rank's averaging."""

    lifecycle: Lifecycle
    steps: StepDriver
    communicator: Communicator
    averager: Averager
    passes: ModelWrapper
    means: MeanCollector
    recorders: list[IntervalCallback]
    """Who wants to hear what the rank does when."""
    peer_stats: PeerStats
    agreed: RunState | NodeRunState
    """What the loop goes by: what all ranks agree on, as far as all ranks of this node have heard of it."""
    complete: Callable[[nn.Module, dict[str, Tensor]], None]
    """Takes from the other ranks of this node what each has of the mean, in a state dict of the model."""
    stats: Callable[[], Stats]
    metrics_logger: MetricsLogger
    membership_callbacks: list[MembershipCallback]
    """Who wants to hear which ranks take part, before the first round in which they do."""
    all: list[Component]


def assemble(
    model: nn.Module,
    optimizers: Sequence[Optimizer],
    algorithm: Algorithm,
    replica: Replica,
    run_state: RunState,
    connections: Connections,
    wire: Codec | None,
    intra_node_sync: IntraNodeSync | None = None,
) -> Components:
    """Puts the parts together; whoever adds a capability adds its part here.

    `intra_node_sync` is there where a node has several ranks. Raises ConfigurationError where the group cannot do what the
    wire format needs.
    """
    group, gradient_group, p2p = connections.group, connections.gradient_group, connections.p2p
    timeouts_s = (connections.start_timeout_s, connections.timeout_s)
    recorders: list[IntervalCallback] = []

    def record(kind: str, begin_s: float, end_s: float) -> None:
        for each in recorders:
            each(kind, begin_s, end_s)

    lifecycle, means = Lifecycle(group.rank, run_state), MeanCollector(replica.layout.size, replica.layout.dtype)
    averager = Averager(group, replica) if wire is None else QuantizedAverager(wire, group, replica, run_state)
    stopwatch = StepTimer(replica.counters, record)
    peer_stats = PeerStats(run_state.members)
    others = not_averaged(model, replica.layout)
    members = MembershipManager(group, replica, run_state, others, connections.start_timeout_s)
    membership_callbacks = members.callbacks
    membership_callbacks += [averager.set_members, peer_stats.set_members]
    communicator = Communicator(
        algorithm.communicate(replica, run_state) if algorithm.communicate else None,
        Rounds(
            group,
            averager,
            replica,
            run_state=run_state,
            lifecycle=lifecycle,
            means=means,
            peer_stats=peer_stats,
            record=record,
            late_parameters=AddedParameterCheck(model, optimizers, replica, lifecycle),
            timeout_s=timeouts_s,
            members=members,
        ),
        run_state,
        lifecycle,
        stopwatch,
        serves_after=algorithm.uses_p2p,
        check_peers=None if gradient_group is None else gradient_group.check_peers,
    )
    passes = ModelWrapper(model)
    if gradient_group is not None:
        passes = DDPModelWrapper(
            model,
            gradient_group,
            communicator,
            lifecycle=lifecycle,
            stopwatch=stopwatch,
            record=record,
            world_size=group.world_size,
            timeout_s=timeouts_s,
        )
    parts: list[Component] = [passes, communicator, ParentWatchdog(replica.counters, group.rank)]
    if algorithm.communicate is not None:
        parts.append(WeightLoadingMonitor(model, replica))
    if intra_node_sync is not None:
        parts.append(intra_node_sync)
    if p2p is not None:
        exchange = algorithm.exchange(replica, run_state) if algorithm.exchange else None
        size = replica.layout.size
        parts.append(P2PWorker(exchange, p2p, size, run_state, lifecycle, stopwatch, record, connections.timeout_s))
    steps = StepDriver(algorithm.compute(replica, run_state), parts, replica, run_state, lifecycle, stopwatch, means)
    tell = functools.partial(stats, group.rank, replica, run_state, peer_stats, per_node=intra_node_sync is not None)
    metrics_logger = MetricsLogger(replica.counters, tell, samples=lambda: run_state.samples)
    for watch in (peer_stats.stall_detector, peer_stats.checksum_verifier):
        watch.tell(group.rank, lambda text: metrics_logger.warn(text))
    return Components(
        lifecycle,
        steps,
        communicator,
        averager=averager,
        passes=passes,
        means=means,
        recorders=recorders,
        peer_stats=peer_stats,
        agreed=run_state if intra_node_sync is None else intra_node_sync.agreed,
        complete=intra_node_sync.complete if intra_node_sync else lambda model, state: None,
        stats=tell,
        metrics_logger=metrics_logger,
        membership_callbacks=membership_callbacks,
        all=[*parts, metrics_logger],  # it has nothing to do at a step boundary
    )
