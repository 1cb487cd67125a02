"""Runs of the virtual cluster without gradients: how fast an algorithm would be, and how stale, before anyone tries.

    simulation = Simulation(registry.find("lasgd"), ranks=64, compute=Constant(0.1), network=Network(64, 2.5e6),
                            vector=Vector(391_466), samples=64 * 32 * 200)
    simulate(simulation).samples_per_s

`build_cluster` is for runs with gradients too, which bring replicas and work of their own.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Literal

from lasgd.algorithms.registry import Algorithm
from lasgd.core.codec import wire as wire_named
from lasgd.core.counters import RankCounters
from lasgd.core.run_state import RunState
from lasgd.lab.cluster.compute_models import ComputeModel, stall_s
from lasgd.lab.cluster.faults import FaultPlan
from lasgd.lab.cluster.network_model import NetworkModel
from lasgd.lab.simulator.cluster import CommunicationModel, Means, SimulatedCluster
from lasgd.lab.simulator.ddp_buckets import NO_OVERLAP, GradientBuckets
from lasgd.lab.simulator.elastic import ElasticCluster
from lasgd.lab.simulator.rank_state import SimulatedRank, Trace, Work
from lasgd.lab.simulator.timing_replica import TimingReplica, VectorSize


@dataclass(frozen=True)
class SimulationConfig:
    """What is to run on which cluster."""

    algorithm: Algorithm
    ranks: int
    compute: ComputeModel
    network: NetworkModel
    vector: VectorSize
    """What is averaged, or as many gradients."""
    samples: int | None
    """Budget of all ranks together; None where it is in `seconds`."""
    batch_size: int = 32
    steps_per_round: float = 1.0
    fragments: int | Literal["auto"] = "auto"
    evaluations: int = 0
    seconds: float | None = None
    """Budget in virtual time, instead of samples."""
    wire: str = "fp32"
    """How the averages travel."""
    all_reduce: str = "ring"
    """How the network all-reduces: one of network_models.METHODS."""
    faults: FaultPlan = field(default_factory=FaultPlan)
    """What befalls the ranks."""

    @property
    def slots(self) -> int:
        """The `ranks` with which the run begins, and those that will join."""
        return self.ranks + sum(fault.kind == "join" for fault in self.faults.planned)

    @property
    def keeps_mean(self) -> bool:
        """Replicas keep the latest mean: corrections have momentum, or ranks come back to what they knew."""
        return self.algorithm.keeps_mean or bool(self.faults)

    @property
    def initial_fragments(self) -> int:
        """How many fragments the run begins with."""
        return self.algorithm.initial_fragments(self.fragments)


@dataclass(frozen=True)
class SimulationResult:
    """What came of a run."""

    virtual_s: float
    """From the first local step to the agreed end."""
    samples: int
    rounds: int
    fragments: int
    ranks: Sequence[SimulatedRank]

    @property
    def samples_per_s(self) -> float:
        """Of all ranks together; ranks that agree on nothing end at different times, so each counts at its own pace."""
        return sum(rank.counters.samples / (rank.left_s or self.virtual_s) for rank in self.ranks)

    @property
    def steps_per_s(self) -> float:
        """Local steps of all ranks together."""
        return sum(rank.counters.local_steps / (rank.left_s or self.virtual_s) for rank in self.ranks)

    @property
    def waited_share(self) -> float:
        """Mean over the ranks of the time that they stood still."""
        return sum(rank.counters.waited_s / (rank.left_s or self.virtual_s) for rank in self.ranks) / len(self.ranks)

    @property
    def staleness_steps(self) -> float:
        """Local steps between snapshot and merge, mean over all merges of all ranks; 0 where none was stale."""
        merges = sum(rank.counters.staleness.merges for rank in self.ranks)
        return sum(rank.counters.staleness.total_steps for rank in self.ranks) / merges if merges else 0.0


def simulate(simulation: SimulationConfig, record: Trace | None = None) -> SimulationResult:
    """Runs it without gradients. Raises ConfigurationError, and ProtocolError for ranks that wait for ever."""
    cluster, run_states = build_cluster(simulation, make_timing_replicas(simulation), record=record)
    cluster.run()
    return collect_result(cluster, run_states)


def make_timing_replicas(simulation: SimulationConfig) -> list[TimingReplica]:
    """A replica without values for every rank."""
    vector, batch_size, fragments = simulation.vector, simulation.batch_size, simulation.initial_fragments
    return [TimingReplica(vector, RankCounters(batch_size, rank), fragments) for rank in range(simulation.slots)]


def build_cluster(
    simulation: SimulationConfig,
    replicas: Sequence[Any],
    works: Sequence[Work | None] | None = None,
    *,
    record: Trace | None = None,
    recorded_ranks: int | None = None,
    means: Means | None = None,
) -> tuple[SimulatedCluster, list[RunState]]:
    """The cluster that will run it on `replicas`, and its agreements: one, or one of each rank."""
    algorithm, network = simulation.algorithm, simulation.network
    wire = algorithm.wire(simulation.wire)
    run_states = [
        RunState(
            simulation.ranks,
            samples=simulation.samples,
            seconds=simulation.seconds,
            steps_per_round=simulation.steps_per_round,
            fragments=algorithm.fragments(simulation.fragments),
            evaluations=simulation.evaluations,
            min_fragments=algorithm.min_fragments,
            wire=wire,
        )
        for _ in range(1 if algorithm.shares_run_state else simulation.ranks)
    ]
    ranks = [
        SimulatedRank(
            replica,
            simulation.compute.durations(rank),
            works[rank] if works else None,
            partial(stall_s, simulation.compute, rank),
        )
        for rank, replica in enumerate(replicas)
    ]
    kind = partial(ElasticCluster, faults=simulation.faults) if simulation.faults else SimulatedCluster
    cluster = kind(
        algorithm,
        ranks,
        run_states,
        CommunicationModel(
            lambda n_bytes, share: network.all_reduce_s(
                n_bytes, run_states[0].members, simulation.all_reduce, share=share
            ),
            simulation.vector.nbytes,
            network,
            buckets=GradientBuckets() if algorithm.averages_gradients else NO_OVERLAP,
            wire=wire_named(wire),
        ),
        record=record,
        recorded_ranks=recorded_ranks,
        means=means,
    )
    return cluster, run_states


def collect_result(cluster: SimulatedCluster, run_states: Sequence[RunState]) -> SimulationResult:
    """Returns the figures of a cluster that has run."""
    own = sum(rank.counters.samples for rank in cluster.ranks)  # where ranks agree on nothing, nobody knows the sum
    return SimulationResult(
        virtual_s=max(rank.left_s or 0.0 for rank in cluster.ranks) if len(run_states) > 1 else cluster.ended_s or 0.0,
        samples=own if len(run_states) > 1 else run_states[0].samples,
        rounds=cluster.rounds,
        fragments=len(cluster.ranks[0].replica.fragments),
        ranks=cluster.ranks,
    )
