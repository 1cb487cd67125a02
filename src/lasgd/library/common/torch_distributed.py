"""What this build of PyTorch offers of `torch.distributed`.

Some builds have none of it, such as ROCm's for Windows. There `torch.distributed` can be imported,
but it has only `is_available`. Other modules may therefore use its names in annotations and in
functions, but not while they are imported.
"""

from __future__ import annotations

import sys

import torch
import torch.distributed as dist

from lasgd.library.common.errors import ConfigurationError


def has_default_group() -> bool:
    """Returns whether the script has called `init_process_group`."""
    return dist.is_available() and dist.is_initialized()


def gloo_system() -> str:
    """Returns the name of the operating system if this build has Gloo, and otherwise "".

    Gloo connects only processes for which it is equal.
    """
    if dist.is_available() and dist.is_gloo_available():
        return sys.platform
    return ""


def require_gloo(feature: str, remedy: str) -> None:
    """Raises ConfigurationError if this build lacks what `feature` needs."""
    if not gloo_system():
        raise ConfigurationError(
            f"{feature} needs torch.distributed with Gloo, which this build of PyTorch "
            f"({torch.__version__}) does not have. {remedy}"
        )
