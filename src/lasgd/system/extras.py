"""Checks the dependencies, and names what to install if a package is missing or too old."""

from __future__ import annotations

import re
from importlib.util import find_spec

from lasgd.errors import ConfigurationError

MIN_TORCH = (2, 10)

_TRAIN = ("PIL", "sklearn")

EXTRAS = {
    "train": _TRAIN,
    "compare": (*_TRAIN, "matplotlib", "plotext"),
    "tensorboard": ("tensorboard",),
    "wandb": ("wandb",),
    "ray": ("ray",),
}
"""The import names of the packages in each pip extra."""


def require(extra: str, feature: str) -> None:
    """Raises ConfigurationError if a package of the pip `extra` that `feature` needs is missing.

    The message has the command that installs the extra. Packages are located but not imported, so a
    broken package raises its own error when it is imported later.
    """
    for package in EXTRAS[extra]:
        if find_spec(package) is None:
            raise ConfigurationError(
                f"{feature} needs more than the core: pip install '.[{extra}]' in lasgd's source "
                f"folder ({package} is missing)"
            )


def require_torch() -> None:
    """Imports PyTorch, and raises ConfigurationError if it is too old.

    pip checks that too, but not with --no-deps, or when PyTorch is replaced later.
    """
    import torch

    version = tuple(map(int, re.findall(r"\d+", torch.__version__)[:2]))
    if version < MIN_TORCH:
        minimum = ".".join(map(str, MIN_TORCH))
        raise ConfigurationError(
            f"lasgd needs PyTorch {minimum} or later, but this machine has {torch.__version__}. "
            "Upgrade PyTorch here. The other machines need not have the same version"
        )
