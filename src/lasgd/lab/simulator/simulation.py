"""The simulator's Python API, which trains real models on a modeled cluster.

    config = SimulationConfig(
        registry.find("lasgd"),
        ranks=8,
        compute=StepTimes(0.1),
        network=NetworkModel(8, 2.5e6),
        vector=ModelSize(391_466),
        samples=8 * 32 * 200,
    )
    cluster, run_state = build_cluster(config, replicas, trainers)
    cluster.run()

`create_replica` and `adapt_optimizers` connect the replica of a simulated rank to its optimizers,
as `lasgd.attach` does on a real rank.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Literal

from torch import nn
from torch.optim import Optimizer

from lasgd.algorithms.registry import Algorithm
from lasgd.averaging.interface.status import RankCounters
from lasgd.averaging.model.replica import Replica
from lasgd.averaging.optimizer.inspection import clear_state
from lasgd.averaging.optimizer.override import HyperparameterOverride
from lasgd.elastic.progress.shared_state import SharedRunState
from lasgd.lab.emulation.cluster.compute_models import StepTimes
from lasgd.lab.emulation.cluster.network_model import NetworkModel
from lasgd.lab.simulator.costs import MEASURED_CPU_COST, NO_OVERLAP, CpuCost, DDPOverlapModel
from lasgd.lab.simulator.driver import CommunicationModel, SimulatedCluster
from lasgd.lab.simulator.rank_state import SimulatedRank, SimulatedTrainer, TimelineCallback


@dataclass(frozen=True)
class ModelSize:
    """The size of the flattened parameters."""

    elements: int
    element_bytes: int = 4

    @property
    def nbytes(self) -> int:
        """The size in bytes."""
        return self.elements * self.element_bytes


@dataclass(frozen=True)
class SimulationConfig:
    """The algorithm, cluster, model size and training budget of one simulation."""

    algorithm: Algorithm
    ranks: int
    compute: StepTimes
    network: NetworkModel
    vector: ModelSize
    """The size of the parameters or gradients that are averaged."""
    samples: int | None
    """The training budget in samples, summed over all ranks. None if `seconds` is given."""
    batch_size: int = 32
    steps_per_round: float | Literal["auto"] = "auto"
    fragments: int | Literal["auto"] = "auto"
    seconds: float | None = None
    """The training budget in virtual time, as an alternative to `samples`."""
    wire: str = "fp32"
    """The wire format of the all-reduces."""
    adapts_steps: bool = False
    """The `adapt_steps` option of `attach`. If it is set, call `adapt_optimizers` for each rank."""
    buckets: DDPOverlapModel = field(default_factory=DDPOverlapModel)
    """How an all-reduce of gradients overlaps with the backward pass."""
    cpu_cost: CpuCost = MEASURED_CPU_COST
    """The CPU time that all-reduces and messages take. `CpuCost()` makes them free."""

    @property
    def num_fragments(self) -> int:
        """The number of fragments into which the parameters are split."""
        return self.algorithm.fragments(self.fragments, self.vector.elements, self.adapts_steps)

    @property
    def keeps_mean(self) -> bool:
        """Whether the replicas must store the latest mean, for outer momentum."""
        return self.adapts_steps or self.algorithm.keeps_mean


def build_cluster(
    simulation: SimulationConfig,
    replicas: Sequence[Replica],
    works: Sequence[SimulatedTrainer],
    *,
    record: TimelineCallback | None = None,
    on_round: Callable[[], None] | None = None,
) -> tuple[SimulatedCluster, SharedRunState]:
    """Returns a cluster that is ready to run on `replicas`, and its run state."""
    algorithm = simulation.algorithm
    network = simulation.network
    run_state = SharedRunState(
        simulation.ranks,
        samples=simulation.samples,
        seconds=simulation.seconds,
        steps_per_round=algorithm.steps_per_round(simulation.steps_per_round),
        fragments=simulation.num_fragments,
        wire=algorithm.wire(simulation.wire),
        model_size=(simulation.vector.elements, simulation.vector.element_bytes),
        weights_by_speed=simulation.adapts_steps and algorithm.adapts_steps,
    )
    compute = simulation.compute
    ranks = []
    for index, (replica, work) in enumerate(zip(replicas, works, strict=True)):
        stall_s = partial(compute.stalled_s, index)
        ranks.append(SimulatedRank(replica, compute.durations(index), work, stall_s))

    def all_reduce_s(n_bytes: int, header_bytes: int) -> float:
        return network.all_reduce_s(n_bytes + header_bytes)

    buckets = simulation.buckets if algorithm.averages_gradients else NO_OVERLAP
    communication = CommunicationModel(all_reduce_s, network, buckets, simulation.cpu_cost)
    cluster = SimulatedCluster(algorithm, ranks, run_state, communication, record, on_round)
    return cluster, run_state


def create_replica(
    simulation: SimulationConfig, rank: int, model: nn.Module, optimizers: Sequence[Optimizer]
) -> Replica:
    """Returns the replica of a rank, which clears the state of `optimizers` after a recovery."""
    counters = RankCounters(simulation.batch_size, rank)

    def reset_optimizers() -> None:
        for optimizer in optimizers:
            clear_state(optimizer)

    replica = Replica(model, counters, simulation.num_fragments, keeps_mean=simulation.keeps_mean)
    replica.recovery.follow_optimizers(reset_optimizers)
    return replica


def adapt_optimizers(
    optimizers: Sequence[Optimizer],
    replica: Replica,
    run_state: SharedRunState,
    algorithm: Algorithm,
) -> HyperparameterOverride:
    """Makes a rank's optimizers step with the local hyperparameters of `algorithm`."""
    counters = replica.counters
    override = HyperparameterOverride(
        optimizers,
        partial(run_state.conditions, counters, len(replica.fragments)),
        algorithm.outer_momentum,
        on_clipping=counters.record_clipping,
    )
    replica.outer.use_momenta(override.outer_momentum_of)
    return override
