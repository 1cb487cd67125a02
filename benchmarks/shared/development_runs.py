"""Trains a task of development_tasks.py on a simulated cluster of unequal ranks, or in one process.

All runs take as long as the task's steps on the fastest rank.
"""

from __future__ import annotations

import copy
import itertools
import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial

import torch
from torch import nn

from lasgd.algorithms import registry
from lasgd.emulation.cluster.network_model import NetworkModel
from lasgd.lab.simulator.simulation import ModelSize, SimulationConfig
from shared.development_clusters import Cluster
from shared.development_tasks import Task, lr_factor
from shared.virtual_training import TrainingLoop, train_simulated

STEP_S = 0.1
"""The duration of the fastest rank's local step."""
JITTER = 0.05
"""The standard deviation of the logarithm of a step's duration. Without it, the steps of different
ranks would keep ending at the same moment."""


@dataclass(frozen=True)
class _StepTimes:
    cluster: Cluster
    run_s: float
    seed: int

    def durations(self, rank: int) -> Iterator[float]:
        generator = torch.Generator().manual_seed(1000 * self.seed + rank)
        elapsed_s = 0.0
        pause_s = self.cluster.pause_steps * STEP_S if rank == len(self.cluster.speeds) - 1 else 0.0
        for _ in itertools.count():
            speeds = self.cluster.speeds
            if self.cluster.swaps and elapsed_s > self.run_s / 2:
                speeds = speeds[::-1]
            jitter = math.exp(JITTER * float(torch.randn((), generator=generator)))
            duration_s = STEP_S / speeds[rank] * jitter
            if elapsed_s > self.run_s / 2:
                duration_s += pause_s
                pause_s = 0.0
            elapsed_s += duration_s
            yield duration_s


def _create_loop(
    task: Task, model: nn.Module, lr: float, batch_size: int, data_seed: int
) -> TrainingLoop:
    generator = torch.Generator().manual_seed(data_seed)
    next_loss = partial(_training_loss, task, generator, batch_size)
    optimizers = task.optimizers(model, lr)
    return TrainingLoop(model, optimizers, next_loss, lr_factor, task.max_gradient_norm)


def _training_loss(
    task: Task, generator: torch.Generator, batch_size: int, model: nn.Module
) -> torch.Tensor:
    return task.loss(model, generator, batch_size, False)


def _initial_model(task: Task, seed: int) -> nn.Module:
    torch.manual_seed(seed)
    return task.model()


def create_loops(task: Task, ranks: int, lr: float, seed: int) -> list[TrainingLoop]:
    """Returns the training loops of ranks that have equal weights and different batches."""
    model = _initial_model(task, seed)
    loops = []
    for rank in range(ranks):
        replica = copy.deepcopy(model)
        loops.append(_create_loop(task, replica, lr, task.batch_size, 1000 * seed + rank))
    return loops


def train_synchronously(task: Task, total_speed: float, lr: float, seed: int) -> float:
    """Returns the held-out loss of DDP on a free link, with batches in proportion to the speeds.

    One process computes the same with the sum of those batches. A `total_speed` of 1 is the fastest
    machine alone.
    """
    batch_size = round(task.batch_size * total_speed)
    loop = _create_loop(task, _initial_model(task, seed), lr, batch_size, 1000 * seed)
    for step in range(task.steps):
        loop.gradient()
        loop.update(step / task.steps)
    return task.held_out_loss(loop.model)


def train_lasgd(task: Task, cluster: Cluster, lr: float, seed: int) -> float:
    """Returns the held-out loss with the defaults of `lasgd.attach`, or infinity if it diverges."""
    loops = create_loops(task, len(cluster.speeds), lr, seed)
    mean = train_loops(task, cluster, loops, seed)
    if mean is None:
        return math.inf
    return task.held_out_loss(mean)


def train_alone(task: Task, outer_momentum: float, lr: float, seed: int) -> float:
    """Returns the held-out loss of one machine with outer momentum."""
    loops = create_loops(task, 1, lr, seed)
    settings = {"outer_momentum": outer_momentum}
    model = train_loops(task, Cluster((1,)), loops, seed, settings)
    if model is None:
        return math.inf
    return task.held_out_loss(model)


def train_loops(
    task: Task,
    cluster: Cluster,
    loops: Sequence[TrainingLoop],
    seed: int,
    settings: Mapping[str, float] | None = None,
) -> nn.Module | None:
    """Returns the leader's model, which has the final average, or None if training diverges.

    `settings` replace the default outer momentum.
    """
    ranks = len(loops)
    trained = [parameter for parameter in loops[0].model.parameters() if parameter.requires_grad]
    vector = ModelSize(sum(parameter.numel() for parameter in trained))
    bytes_per_s = math.inf
    if ranks > 1:
        bytes_per_s = 2 * (ranks - 1) / ranks * vector.nbytes / (cluster.delay * STEP_S)
    simulation = SimulationConfig(
        registry.find("lasgd", settings),
        ranks,
        _StepTimes(cluster, task.steps * STEP_S, seed),
        NetworkModel(ranks, bytes_per_s, latency_s=cluster.latency_steps * STEP_S),
        vector,
        samples=round(task.steps * task.batch_size * sum(cluster.speeds)),
        batch_size=task.batch_size,
        wire="auto" if ranks > 1 else "fp32",
        adapts_steps=True,
    )
    return train_simulated(simulation, loops)
