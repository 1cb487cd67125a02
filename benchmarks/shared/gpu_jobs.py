"""Small deterministic training jobs that each exercise one GPU feature which averaging must
support.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

import torch
from torch import Tensor, nn
from torch.nn import functional

BATCH_SIZE = 8
SKIPPED_STEPS = (3, 7, 8)
"""The zero-based local steps in which the gradient of the AMP job overflows."""


@dataclass
class Job:
    """A model, its optimizer and a function that takes one local step on the current stream."""

    model: nn.Module
    optimizer: torch.optim.Optimizer
    step: Callable[[], None]
    runs_hooks: bool = True
    """False if `step` replays a CUDA graph, so that the caller must call `step_boundary()` after
    it."""
    skipped_steps: tuple[int, ...] = field(default=())


JobFactory = Callable[[torch.device, int], Job]
"""Creates a job from (device, rank). All ranks get the same model and different data."""


def sgd(device: torch.device, rank: int) -> Job:
    """Returns a job with momentum SGD on a float32 convolutional model with GroupNorm."""
    model = _conv_net().to(device)
    return _eager_job(
        model, torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9), device, rank
    )


def bf16(device: torch.device, rank: int) -> Job:
    """Returns a job with AdamW on bf16 parameters, whose rounding errors must stay in the float32
    residual.
    """
    model = _perceptron().to(device, torch.bfloat16)
    images, labels = _batch(device, rank)
    return _eager_job(
        model,
        torch.optim.AdamW(model.parameters(), lr=1e-3),
        device,
        rank,
        (images.bfloat16(), labels),
    )


def channels_last(device: torch.device, rank: int) -> Job:
    """Returns a job in which only rank 0 uses channels_last, which must not affect the flattened
    order.
    """
    memory_format = torch.channels_last if rank == 0 else torch.contiguous_format
    model = _conv_net().to(device, memory_format=memory_format)
    images, labels = _batch(device, rank)
    batch = images.to(memory_format=memory_format), labels
    return _eager_job(
        model, torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9), device, rank, batch
    )


def amp(device: torch.device, rank: int) -> Job:
    """Returns a job with fused AdamW and a GradScaler that skips `SKIPPED_STEPS`."""
    model = _perceptron().to(device)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3, fused=True)
    scaler = torch.amp.GradScaler(device.type, init_scale=2.0**10, growth_interval=10**6)
    images, labels = _batch(device, rank)
    first = next(model.parameters())
    steps = 0

    def step() -> None:
        nonlocal steps
        optimizer.zero_grad(set_to_none=False)
        loss = functional.cross_entropy(model(images), labels)
        scaler.scale(loss).backward()
        if steps in SKIPPED_STEPS and first.grad is not None:
            first.grad.fill_(torch.inf)
        scaler.step(optimizer)
        scaler.update()
        steps += 1

    return Job(model, optimizer, step, skipped_steps=SKIPPED_STEPS)


def cuda_graph(device: torch.device, rank: int) -> Job:
    """Returns a job whose whole step is one CUDA graph.

    On a CPU it runs eagerly, also without optimizer hooks.
    """
    model = _perceptron().to(device)
    parameters = list(model.parameters())
    images, labels = _batch(device, rank)

    def manual_step() -> None:
        loss = functional.cross_entropy(model(images), labels)
        gradients = torch.autograd.grad(loss, parameters)
        with torch.no_grad():
            torch._foreach_add_(parameters, gradients, alpha=-0.05)

    step = manual_step if device.type != "cuda" else _capture_graph(manual_step, parameters, device)
    return Job(model, torch.optim.SGD(parameters, lr=0.05), step, runs_hooks=False)


def _capture_graph(
    step: Callable[[], None], parameters: list[nn.Parameter], device: torch.device
) -> Callable[[], None]:
    """Captures `step` as a CUDA graph and restores the parameters.

    No other thread may use the device meanwhile.
    """
    before = [parameter.detach().clone() for parameter in parameters]
    side_stream = torch.cuda.Stream(device)
    side_stream.wait_stream(torch.cuda.current_stream(device))
    with torch.cuda.stream(side_stream):
        for _ in range(3):
            step()
    torch.cuda.current_stream(device).wait_stream(side_stream)
    graph = torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph):
        step()
    with torch.no_grad():
        torch._foreach_copy_(parameters, before)
    torch.cuda.synchronize(device)

    def replay(
        reads: Callable[[], None] = step,
    ) -> None:  # the default argument keeps the graph's tensors alive
        graph.replay()

    return replay


JOBS: dict[str, JobFactory] = {
    "SGD": sgd,
    "bf16 parameters": bf16,
    "channels_last": channels_last,
    "fused AdamW, GradScaler": amp,
    "CUDA graph, step_boundary()": cuda_graph,
}


def _eager_job(
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    device: torch.device,
    rank: int,
    batch: tuple[Tensor, Tensor] | None = None,
) -> Job:
    images, labels = batch or _batch(device, rank)

    def step() -> None:
        functional.cross_entropy(model(images).float(), labels).backward()
        optimizer.step()
        optimizer.zero_grad()

    return Job(model, optimizer, step)


class _GlobalAveragePool(nn.Module):
    """Global average pooling with a deterministic backward pass."""

    def forward(self, x: Tensor) -> Tensor:
        return x.mean(dim=(2, 3))


def _conv_net() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(
        nn.Conv2d(3, 32, 3, padding=1, bias=False),
        nn.GroupNorm(8, 32),
        nn.ReLU(),
        nn.Conv2d(32, 64, 3, stride=2, padding=1),
        nn.ReLU(),
        _GlobalAveragePool(),
        nn.Linear(64, 10),
    )


def _perceptron() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Flatten(), nn.Linear(3 * 16 * 16, 256), nn.ReLU(), nn.Linear(256, 10))


def _batch(device: torch.device, rank: int) -> tuple[Tensor, Tensor]:
    generator = torch.Generator().manual_seed(1 + rank)
    images = torch.randn(BATCH_SIZE, 3, 16, 16, generator=generator)
    labels = torch.randint(0, 10, (BATCH_SIZE,), generator=generator)
    return images.to(device), labels.to(device)
