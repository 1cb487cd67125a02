"""Simulated ranks whose gradients are zero, for tests of the simulator's timing."""

import torch

from lasgd.averaging.interface.status import RankCounters
from lasgd.averaging.model.replica import Replica
from lasgd.lab.simulator.driver import SimulatedCluster
from lasgd.lab.simulator.simulation import SimulationConfig, build_cluster
from scripted_driver import Point


class Idle:
    """The trainer of an `idle_replica`."""

    def begin(self) -> None:
        pass

    def gradient(self) -> None:
        pass

    def update(self, progress: float) -> None:
        pass


def idle_replica(rank: int, elements: int = 10, fragments: int = 1, **options) -> Replica:
    model = Point(torch.zeros(elements), torch.float32)
    model.x.grad = torch.zeros(elements)
    return Replica(model, RankCounters(1, rank), fragments, **options)


def simulate(config: SimulationConfig, record=None) -> SimulatedCluster:
    """Runs a simulation whose batch size is 1, and returns its cluster."""
    options = {"fragments": config.num_fragments, "keeps_mean": config.algorithm.keeps_mean}
    elements = config.vector.elements
    replicas = [idle_replica(rank, elements, **options) for rank in range(config.ranks)]
    cluster, _ = build_cluster(config, replicas, [Idle()] * config.ranks, record=record)
    cluster.run()
    return cluster
