"""Synthetic tasks for the rules that no task of the development set exercises."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import torch
from torch import Generator, Tensor, nn, optim

from shared.development_tasks import Task

ROWS = 2000


def _task(model: Callable, loss: Callable, optimizer: Callable, lr: float, batch_size=32) -> Task:
    def optimizers(module: nn.Module, lr: float) -> list[optim.Optimizer]:
        return [optimizer(module.parameters(), lr)]

    return Task(model, loss, optimizers, lr, batch_size, max_gradient_norm=None)


def _identity_loss(model: nn.Module, generator: Generator, count: int, is_held_out: bool) -> Tensor:
    inputs, noise = torch.randn(2, count, 64, generator=generator)
    return (model(inputs) - inputs - 0.3 * noise).square().sum(1).mean() / 2


def _perceptron() -> nn.Module:
    return nn.Sequential(nn.Linear(64, 512), nn.ReLU(), nn.Linear(512, 64))


def _heads() -> nn.Module:
    return nn.ModuleList(nn.Linear(64, 64) for _ in range(2))


def _heads_loss(model: nn.Module, generator: Generator, count: int, is_held_out: bool) -> Tensor:
    """Trains the second head in one batch of twenty, and evaluates only that head."""
    is_rare = is_held_out or bool(torch.rand((), generator=generator) < 0.05)
    return _identity_loss(model[is_rare], generator, count, is_held_out)


class _WithConstant(nn.Module):
    """A network beside a physical constant, whose true value is 1e-4."""

    def __init__(self):
        super().__init__()
        self.constant = nn.Parameter(torch.zeros(1))
        self.network = _perceptron()

    def loss(self, generator: Generator, count: int, is_held_out: bool) -> Tensor:
        error = 1e4 * self.constant - 1 + 0.3 * torch.randn(count, generator=generator)
        return _identity_loss(self.network, generator, count, is_held_out) + error.square().mean()

    def optimizers(self, lr: float) -> list[optim.Optimizer]:
        return [optim.Adam(self.network.parameters(), lr), optim.Adam([self.constant], lr / 1000)]


class _Factorization(nn.Module):
    """A recommender with two tables, of which each batch touches few rows."""

    def __init__(self):
        super().__init__()
        self.users = nn.Parameter(0.1 * torch.randn(ROWS, 16))
        self.items = nn.Parameter(0.1 * torch.randn(ROWS, 16))
        self.truth = torch.randn(2, ROWS, 2)

    def loss(self, generator: Generator, count: int, is_held_out: bool) -> Tensor:
        users, items = torch.randint(ROWS, (2, count), generator=generator)
        ratings = (self.truth[0, users] * self.truth[1, items]).sum(1)
        ratings += 0.3 * torch.randn(count, generator=generator)
        predictions = (self.users[users] * self.items[items]).sum(1)
        return (predictions - ratings).square().mean()


class _FineTuned(nn.Linear):
    """Weights in bfloat16 that start close to their target."""

    def __init__(self):
        super().__init__(64, 64, bias=False, dtype=torch.bfloat16)
        start = nn.init.normal_(self.weight, std=0.02).detach().float()
        self.target = start + torch.randn_like(start) / 500

    def loss(self, generator: Generator, count: int, is_held_out: bool) -> Tensor:
        inputs = torch.randn(count, 64, generator=generator)
        return (inputs @ (self.weight - self.target).T).square().sum(1).mean()


_REGRESSION = partial(_task, partial(nn.Linear, 64, 64), _identity_loss)
_FACTORIZATION = partial(_task, _Factorization, _Factorization.loss, batch_size=128)

FIXED_TASKS = {
    # A linear model has a high curvature in all directions. Both have the same effective learning
    # rate, at which one machine is stable.
    "regression": _REGRESSION(partial(optim.SGD, momentum=0.9), lr=0.05),
    "regression-plain": _REGRESSION(optim.SGD, lr=0.5),
    "bfloat16": _task(_FineTuned, _FineTuned.loss, optim.Adam, lr=5e-5),
    "rare-head": _task(_heads, _heads_loss, optim.Adam, lr=0.03),
    "constant": Task(
        _WithConstant,
        _WithConstant.loss,
        _WithConstant.optimizers,
        0.003,
        32,
        max_gradient_norm=None,
    ),
}
"""Their learning rate is a part of the situation that they stand for."""

TUNED_TASKS = {
    "factorization": _FACTORIZATION(optim.Adam, lr=0.04),
    "factorization-adagrad": _FACTORIZATION(optim.Adagrad, lr=0.3),
    "perceptron-rmsprop": _task(_perceptron, _identity_loss, optim.RMSprop, lr=0.002),
}
"""Their learning rate is tuned for DDP, because a low one would favor any rule that raises it."""
