"""A synthetic training with any number of parameters and any step time, which needs no data."""

from __future__ import annotations

import contextlib
import functools
import math
import time
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from lasgd.system import devices

BLOCKS = 8
FEATURES = 16
BATCH_SIZE = 32
EVALUATION_SIZE = 256
MIN_PRODUCT_S = 0.0005
"""A matrix product of `Busy` takes at least this long, so that launching it takes far less."""


class Busy:
    """Occupies a device with matrix products. Unlike a sleep, they compete with the rounds."""

    def __init__(self, device: torch.device):
        self._owed_s = self._product_s = 0.0
        size = 64
        while self._product_s < MIN_PRODUCT_S:
            size *= 2
            self._matrix = torch.ones(size, size, device=device)
            self._product_s = min(time_call(self._multiply, device) for _ in range(8))
        self._product_s = time_call(lambda: self(200 * self._product_s), device) / 200

    def __call__(self, seconds: float) -> None:
        """Enqueues products that take about `seconds`."""
        self._owed_s += seconds
        while self._owed_s > 0:
            self._owed_s -= self._product_s
            self._multiply()

    def _multiply(self) -> None:
        torch.mm(self._matrix, self._matrix)


def time_call(action: Callable[[], object], device: torch.device) -> float:
    """Returns the seconds that `action` takes, including its work on `device`."""
    devices.wait_device(device)
    begin_s = time.perf_counter()
    action()
    devices.wait_device(device)
    return time.perf_counter() - begin_s


class Network(nn.Module):
    """A residual network with about `parameters` parameters."""

    def __init__(self, parameters: int, device: torch.device):
        super().__init__()
        self.width = max(FEATURES, math.isqrt(parameters // BLOCKS))
        linear = functools.partial(nn.Linear, device=device)
        self.first = linear(FEATURES, self.width)
        self.blocks = nn.ModuleList(linear(self.width, self.width) for _ in range(BLOCKS))
        self.last = linear(self.width, FEATURES)

    def forward(self, inputs: Tensor) -> Tensor:
        """Maps (batch, FEATURES) to (batch, FEATURES)."""
        hidden = self.first(inputs.to(self.first.weight.dtype))
        for block in self.blocks:
            hidden = hidden + block(hidden.relu())
        return self.last(hidden).float()


class Training:
    """Trains a `Network` with AdamW to imitate a fixed function. All ranks begin alike."""

    def __init__(
        self,
        device: torch.device,
        parameters: int,
        wrap: Callable[[nn.Module], Any],
        dtype: torch.dtype = torch.float32,
    ):
        """`wrap` returns the DDP wrapper of a module."""
        devices.reset_peak_memory(device)
        torch.manual_seed(0)
        self.network = Network(parameters, device).to(dtype)
        self.model = wrap(self.network)
        self.optimizer = torch.optim.AdamW(self.network.parameters(), lr=0.25 / self.network.width)
        self.scaler = torch.GradScaler(device.type, enabled=False)
        self.autocast: Any = contextlib.nullcontext()
        self.device = device
        self._generator = torch.Generator().manual_seed(0)
        self._teacher = torch.randn(FEATURES, FEATURES, generator=self._generator) / FEATURES**0.5
        self._held_out = torch.randn(EVALUATION_SIZE, FEATURES, generator=self._generator)

    def pad(self, busy: Busy, seconds: float) -> None:
        """Makes each step `seconds` longer, of which the backward pass takes two thirds."""

        def after_block(block: nn.Module, inputs: Any, output: Tensor) -> None:
            if output.requires_grad:
                busy(seconds / 3 / BLOCKS)
                output.register_hook(lambda _: busy(2 * seconds / 3 / BLOCKS))

        for block in self.network.blocks:
            block.register_forward_hook(after_block)

    def step(self, is_joint: bool = False, loss_factor: float = 1.0) -> None:
        """Takes a step on this rank's batch, or if `is_joint` on the batches of all ranks."""
        shape = dist.get_world_size(), BATCH_SIZE, FEATURES
        batches = torch.randn(shape, generator=self._generator)
        inputs = batches.flatten(0, 1) if is_joint else batches[dist.get_rank()]
        self.optimizer.zero_grad()
        with self.autocast:
            loss = self._loss(self.model, inputs)
        self.scaler.scale(loss * loss_factor).backward()
        self.scaler.step(self.optimizer)
        self.scaler.update()

    @torch.no_grad()
    def evaluate(self) -> float:
        """Returns the loss on held-out inputs."""
        return self._loss(self.network, self._held_out).item()

    def _loss(self, model: nn.Module, inputs: Tensor) -> Tensor:
        targets = devices.to_device((2 * inputs @ self._teacher).tanh(), self.device)
        return nn.functional.mse_loss(model(devices.to_device(inputs, self.device)), targets)
