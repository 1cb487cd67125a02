"""Named sets of training settings from the literature, selected with `--preset`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from lasgd.library.common.errors import ConfigurationError, unknown_name_error
from lasgd.library.system.cpu_cores import ranks_sharing_cores, usable_cores
from lasgd.recipe.settings import DEFAULT_RANKS

IMAGENET: dict[str, Any] = {
    "model": "resnet50",
    "norm": "batch",
    "augmentation": "crop",
    "epochs": 90.0,
    "batch_size": 256,
    "warmup": 5 / 90,
    "momentum": 0.9,
    "weight_decay": 1e-4,
    "decay_biases": False,
    "label_smoothing": 0.1,
    "precision": "bf16",
    "channels_last": True,
}
"""ResNet-50 on ImageNet. Sources: P. Goyal et al. (2017), arXiv 1706.02677, for epochs, warm-up,
weight decay and the learning rate; T. He et al. (2018), arXiv 1812.01187, for the cosine, label
smoothing and biases without decay."""

BASE_BATCH_SIZE = 256
BASE_LR = 0.1
"""The learning rate for a global batch of up to 256 samples; it scales linearly above that (Goyal
et al.). It is not scaled down for smaller batches, which made short runs less accurate."""

PRESETS = {"imagenet": IMAGENET}


MAX_WORKERS = 8
"""The largest number of data loader workers per rank that a preset chooses."""


def resolve_preset(
    name: str, overrides: Mapping[str, Any], environment: Mapping[str, str], joins: bool = False
) -> dict[str, Any]:
    """Returns the settings of a preset, with the learning rate and workers scaled to the ranks.

    The number of ranks comes from torchrun's `environment` or the user's `overrides`. It is unknown
    if the command `joins` an elastic run. Raises ConfigurationError for an unknown preset or a
    missing option.
    """
    if name not in PRESETS:
        raise unknown_name_error("preset", name, PRESETS)
    if "data" not in overrides:
        raise ConfigurationError(f"--preset {name}: specify the dataset with --data DIR")
    if joins and "lr" not in overrides:
        raise ConfigurationError(
            f"--preset {name}: the learning rate depends on the number of ranks, which is unknown "
            "with --join. Give the same --lr on all machines"
        )
    values = PRESETS[name]
    ranks = int(environment.get("WORLD_SIZE") or overrides.get("ranks") or DEFAULT_RANKS)
    global_batch_size = ranks * overrides.get("batch_size", values["batch_size"])
    local_ranks = ranks
    if "WORLD_SIZE" in environment:  # under torchrun, some ranks may be on other machines
        local_ranks = ranks_sharing_cores(environment)
    workers = usable_cores() // local_ranks
    return values | {
        "lr": BASE_LR * max(1.0, global_batch_size / BASE_BATCH_SIZE),
        "workers": max(1, min(MAX_WORKERS, workers)),
    }
