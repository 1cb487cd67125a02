"""Builds a rank's device, model, optimizer, dataset and averaging from the settings of a run."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import torch
from torch import nn

from lasgd.emulation.delayed_transport import DelayedTransport, EmulatedLink
from lasgd.library.algorithms import registry
from lasgd.library.algorithms.registry import Algorithm
from lasgd.library.api import attach
from lasgd.library.communication.transport.base import TransportFactory
from lasgd.library.config.averaging_config import AveragingConfig
from lasgd.library.config.checks import check_budget
from lasgd.library.recording.recorder import Recorder
from lasgd.library.run_folder.records import LinkEmulation
from lasgd.library.runtime.averaging import Averaging
from lasgd.recipe.connection import Connection, lighthouse_address
from lasgd.recipe.data.dataset import ImageSplits, open_data
from lasgd.recipe.model_libraries import TransformersModel, find_model, pretrained_preprocessing
from lasgd.recipe.models import build_model, check_model, check_single_images
from lasgd.recipe.settings import MAY_DIFFER, TrainSettings, is_library_model

SEED_STRIDE = 1_000_003
"""It exceeds any number of ranks, so that runs with different seeds share no rank's seed."""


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
    if settings.batch_size == 1:
        check_single_images(model, channels=data.channels, image_size=data.image_size)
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


def make_algorithm(settings: TrainSettings) -> Algorithm:
    """Returns the configured training algorithm.

    Raises ConfigurationError for settings that it does not support.
    """
    algorithm = registry.find(settings.algorithm, settings.algorithm_settings())
    # Both calls only check the settings.
    algorithm.wire(settings.wire)
    algorithm.check_momentum(settings.local_momentum)
    return algorithm


def open_images(settings: TrainSettings) -> ImageSplits:
    """Returns the dataset, preprocessed for the model. Raises ConfigurationError or DataError."""
    is_library = is_library_model(settings.model)
    is_transformers = is_library and isinstance(find_model(settings.model), TransformersModel)
    preprocessing = None
    if is_library and settings.pretrained:
        preprocessing = pretrained_preprocessing(settings.model)
    return open_data(
        settings.data,
        settings.image_size,
        settings.augmentation,
        mirror=settings.mirror,
        needs_rgb=is_library,
        rounds_crop_down=is_transformers,
        pretrained=preprocessing,
    )


def open_dataset(settings: TrainSettings) -> ImageSplits:
    """Returns the dataset with the augmentation that suits the budget.

    Raises ConfigurationError or DataError.
    """
    data = open_images(settings)
    samples = budget(settings, data)
    if samples is None:
        return data
    return data.for_run(samples / len(data.train))


def budget(settings: TrainSettings, data: ImageSplits | None) -> int | None:
    """Returns the samples of all ranks together for --samples or --epochs, or None for --seconds.

    Raises ConfigurationError if that is less than one batch per rank. Only a budget in epochs
    needs `data`.
    """
    if settings.seconds is not None:
        return None
    if settings.samples is not None:
        samples = settings.samples
        subject = f"--samples: {settings.samples:,}"
    else:
        assert data is not None
        _, epochs = settings.budget
        samples = math.ceil(epochs * len(data.train))
        subject = f"--epochs: {epochs:g} times {len(data.train):,} images"
    check_budget(subject, samples, settings.world_size, settings.batch_size)
    return samples


def transport_factory(settings: TrainSettings, link_emulation: LinkEmulation) -> TransportFactory:
    """Returns the factory for transports, which adds delays if user space emulates slow links."""
    factory = AveragingConfig(ddp=make_algorithm(settings).averages_gradients).transport_factory
    if settings.condition.link is None or link_emulation != "user space":
        return factory
    link = EmulatedLink(settings.condition.link, settings.world_size)
    return lambda *arguments: DelayedTransport(factory(*arguments), link)


def wait_attached(
    connection: Connection,
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    samples: int | None,
    recorder: Recorder,
    trackers: Sequence[str],
) -> Averaging:
    """Calls `lasgd.attach` with the run's settings. Raises ConfigurationError or PeerError."""
    settings = connection.settings
    return attach(
        connection.wait_wrapped(model),
        optimizer,
        samples=samples,
        seconds=settings.seconds,
        batch_size=settings.batch_size,
        algorithm=settings.algorithm,
        adapt_steps=settings.supports_outer_momentum,
        weighting="samples",
        timeout_s=settings.timeout_s,
        run=recorder,
        trackers=trackers,
        config=_averaging_config(settings),
        group=connection.averaging_group,
    )


def _averaging_config(settings: TrainSettings) -> AveragingConfig:
    values = settings.model_dump(mode="json")
    must_match = {name: value for name, value in values.items() if name not in MAY_DIFFER}
    # --checkpoints 0 turns off those by time too.
    checkpoint_every_s = settings.checkpoint_every_s if settings.checkpoints else 0.0
    return AveragingConfig(
        algorithm_settings=settings.explicit_algorithm_settings(),
        wire=settings.wire,
        fragments=settings.fragments,
        steps_per_round=settings.steps_per_round,
        averages_on=settings.averages_on,
        evaluations=settings.evaluations,
        checkpoints=settings.checkpoints,
        checkpoint_every_s=checkpoint_every_s,
        start_timeout_s=settings.start_timeout_s,
        must_match=must_match,
        ddp=make_algorithm(settings).averages_gradients,
        lighthouse=lighthouse_address(settings),
    )
