"""The training step and the learning rate schedule, shared by real and simulated ranks."""

from __future__ import annotations

import math

import torch
from torch import Tensor, nn
from torch.nn import functional

from lasgd.recipe.settings import TrainSettings

# The warm-up starts above zero, because the progress stays at 0 until the first averaging round
# completes.
MIN_WARMUP_FACTOR = 0.01


def compute_gradients(
    model: nn.Module, images: Tensor, labels: Tensor, settings: TrainSettings
) -> Tensor:
    """Runs the forward and backward passes, and returns the detached mean cross-entropy loss."""
    if settings.channels_last:
        images = images.contiguous(memory_format=torch.channels_last)
    with torch.autocast(images.device.type, torch.bfloat16, enabled=settings.precision == "bf16"):
        loss = functional.cross_entropy(
            model(images), labels, label_smoothing=settings.label_smoothing
        )
    loss.backward()
    return loss.detach()


def step_optimizer(
    optimizer: torch.optim.Optimizer, settings: TrainSettings, progress: float
) -> None:
    """Steps with the learning rate for the run's `progress` (0 to 1), and clears the gradients."""
    lr = settings.lr * lr_factor(progress, settings.warmup)
    for group in optimizer.param_groups:
        group["lr"] = lr
    optimizer.step()
    optimizer.zero_grad()


def lr_factor(progress: float, warmup: float) -> float:
    """Returns the fraction of the peak learning rate at `progress` (0 to 1).

    A linear warm-up is followed by cosine decay to zero.
    Source: Loshchilov & Hutter (2017), "SGDR", without restarts.
    """
    if progress < warmup:
        return max(MIN_WARMUP_FACTOR, progress / warmup)
    return 0.5 * (1.0 + math.cos(math.pi * (progress - warmup) / (1.0 - warmup)))
