"""The training step and learning rate schedule of the recipe, shared by real and simulated ranks."""

from __future__ import annotations

import math

import torch
from torch import Tensor, nn
from torch.nn import functional

from lasgd.recipe.settings import TrainSettings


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
    """Sets the learning rate for the run's `progress` (0 to 1), steps the optimizer and clears the gradients."""
    lr = settings.lr * lr_factor(progress, settings.warmup)
    for group in optimizer.param_groups:
        group["lr"] = lr
    optimizer.step()
    optimizer.zero_grad()


def lr_factor(progress: float, warmup: float) -> float:
    """Returns the fraction of the peak learning rate at `progress` (0 to 1): linear warm-up, then cosine decay to zero.

    The warm-up starts at 1 % of the peak, because `progress` stays at 0 until the first averaging
    round completes.
    Source: Loshchilov & Hutter (2017), "SGDR", without restarts.
    """
    if progress < warmup:
        return max(0.01, progress / warmup)
    return 0.5 * (1.0 + math.cos(math.pi * (progress - warmup) / (1.0 - warmup)))
