"""Settings by name: recipes that are in common use, with their sources."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from lasgd.errors import ConfigurationError, unknown
from lasgd.processes.cores import ranks_sharing_cores, usable_cores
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
"""ResNet-50 on ImageNet. Sources: P. Goyal et al. (2017), arXiv 1706.02677, for epochs, warm-up, weight decay and the
learning rate; T. He et al. (2018), arXiv 1812.01187, for the cosine, label smoothing and biases without decay."""

LR_OF_256 = 0.1
"""For up to 256 samples in a step of all ranks; with more it grows in proportion (Goyal et al.). Their rule also lowers
it for less than 256, but small trials then learn less (docs/results/recipe.md)."""

PRESETS = {"imagenet": IMAGENET}


MAX_WORKERS = 8
"""Processes per rank that load images; fewer if the rank has fewer cores."""


def preset(name: str, given: Mapping[str, Any], environment: Mapping[str, str], joins: bool = False) -> dict[str, Any]:
    """The settings called `name`, as a start for those that are `given`. Raises ConfigurationError.

    The `environment` says how many ranks a launcher has started. If this command `joins` a run, nobody knows yet.
    """
    if name not in PRESETS:
        raise unknown("preset", name, PRESETS)
    if "data" not in given:
        raise ConfigurationError(f"--preset {name}: say where the images are, with --data DIR")
    if joins and "lr" not in given:
        raise ConfigurationError(
            f"--preset {name}: the learning rate follows from the number of ranks, which --join does not know. Give "
            "the same --lr on all machines"
        )
    values = PRESETS[name]
    ranks = int(environment.get("WORLD_SIZE") or given.get("ranks") or DEFAULT_RANKS)
    in_a_step = ranks * given.get("batch_size", values["batch_size"])
    workers = usable_cores() // (ranks_sharing_cores(environment) if "WORLD_SIZE" in environment else ranks)
    return values | {"lr": LR_OF_256 * max(1.0, in_a_step / 256), "workers": max(1, min(MAX_WORKERS, workers))}
