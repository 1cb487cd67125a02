"""The simulator's Python API, which predicts an algorithm's throughput and staleness on a cluster.

    config = SimulationConfig(
        registry.find("lasgd"),
        ranks=64,
        compute=ConstantStepTime(0.1),
        network=NetworkModel(64, 2.5e6),
        vector=ModelSize(391_466),
        samples=64 * 32 * 200,
    )
    simulate(config).samples_per_s

`simulate` computes no gradients. To train real models, pass replicas and trainers to
`build_cluster`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Literal

from lasgd.emulation.cluster.compute_models import ComputeModel, stall_s
from lasgd.emulation.cluster.network_model import NetworkModel
from lasgd.lab.simulator.cluster import CommunicationModel, SimulatedCluster
from lasgd.lab.simulator.ddp_buckets import NO_OVERLAP, DDPOverlapModel
from lasgd.lab.simulator.rank_state import SimulatedRank, SimulatedTrainer, TimelineCallback
from lasgd.lab.simulator.size_only_replica import ModelSize, SizeOnlyReplica
from lasgd.library.algorithms.registry import Algorithm
from lasgd.library.core.mean_collector import MeanCollector
from lasgd.library.core.rank_counters import RankCounters
from lasgd.library.core.run_state import SharedRunState


@dataclass(frozen=True)
class SimulationConfig:
    """The algorithm, cluster, model size and training budget of one simulation."""

    algorithm: Algorithm
    ranks: int
    compute: ComputeModel
    network: NetworkModel
    vector: ModelSize
    """The size of the parameters or gradients that are averaged."""
    samples: int | None
    """The training budget in samples, summed over all ranks. None if `seconds` is given."""
    batch_size: int = 32
    steps_per_round: float = 1.0
    fragments: int | Literal["auto"] = "auto"
    evaluations: int = 0
    seconds: float | None = None
    """The training budget in virtual time, as an alternative to `samples`."""
    wire: str = "fp32"
    """The wire format of the all-reduces."""
    all_reduce: str = "ring"
    """The all-reduce algorithm, one of `network_model.METHODS`."""
    adapts_steps: bool = False
    """The `adapt_steps` of `attach`. If it is set, optimizers need `adapt_optimizers`."""

    @property
    def initial_fragments(self) -> int:
        """The number of fragments into which the parameters are split at the start of the run."""
        return self.algorithm.initial_fragments(self.fragments)


@dataclass(frozen=True)
class SimulationResult:
    """The duration, throughput and staleness of a finished simulation."""

    virtual_s: float
    """The virtual time from the first local step to the end of training."""
    samples: int
    rounds: int
    fragments: int
    ranks: Sequence[SimulatedRank]

    @property
    def samples_per_s(self) -> float:
        """The total throughput in samples per virtual second.

        Each rank's rate counts until that rank finished.
        """
        return sum(rank.counters.samples / self._active_s(rank) for rank in self.ranks)

    @property
    def steps_per_s(self) -> float:
        """The number of local steps per virtual second, summed over all ranks."""
        return sum(rank.counters.local_steps / self._active_s(rank) for rank in self.ranks)

    @property
    def wait_fraction(self) -> float:
        """The fraction of time in which communication blocked training, averaged over the ranks."""
        fractions = [rank.counters.waited_s / self._active_s(rank) for rank in self.ranks]
        return sum(fractions) / len(fractions)

    @property
    def staleness_steps(self) -> float:
        """The mean number of local steps from a snapshot to its merge, or 0 without merges."""
        merges = sum(rank.counters.staleness.merges for rank in self.ranks)
        if not merges:
            return 0.0
        return sum(rank.counters.staleness.total_steps for rank in self.ranks) / merges

    def _active_s(self, rank: SimulatedRank) -> float:
        return rank.left_s or self.virtual_s


def simulate(
    simulation: SimulationConfig, record: TimelineCallback | None = None
) -> SimulationResult:
    """Runs a simulation without gradients.

    Raises ConfigurationError, or InternalError if the ranks deadlock.
    """
    cluster, run_states = build_cluster(simulation, make_timing_replicas(simulation), record=record)
    cluster.run()
    return collect_result(cluster, run_states)


def make_timing_replicas(simulation: SimulationConfig) -> list[SizeOnlyReplica]:
    """Returns a replica without parameter values for every rank."""
    vector = simulation.vector
    batch_size = simulation.batch_size
    fragments = simulation.initial_fragments
    return [
        SizeOnlyReplica(vector, RankCounters(batch_size, rank), fragments)
        for rank in range(simulation.ranks)
    ]


def build_cluster(
    simulation: SimulationConfig,
    replicas: Sequence[Any],
    works: Sequence[SimulatedTrainer | None] | None = None,
    *,
    record: TimelineCallback | None = None,
    recorded_ranks: int | None = None,
    means: MeanCollector | None = None,
) -> tuple[SimulatedCluster, list[SharedRunState]]:
    """Returns a cluster that is ready to run on `replicas`, and its run states.

    There is one run state for all ranks, or one per rank if they never communicate.
    """
    algorithm = simulation.algorithm
    network = simulation.network
    n_run_states = 1 if algorithm.shares_run_state else simulation.ranks
    run_states = [
        SharedRunState(
            simulation.ranks,
            samples=simulation.samples,
            seconds=simulation.seconds,
            steps_per_round=simulation.steps_per_round,
            fragments=algorithm.fragments(simulation.fragments),
            evaluations=simulation.evaluations,
            min_fragments=algorithm.min_fragments,
            wire=algorithm.wire(simulation.wire),
            model_size=(simulation.vector.elements, simulation.vector.element_bytes),
            weights_by_speed=simulation.adapts_steps and algorithm.supports_outer_momentum,
            has_outer_momentum=algorithm.outer_momentum > 0,
        )
        for _ in range(n_run_states)
    ]
    ranks = []
    for rank, replica in enumerate(replicas):
        work = works[rank] if works else None
        durations = simulation.compute.durations(rank)
        rank_stall_s = partial(stall_s, simulation.compute, rank)
        ranks.append(SimulatedRank(replica, durations, work, rank_stall_s))

    def all_reduce_s(n_bytes: int, fraction: float) -> float:
        return network.all_reduce_s(
            n_bytes, run_states[0].members, simulation.all_reduce, fraction=fraction
        )

    buckets = DDPOverlapModel() if algorithm.averages_gradients else NO_OVERLAP
    communication = CommunicationModel(all_reduce_s, simulation.vector.nbytes, network, buckets)
    cluster = SimulatedCluster(
        algorithm, ranks, run_states, communication, record, recorded_ranks, means
    )
    return cluster, run_states


def collect_result(
    cluster: SimulatedCluster, run_states: Sequence[SharedRunState]
) -> SimulationResult:
    """Returns the duration, sample count and per-rank totals of a cluster that has finished."""
    if len(run_states) > 1:
        # Independent ranks share neither an end nor a sample count.
        virtual_s = max(rank.left_s or 0.0 for rank in cluster.ranks)
        samples = sum(rank.counters.samples for rank in cluster.ranks)
    else:
        virtual_s = cluster.ended_s or 0.0
        samples = run_states[0].samples
    return SimulationResult(
        virtual_s=virtual_s,
        samples=samples,
        rounds=cluster.rounds,
        fragments=len(cluster.ranks[0].replica.fragments),
        ranks=cluster.ranks,
    )
