"""One local step, which real and simulated ranks compute in the same way."""

from __future__ import annotations

import torch
from torch import Tensor, nn
from torch.nn import functional

from lasgd.recipe import schedule
from lasgd.recipe.settings import Settings


def gradient(model: nn.Module, images: Tensor, labels: Tensor, settings: Settings) -> Tensor:
    """Runs both passes, adds to the parameters' gradients, and returns the mean cross-entropy, detached."""
    if settings.channels_last:
        images = images.contiguous(memory_format=torch.channels_last)
    with torch.autocast(images.device.type, torch.bfloat16, enabled=settings.precision == "bf16"):
        loss = functional.cross_entropy(model(images), labels, label_smoothing=settings.label_smoothing)
    loss.backward()
    return loss.detach()


def update(optimizer: torch.optim.Optimizer, settings: Settings, progress: float) -> None:
    """Takes the optimizer's step, with the learning rate that belongs to the `progress` (0 to 1) of all ranks."""
    lr = settings.lr * schedule.factor(progress, settings.warmup)
    for group in optimizer.param_groups:
        group["lr"] = lr
    optimizer.step()
    optimizer.zero_grad()
