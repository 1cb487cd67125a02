"""The short trainings with which `lasgd doctor` tries a device.

Two processes run each trial: rank 0 on the device, and rank 1 on the CPU. A trial returns its
rank's measurements, which device_checks.py judges.
"""

from __future__ import annotations

import gc
import hashlib
import math
import statistics
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from lasgd.library.api import attach
from lasgd.library.common import devices
from lasgd.library.config.averaging_config import AveragingConfig
from lasgd.library.runtime.averaging import Averaging

Measurements = dict[str, Any]

BATCH_SIZE = 32
MIN_STEPS = 30
MIN_ROUNDS = 12
PAUSE_S = 0.005
"""The pause after a step of a small model, which would otherwise starve the background threads."""

COST_LAYERS = 16
CPU_COST_WIDTH = 256
GPU_COST_WIDTH = 1024
COST_PAIRS = 3
MAX_COST_BATCH_SIZE = 2**14
TARGET_STEP_S = 0.05
TIMED_S = 1.0


@dataclass(frozen=True)
class Rank:
    """One of the two processes."""

    number: int
    tested_device: torch.device
    folder: Path

    @property
    def device(self) -> torch.device:
        """The device on which this rank trains."""
        return self.tested_device if self.number == 0 else devices.CPU


def compare_with_cpu(rank: Rank) -> Measurements:
    """Takes the same steps on the device and on the CPU, without lasgd."""
    updates = []
    for device in (rank.device, devices.CPU):
        job = _Classifier(device)
        before = _flat_weights(job.model)
        for _ in range(5):
            job.step()
        updates.append(_flat_weights(job.model) - before)
    return {"relative_error": float((updates[0] - updates[1]).norm() / updates[1].norm())}


def average_known_updates(rank: Rank) -> Measurements:
    """Trains with constant gradients, so that the final weights follow from the numbers of steps.

    The device is kept busy, so that lasgd's operations wait in its queue. One that overtakes
    another then loses or repeats a correction.
    """
    model = nn.Linear(256, 256, bias=False, device=rank.device)
    nn.init.zeros_(model.weight)
    update = 1.0 if rank.number == 0 else -0.5
    model.weight.grad = torch.full_like(model.weight, -update)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    matrix = _matrix_for_delay(rank.device)
    steps = 0

    def step() -> None:
        nonlocal steps
        torch.mm(matrix, matrix)
        optimizer.step()
        steps += 1

    _train(rank, _attach(model, optimizer, {"wire": "fp32"}, adapt_steps=False), step)
    weights = _flat_weights(model)
    return {"total_update": steps * update, "range": [float(weights.min()), float(weights.max())]}


def train_together(rank: Rank, precision: str = "float32", **config: Any) -> Measurements:
    """Trains a classifier with the options `config`. Only rank 0 uses the `precision`."""
    job = _Classifier(rank.device, precision if rank.number == 0 else "float32")
    first_loss = job.loss()
    _train(rank, _attach(job.model, job.optimizer, config), job.step)
    return {"digest": _digest(job.model), "losses": [first_loss, job.loss()]}


def resume_on_other_device(rank: Rank) -> Measurements:
    """Stops a run, and resumes it after the two ranks have swapped their devices."""
    folder = rank.folder / f"run-{rank.number}"
    job = _Classifier(rank.device)
    first_loss = job.loss()
    _train(rank, _attach(job.model, job.optimizer, {}, run=folder), job.step, final_average=False)

    other_device = devices.CPU if rank.number == 0 else rank.tested_device
    job = _Classifier(other_device)
    averaging = _attach(job.model, job.optimizer, {}, run=folder)
    restored_loss = job.loss()
    _train(rank, averaging, job.step)
    losses = [first_loss, job.loss()]
    return {"restored_loss": restored_loss, "digest": _digest(job.model), "losses": losses}


def measure_cost(rank: Rank) -> Measurements:
    """Times the steps of a larger model alternately without and with lasgd, and reads its memory.

    Rank 1 only stands in for another machine, and computes no gradients.
    """
    width = CPU_COST_WIDTH if rank.tested_device.type == "cpu" else GPU_COST_WIDTH
    job = _Perceptron(rank.device, width)
    if rank.number == 1:
        for _ in range(COST_PAIRS):
            _train(rank, _attach(job.model, job.optimizer, {}), job.idle_step)
        return {}

    job.grow_batch()
    plain = []
    averaged = []
    for _ in range(COST_PAIRS):
        gc.collect()  # frees the buffers of the previous averaging
        plain.append(job.measure())
        averaged.append(_measure_attached(job))
    # A device only reports its peak, which after the first pair includes lasgd's memory.
    extra_bytes = max(each.peak_bytes for each in averaged) - plain[0].peak_bytes
    return {
        "parameters": sum(parameter.numel() for parameter in job.model.parameters()),
        "plain_step_s": statistics.median(each.step_s for each in plain),
        "averaged_step_s": statistics.median(each.step_s for each in averaged),
        "extra_bytes": extra_bytes if plain[0].peak_bytes else None,
    }


def _measure_attached(job: _Perceptron) -> _Cost:
    with _attach(job.model, job.optimizer, {}) as averaging:
        while averaging.stats().rounds < 2:
            job.step()
        cost = job.measure()
        averaging.stop(final_average=True)
    return cost


def _attach(
    model: nn.Module, optimizer: torch.optim.Optimizer, config: dict[str, Any], **options: Any
) -> Averaging:
    return attach(
        model,
        optimizer,
        samples=10**12,  # rank 0 ends the run
        batch_size=BATCH_SIZE,
        weighting="samples",
        config=AveragingConfig(transport="zeromq", **config),
        **options,
    )


def _train(
    rank: Rank, averaging: Averaging, step: Callable[[], None], final_average: bool = True
) -> None:
    """Takes steps until rank 0 has seen enough steps and rounds, however fast the device is."""
    first_round = averaging.stats().rounds
    for steps, _ in enumerate(averaging.batches(range(10**9)), start=1):
        step()
        time.sleep(PAUSE_S)
        has_trained = steps >= MIN_STEPS and averaging.stats().rounds >= first_round + MIN_ROUNDS
        if rank.number == 0 and has_trained:
            averaging.stop(final_average=final_average)


def _matrix_for_delay(device: torch.device) -> Tensor:
    """Returns a matrix whose square takes `device` longer than the pause between two steps."""
    size = 128
    while True:
        matrix = torch.ones(size, size, device=device)
        _time_s(device, lambda matrix=matrix: torch.mm(matrix, matrix))  # loads the kernel
        if size >= 4096 or _time_s(device, lambda matrix=matrix: matrix @ matrix) > PAUSE_S:
            return matrix
        size *= 2


def _time_s(device: torch.device, function: Callable[[], object], repeats: int = 1) -> float:
    devices.wait_device(device)
    begin_s = time.perf_counter()
    for _ in range(repeats):
        function()
    devices.wait_device(device)
    return (time.perf_counter() - begin_s) / repeats


def _flat_weights(model: nn.Module) -> Tensor:
    return torch.cat([tensor.detach().cpu().float().flatten() for tensor in model.parameters()])


def _digest(model: nn.Module) -> str:
    return hashlib.sha256(_flat_weights(model).numpy().tobytes()).hexdigest()


class _Classifier:
    """A small convolutional network that memorizes one batch.

    Both ranks have the same batch, because the slower one counts less in the mean.
    """

    def __init__(self, device: torch.device, precision: str = "float32"):
        torch.manual_seed(0)
        self.model = nn.Sequential(
            nn.Conv2d(2, 8, 3),
            nn.Tanh(),
            nn.Flatten(),
            nn.Linear(8 * 6 * 6, 128),
            nn.Tanh(),
            nn.Linear(128, 10),
        ).to(device)
        torch.manual_seed(1)
        self._inputs = torch.randn(BATCH_SIZE, 2, 8, 8).to(device)
        self._labels = torch.randint(10, (BATCH_SIZE,)).to(device)

        self._scaler = None
        if precision == "mixed":
            self.model.to(memory_format=torch.channels_last)  # type: ignore[call-overload]
            self._scaler = torch.amp.GradScaler(device.type, init_scale=2.0**20)  # overflows first
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.1, momentum=0.9)

    def step(self) -> None:
        if self._scaler is None:
            self._forward().backward()
            self.optimizer.step()
        else:
            with torch.autocast(self._inputs.device.type, torch.float16):
                loss = self._forward()
            self._scaler.scale(loss).backward()
            self._scaler.step(self.optimizer)
            self._scaler.update()
        self.optimizer.zero_grad()

    def loss(self) -> float:
        with torch.no_grad():
            return float(self._forward())

    def _forward(self) -> Tensor:
        return nn.functional.cross_entropy(self.model(self._inputs), self._labels)


@dataclass(frozen=True)
class _Cost:
    step_s: float
    peak_bytes: int


class _Perceptron:
    """A model whose step is long enough to be timed."""

    def __init__(self, device: torch.device, width: int):
        layers = []
        for _ in range(COST_LAYERS):
            layers += [nn.Linear(width, width), nn.Tanh()]
        self.model = nn.Sequential(*layers).to(device)
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=1e-4)
        self._device = device
        self._inputs = torch.randn(8, width, device=device)
        self._step_s = TARGET_STEP_S

    def grow_batch(self) -> None:
        """Doubles the batch until a step takes about `TARGET_STEP_S`."""
        while True:
            self.step()  # loads the kernels for this size
            self._step_s = _time_s(self._device, self.step)
            if self._step_s > TARGET_STEP_S / 1.5 or len(self._inputs) >= MAX_COST_BATCH_SIZE:
                return
            self._inputs = self._inputs.repeat(2, 1)

    def measure(self) -> _Cost:
        step_s = _time_s(self._device, self.step, math.ceil(TIMED_S / self._step_s))
        memory = devices.read_memory(self._device)
        return _Cost(step_s, memory.peak_allocated_bytes if memory else 0)

    def step(self) -> None:
        (self.model(self._inputs) - self._inputs).square().mean().backward()
        self.optimizer.step()
        self.optimizer.zero_grad()

    def idle_step(self) -> None:
        time.sleep(TARGET_STEP_S)
        self.optimizer.step()
