"""Optional dependencies, and a check that names the pip extra to install when one is missing."""

from __future__ import annotations

from importlib.util import find_spec

from lasgd.errors import ConfigurationError


from importlib import metadata
from typing import Any

from lasgd.errors import ConfigurationError

_GOSSIP = ("psutil",)
_RECORD = ("pydantic", "safetensors")
_TRAIN = ("cyclopts", "kornia", "PIL", "rich", "simplejpeg", "sklearn", *_RECORD, *_GOSSIP)

EXTRAS = {
    "gossip": _GOSSIP,
    "record": _RECORD,
    "train": _TRAIN,
    "compare": (*_TRAIN, "jinja2", "markupsafe", "matplotlib"),
    "tensorboard": ("tensorboard",),
    "wandb": ("wandb",),
    "accelerate": ("accelerate",),
    "lightning": ("lightning",),
    "transformers": ("accelerate", "transformers"),
}
"""The import names of the packages in each pip extra. The base install needs only torch, numpy and zmq."""


def require(extra: str, feature: str) -> None:
    """Raises ConfigurationError with an install command if a package of `extra`, needed by `feature`, is missing.

    Packages are located but not imported, so a broken package raises its own error when it is imported later.
    """
    for package in EXTRAS[extra]:
        if find_spec(package) is None:
            raise ConfigurationError(
                f"{feature} needs more than the core: pip install 'lasgd[{extra}]' ({package} is missing)"
            )


TESTED_VERSIONS = {"accelerate": "1.16.0", "lightning": "2.6.6", "transformers": "5.27.1"}
"""The tests run with these."""


def require_attributes(part: Any, *names: str) -> None:
    """Raises ImportError if a class of the framework lacks one of the `names` that its subclass here replaces."""
    for name in names:
        if not hasattr(part, name):
            raise ImportError(f"{part.__module__}.{part.__name__} has no {name}")


def incompatible_framework_error(framework: str, error: ImportError) -> ConfigurationError:
    """Returns (does not raise) the error that says what to install."""
    try:
        here = f"version {metadata.version(framework)} is installed"
    except metadata.PackageNotFoundError:
        here = "it is not installed"
    return ConfigurationError(
        f"lasgd.integrations.{framework} needs {framework}, for instance version {TESTED_VERSIONS[framework]}, and {here} "
        f"({error}). Install what fits: pip install 'lasgd[{framework}]'"
    )
