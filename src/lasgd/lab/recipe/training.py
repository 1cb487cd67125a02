"""Builds a rank's dataset, model, optimizer and `attach` options, and defines its training step.

Real and simulated ranks share the training step and the learning rate schedule.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

import lasgd
from lasgd.lab.recipe.data.dataset import ImageSplits, open_data
from lasgd.lab.recipe.model_libraries import TransformersModel, find_model, pretrained_preprocessing
from lasgd.lab.recipe.models import build_model, check_model
from lasgd.lab.recipe.settings import TrainSettings, is_library_model

SEED_STRIDE = 1_000_003
"""The factor between a run's seed and the seed of its rank 0. It exceeds any number of ranks, so
that ranks of runs with different seeds never get the same seed."""


def make_model(settings: TrainSettings, data: ImageSplits) -> nn.Module:
    """Returns the seeded model that the settings name, after a trial forward pass.

    Raises ConfigurationError.
    """
    torch.manual_seed(settings.seed)  # the same on all ranks, for equal initial weights
    options = settings.model_dump(include={"norm", "pretrained"})
    model = build_model(
        settings.model, num_classes=len(data.classes), channels=data.channels, **options
    )
    check_model(
        model, channels=data.channels, image_size=data.image_size, num_classes=len(data.classes)
    )
    if settings.channels_last:
        # PyTorch's type stubs lack this argument.
        model.to(memory_format=torch.channels_last)  # pyright: ignore[reportCallIssue]
    return model


def make_optimizer(settings: TrainSettings, model: nn.Module) -> torch.optim.Optimizer:
    """Returns the SGD optimizer.

    Biases and normalization scales get weight decay only with `decay_biases`.
    """
    decayed = []
    undecayed = []
    for parameter in model.parameters():
        if settings.decay_biases or parameter.dim() > 1:
            decayed.append(parameter)
        else:
            undecayed.append(parameter)
    params: list[Any] = decayed
    if undecayed:
        params = [{"params": decayed}, {"params": undecayed, "weight_decay": 0.0}]
    return torch.optim.SGD(
        params,
        lr=settings.lr,
        momentum=settings.momentum,
        weight_decay=settings.weight_decay,
        fused=True,  # much faster on a CPU, with the same results bit for bit
    )


def rank_seed(settings: TrainSettings, rank: int) -> int:
    """Returns the seed of torch's generator on a rank.

    Seeds differ so that ranks draw different dropout masks.
    """
    return settings.seed * SEED_STRIDE + rank


def open_dataset(settings: TrainSettings) -> ImageSplits:
    """Returns the dataset, preprocessed for the model and augmented as suits the budget.

    Raises ConfigurationError or DataError.
    """
    is_library = is_library_model(settings.model)
    is_transformers = is_library and isinstance(find_model(settings.model), TransformersModel)
    preprocessing = None
    if is_library and settings.pretrained:
        preprocessing = pretrained_preprocessing(settings.model)
    data = open_data(
        settings.data,
        settings.image_size,
        settings.augmentation,
        mirror=settings.mirror,
        needs_rgb=is_library,
        rounds_crop_down=is_transformers,
        pretrained=preprocessing,
    )

    samples = budget(settings, data)
    if samples is None:
        return data
    return data.for_run(samples / len(data.train))


def budget(settings: TrainSettings, data: ImageSplits) -> int | None:
    """Returns the training budget in samples over all ranks, or None if it is in seconds."""
    if settings.seconds is not None or settings.samples is not None:
        return settings.samples
    _, epochs = settings.budget
    return math.ceil(epochs * len(data.train))


def averaging_config(
    settings: TrainSettings, must_match: Mapping[str, Any] | None = None
) -> lasgd.AveragingConfig:
    """Returns the advanced options of `attach`. Raises ConfigurationError."""
    return lasgd.AveragingConfig(
        algorithm_settings=settings.explicit_algorithm_settings(),
        wire=settings.wire,
        fragments=settings.fragments,
        steps_per_round=settings.steps_per_round,
        averages_on=settings.averages_on,
        ddp=settings.algorithm == "sync_sgd",
        checkpoints=settings.checkpoints,
        checkpoint_every_s=settings.checkpoint_every_s,
        start_timeout_s=settings.start_timeout_s,
        must_match=must_match,
    )


# The training step and the learning rate schedule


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
    """Steps the optimizer at the learning rate for `progress` (0 to 1), and clears gradients."""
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
