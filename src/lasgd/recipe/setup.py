"""Builds a rank's device, model, optimizer, dataset, group and averaging from the settings of a run."""

from __future__ import annotations

import math
import os
from collections.abc import Sequence

import torch
from torch import nn

from lasgd.emulation.cluster.spec import ClusterSpec
from lasgd.emulation.delayed_transport import DelayedTransport, EmulatedLink
from lasgd.library.algorithms import registry
from lasgd.library.algorithms.registry import Algorithm
from lasgd.library.api import attach, connect
from lasgd.library.common.errors import ConfigurationError
from lasgd.library.communication.rendezvous.group import RankGroup
from lasgd.library.communication.transport.base import TransportFactory
from lasgd.library.config.averaging_config import MAX_TIMEOUT_S, AveragingConfig
from lasgd.library.config.checks import check_budget
from lasgd.library.core.flat_layout import FlatLayout
from lasgd.library.recording.recorder import Recorder
from lasgd.library.run_folder.records import LinkEmulation
from lasgd.library.runtime.averaging import Averaging
from lasgd.recipe.data.dataset import ImageSplits, open_data
from lasgd.recipe.dataset_consistency import wait_same_data
from lasgd.recipe.intra_node_ddp import wait_agreed_nodes, wait_node_ddp
from lasgd.recipe.model_libraries import TransformersModel, find_model, pretrained_preprocessing
from lasgd.recipe.models import build_model, check_model, check_single_images
from lasgd.recipe.settings import MAY_DIFFER, TrainSettings, is_library_model


def check_device(name: str) -> None:
    """Raises ConfigurationError if `--device` asks for a GPU and there is none.

    Creates no CUDA context.
    """
    if name == "cuda" and not torch.cuda.is_available():
        raise ConfigurationError(
            "--device cuda: PyTorch finds no usable GPU here. Use --device cpu"
        )


def pick_device(name: str) -> torch.device:
    """Returns the device for `--device`, and makes a GPU the current CUDA device.

    Raises ConfigurationError.
    """
    check_device(name)
    if name == "cpu" or not torch.cuda.is_available():
        return torch.device("cpu")
    device = torch.device(
        "cuda", int(os.environ.get("LOCAL_RANK", "0")) % torch.cuda.device_count()
    )
    # otherwise every rank creates events and pinned memory in a context on GPU 0
    torch.cuda.set_device(device)
    return device


def make_model(settings: TrainSettings, data: ImageSplits) -> nn.Module:
    """Returns the seeded model that the settings name, after a trial forward pass.

    Raises ConfigurationError.
    """
    torch.manual_seed(settings.seed)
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
        model.to(memory_format=torch.channels_last)  # pyright: ignore[reportCallIssue]  the stubs lack it
    return model


def make_optimizer(settings: TrainSettings, model: nn.Module) -> torch.optim.Optimizer:
    """Returns the SGD optimizer.

    Biases and normalization scales get weight decay only with `decay_biases`.
    """
    decayed = [p for p in model.parameters() if settings.decay_biases or p.dim() > 1]
    undecayed = [p for p in model.parameters() if not settings.decay_biases and p.dim() <= 1]
    return torch.optim.SGD(
        [{"params": decayed}, {"params": undecayed, "weight_decay": 0.0}] if undecayed else decayed,
        lr=settings.lr,
        momentum=settings.momentum,
        weight_decay=settings.weight_decay,
        fused=True,  # much faster on a CPU, with the same results bit for bit
    )


def rank_seed(settings: TrainSettings, rank: int) -> int:
    """Returns the seed of torch's generator on a rank.

    Seeds differ so that ranks draw different dropout masks.
    """
    return settings.seed * 1_000_003 + rank


def make_algorithm(settings: TrainSettings) -> Algorithm:
    """Returns the configured training algorithm.

    Raises ConfigurationError for settings that it does not support.
    """
    algorithm = registry.find(settings.algorithm, settings.algorithm_settings())
    algorithm.wire(settings.wire)
    algorithm.check_momentum(settings.local_momentum)
    return algorithm


def open_images(settings: TrainSettings) -> ImageSplits:
    """Returns the dataset, preprocessed for the model. Raises ConfigurationError or DataError."""
    name = settings.model
    is_library = is_library_model(settings.model)
    return open_data(
        *(settings.data, settings.image_size, settings.augmentation),
        mirror=settings.mirror,
        needs_rgb=is_library,
        rounds_crop_down=is_library and isinstance(find_model(name), TransformersModel),
        pretrained=pretrained_preprocessing(name) if is_library and settings.pretrained else None,
    )


def open_dataset(settings: TrainSettings) -> ImageSplits:
    """Returns the dataset with the augmentation that suits the budget.

    Raises ConfigurationError or DataError.
    """
    data = open_images(settings)
    samples = budget(settings, data)
    return data if samples is None else data.for_run(samples / len(data.train))


def budget(settings: TrainSettings, data: ImageSplits | None) -> int | None:
    """Returns how many samples all ranks train on in total, from --samples or --epochs, or None for --seconds.

    Raises ConfigurationError if that is less than one batch per rank, or if epochs are given
    without `data`.
    """
    if settings.seconds is not None:
        return None
    if settings.samples is not None:
        samples = settings.samples
        subject = f"--samples: {settings.samples:,}"
    elif data is None:
        raise ConfigurationError(
            "--model-bytes: without data there are no epochs; give --samples or --seconds."
        )
    else:
        _, epochs = settings.budget
        samples = math.ceil(epochs * len(data.train))
        subject = f"--epochs: {epochs:g} times {len(data.train):,} images"
    check_budget(subject, samples, settings.world_size, settings.batch_size)
    return samples


def transport_factory(
    settings: TrainSettings, link_emulation: LinkEmulation, model: nn.Module
) -> TransportFactory:
    """Returns the factory for transports, with added delays if slow links are emulated in user space."""
    condition = settings.condition
    in_user_space = link_emulation == "user space"
    factory = AveragingConfig(ddp=make_algorithm(settings).averages_gradients).transport_factory
    if condition.round_s is None and not in_user_space:
        return factory
    layout = FlatLayout(model)
    spec = condition if in_user_space else ClusterSpec(round_s=condition.round_s)
    link = EmulatedLink(spec, settings.world_size, layout.size * layout.dtype.itemsize)
    return lambda *arguments: DelayedTransport(factory(*arguments), link)


def wait_connected(
    settings: TrainSettings, data: ImageSplits, transport: TransportFactory, resumes: bool
) -> tuple[RankGroup, TrainSettings]:
    """Connects to the other ranks and checks that all have the same dataset and node layout.

    Returns the group, and the settings with the agreed number of nodes. Raises ConfigurationError
    or PeerError.
    """
    timeout_s = settings.start_timeout_s
    lighthouse = settings.policy.lighthouse(os.environ.get("LASGD_LIGHTHOUSE", ""))
    config = AveragingConfig(start_timeout_s=timeout_s, transport=transport, lighthouse=lighthouse)
    group = connect(config, resumes=resumes)
    try:
        nodes = settings.nodes if settings.elastic else wait_agreed_nodes(group, settings)
        group.wait_retrying(
            lambda: wait_same_data(group, settings.data, data, timeout_s), timeout_s
        )
    except BaseException as error:
        group.leave(f"{type(error).__name__}: {error}")
        raise
    return group, settings.model_copy(update={"nodes": nodes})


def wait_attached(
    settings: TrainSettings,
    samples: int | None,
    group: RankGroup,
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    recorder: Recorder | None = None,
    trackers: Sequence[str] = (),
    node_group: RankGroup | None = None,
) -> Averaging:
    """Calls `lasgd.attach` with the run's settings.

    With --nodes, first wraps the model in DDP within its node.

    The averaging takes ownership of `group`, except in a static run with --nodes. An elastic node
    has a `node_group`, which its followers also pass as `group`. Raises ConfigurationError or
    PeerError.
    """
    timeout_s = settings.start_timeout_s
    if node_group is not None:
        # the leader may be waiting for other machines
        node_group.wait_exchange("connected", b"", MAX_TIMEOUT_S)
        model = wait_node_ddp(model, 1, node_group, timeout_s)
    elif settings.nodes is not None:
        model = wait_node_ddp(model, settings.nodes, group, timeout_s)
    config = AveragingConfig(
        algorithm_settings=settings.explicit_algorithm_settings(),
        wire=settings.wire,
        fragments=settings.fragments,
        steps_per_round=settings.steps_per_round,
        averages_on=settings.averages_on,
        evaluations=settings.evaluations,
        checkpoints=settings.checkpoints,
        checkpoint_every_s=settings.checkpoint_every_s if settings.checkpoints else 0.0,
        start_timeout_s=timeout_s,
        must_match={
            k: v for k, v in settings.model_dump(mode="json").items() if k not in MAY_DIFFER
        },
        ddp=make_algorithm(settings).averages_gradients,
        lighthouse=settings.policy.lighthouse(os.environ.get("LASGD_LIGHTHOUSE", "")),
        min_ranks=settings.min_ranks,
        wait_for_ranks=settings.wait_for_ranks,
    )
    return attach(
        model,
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
        config=config,
        group=group if settings.nodes is None or node_group not in (None, group) else None,
    )
