"""Tunes the baselines for a wall-time budget in one process, with a cost model in place of the
network.

The cost model counts the bytes of an ideal all-reduce or all-gather, and turns the budget into a
number of steps.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import cycle

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from lasgd.algorithms.baselines.sparseloco import TopKCodec
from lasgd.communication.transport.cost import ring_bytes_sent
from peers.torchft_diloco import split_model
from shared import paced_baselines
from shared.char_lm import CharTask
from shared.coordinate_search import Settings
from shared.paced_runs import RANKS, PacedRank, Plan, parameter_count


@dataclass(frozen=True)
class Cluster:
    """Four ranks on equal links, and the time that they have."""

    task: CharTask
    delay: float
    seconds: float
    slowdown: int = 1
    """How many times longer the last rank takes for a step."""

    @property
    def budget_steps(self) -> float:
        """The budget in steps of a fast rank, which is the unit of all durations here."""
        return self.seconds / self.task.step_s

    def all_reduce_steps(self, values: float, bits: int = 32) -> float:
        """Returns the duration of an all-reduce."""
        return self.delay * values / parameter_count(self.task) * bits / 32


# Each `fit` function returns the settings that follow from the budget.


def fit_alone(cluster: Cluster, settings: Settings) -> Settings:
    """Returns the steps of one fast machine."""
    return {"steps": round(cluster.budget_steps / settings.get("batches", 1))}


def powersgd_transfer_steps(cluster: Cluster, settings: Settings) -> float:
    """Returns the duration of the all-reduces of one step, which sends two factors per matrix, and
    all vectors.
    """
    values = 0
    for parameter in cluster.task.model(0).parameters():
        factors = settings["matrix_rank"] * (len(parameter) + parameter[0].numel())
        values += factors if 2 * factors < parameter.numel() else parameter.numel()
    return cluster.all_reduce_steps(values, settings["bits"])


def fit_powersgd(cluster: Cluster, settings: Settings) -> Settings:
    """Returns the steps of DDP."""
    step = cluster.slowdown * settings["batches"] + powersgd_transfer_steps(cluster, settings)
    return {"steps": round(cluster.budget_steps / step)}


def fit_sparseloco(cluster: Cluster, settings: Settings) -> Settings:
    """Returns the steps of SparseLoCo, in which every rank sends its message to all others."""
    size = parameter_count(cluster.task)
    sent_bytes = (RANKS - 1) * TopKCodec(size, 0, settings["top_k"]).nbytes
    round_steps = cluster.slowdown * settings[
        "sync_every"
    ] + cluster.delay * sent_bytes / ring_bytes_sent(4 * size, RANKS)
    return {"steps": settings["sync_every"] * round(cluster.budget_steps / round_steps)}


def fit_diloco(cluster: Cluster, settings: Settings) -> Settings:
    """Returns the steps of Streaming DiLoCo, and the shortest delay that hides the transfers as far
    as it can.
    """
    fragments = split_model(cluster.task.model(0), settings["fragments"])
    sizes = [
        sum(parameter.numel() for parameter in fragment.parameters()) for fragment in fragments
    ]
    transfers = [cluster.all_reduce_steps(size) for size in sizes]
    period = max(1, round(settings["sync_every"] / len(fragments)))
    delay = min(period - 1, math.ceil(settings["overlap"] * max(transfers) / cluster.slowdown))
    steps, remaining = 0, cluster.budget_steps
    for transfer in cycle(transfers):
        duration = cluster.slowdown * period + max(0.0, transfer - cluster.slowdown * delay)
        if remaining < duration / 2:
            break
        steps, remaining = steps + period, remaining - duration
    return {"steps": steps, "period": period, "delay": delay}


# Each `simulate` function returns the model of the first rank at the end.


def simulate_alone(task: CharTask, settings: Settings, seed: int) -> nn.Module:
    """Runs the real training loop without padding."""
    rank = PacedRank(
        Plan(replace(task, step_s=0.0), paced_baselines.train_alone, settings, 0, seed, ranks=1), 0
    )
    rank.plan.train(rank)
    return rank.model


def simulate_powersgd(task: CharTask, settings: Settings, seed: int) -> nn.Module:
    """Runs the real hook on one rank with the batches of all, which is equivalent because PowerSGD
    is linear.
    """
    if not dist.is_initialized():
        dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    settings = settings | {"batches": RANKS * settings["batches"]}
    rank = PacedRank(
        Plan(replace(task, step_s=0.0), paced_baselines.train_powersgd, settings, 0, seed, ranks=1),
        0,
    )
    rank.plan.train(rank)
    return rank.model


def _lock_step(
    task: CharTask, settings: Settings, seed: int, models: Sequence[nn.Module]
) -> Iterator[int]:
    """Takes one step on every model at a time, and yields the number of steps so far."""
    optimizers = [
        task.optimizer(model, settings["lr"], settings.get("beta1", 0.9)) for model in models
    ]
    generators = [task.generator(seed, rank) for rank in range(RANKS)]
    for step in range(settings["steps"]):
        for model, optimizer, generator in zip(models, optimizers, generators, strict=True):
            task.loss(model, generator, task.batch_size).backward()
            task.update(model, optimizer, step / settings["steps"])
        yield step + 1


def _flat(module: nn.Module) -> torch.Tensor:
    return parameters_to_vector(module.parameters()).detach()


def simulate_sparseloco(task: CharTask, settings: Settings, seed: int) -> nn.Module:
    """Computes what baselines/sparseloco.py does."""
    models = [task.model(seed) for _ in range(RANKS)]
    theta = _flat(models[0])
    errors, codec = torch.zeros(RANKS, len(theta)), TopKCodec(len(theta), 0, settings["top_k"])
    for step in _lock_step(task, settings, seed, models):
        if step % settings["sync_every"] == 0:
            errors.mul_(settings["error_decay"]).add_(theta).sub_(
                torch.stack([_flat(model) for model in models])
            )
            messages = {rank: codec.take(error, theta) for rank, error in enumerate(errors)}
            codec.outer_step(theta, messages, settings["outer_lr"])
            for model in models:
                vector_to_parameters(theta.clone(), model.parameters())
    return models[0]


def simulate_diloco(task: CharTask, settings: Settings, seed: int) -> nn.Module:
    """Computes what torchft's `DiLoCo` does."""
    models = [task.model(seed) for _ in range(RANKS)]
    fragments = list(
        zip(*(split_model(model, settings["fragments"]) for model in models), strict=True)
    )
    thetas = [_flat(replicas[0]) for replicas in fragments]
    outer = [paced_baselines.outer_optimizer([theta], settings) for theta in thetas]
    for step in _lock_step(task, settings, seed, models):
        turn, position = divmod(step - 1, settings["period"])
        index = turn % len(fragments)
        theta, replicas = thetas[index], fragments[index]
        if position + 1 == settings["period"] - settings["delay"]:
            theta.grad = theta - torch.stack([_flat(replica) for replica in replicas]).mean(0)
        if position + 1 == settings["period"]:
            outer[index].step()
            for replica in replicas:
                vector_to_parameters(
                    theta.lerp(_flat(replica), settings["alpha"]), replica.parameters()
                )
    return models[0]


@dataclass(frozen=True)
class Baseline:
    """A method that lasgd is compared with, and the values that its tuning may try."""

    train: Callable[[PacedRank], None]
    fit: Callable[[Cluster, Settings], Settings]
    simulate: Callable[[CharTask, Settings, int], nn.Module]
    start: Settings
    """The settings at which the search begins, in the order in which it varies them."""


VALUES: Mapping[str, Sequence[float]] = {
    "lr": (0.0005, 0.001, 0.0015, 0.0025, 0.004, 0.006, 0.009, 0.014, 0.02, 0.03, 0.05),
    "beta1": (0.0, 0.5, 0.75, 0.9, 0.96),
    "batches": (1, 2, 4, 8, 16),
    "matrix_rank": (1, 2, 4, 8, 16),
    "sync_every": (1, 2, 4, 8, 15, 30, 60, 100, 200, 400, 800),
    "top_k": (4, 8, 16, 32, 64, 128, 256, 512),
    "error_decay": (0.5, 0.8, 0.9, 0.95, 1.0),
    "outer_lr": (0.3, 0.5, 0.7, 1.0, 1.4, 2.0, 2.8, 4.0, 5.6, 8.0),
    "outer_momentum": (0.0, 0.3, 0.6, 0.9),
    "fragments": (1, 3, 6),
    "alpha": (0.0, 0.25, 0.5, 0.75, 1.0),
    "overlap": (0.0, 0.5, 1.0),
}
"""The values of each setting. `overlap` is the share of DiLoCo's transfers during which the ranks
keep training."""

BASELINES = {
    "alone": Baseline(
        paced_baselines.train_alone, fit_alone, simulate_alone, {"lr": 0.004, "beta1": 0.9}
    ),
    "powersgd": Baseline(
        paced_baselines.train_powersgd,
        fit_powersgd,
        simulate_powersgd,
        {"lr": 0.009, "matrix_rank": 2, "batches": 2, "beta1": 0.9, "bits": 16},
    ),
    "sparseloco": Baseline(
        paced_baselines.train_sparseloco,
        fit_sparseloco,
        simulate_sparseloco,
        {
            "outer_lr": 1.0,
            "lr": 0.009,
            "sync_every": 8,
            "top_k": 32,
            "error_decay": 0.95,
            "beta1": 0.9,
        },
    ),
    "diloco": Baseline(
        paced_baselines.train_diloco,
        fit_diloco,
        simulate_diloco,
        {
            "alpha": 0.5,
            "sync_every": 400,
            "outer_lr": 1.0,
            "lr": 0.004,
            "outer_momentum": 0.3,
            "fragments": 6,
            "overlap": 1.0,
        },
    ),
}
