"""Optional dependencies, and a check that names the pip extra to install when one is missing."""

from __future__ import annotations

from importlib.util import find_spec

from lasgd.library.common.errors import ConfigurationError

_RECORD = ("pydantic", "safetensors")
_TRAIN = ("cyclopts", "kornia", "PIL", "rich", "simplejpeg", "sklearn", *_RECORD)

EXTRAS = {
    "record": _RECORD,
    "train": _TRAIN,
    "compare": (*_TRAIN, "jinja2", "matplotlib"),
    "tensorboard": ("tensorboard",),
    "wandb": ("wandb",),
    "ray": ("ray",),
}
"""The import names of the packages in each pip extra."""


def require(extra: str, feature: str) -> None:
    """Raises ConfigurationError if a package of the pip `extra` that `feature` needs is missing.

    The message has the command that installs it. Packages are located but not imported, so a broken
    package raises its own error when it is imported later.
    """
    for package in EXTRAS[extra]:
        if find_spec(package) is None:
            raise ConfigurationError(
                f"{feature} needs more than the core: pip install '.[{extra}]' in lasgd's source "
                f"folder ({package} is missing)"
            )
