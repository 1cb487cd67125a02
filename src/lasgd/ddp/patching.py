"""Puts lasgd's class in the place of `torch.nn.parallel.DistributedDataParallel`."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

from lasgd.library.common.import_hooks import after_import


def bootstrap_variables(module: str) -> dict[str, str]:
    """Returns the environment variables with which every new Python calls `module.install()`."""
    folders = [str(Path(__file__).with_name("bootstrap")), os.environ.get("PYTHONPATH")]
    return {"LASGD_BOOTSTRAP": module, "PYTHONPATH": os.pathsep.join(filter(None, folders))}


def install() -> None:
    """Replaces the class once PyTorch has been imported.

    Importing it here would precede the environment variables that a program sets for it.
    """
    after_import("torch", _replace)


def _replace(torch: Any) -> None:
    from lasgd.ddp.wrapper import DistributedDataParallel

    torch.nn.parallel.DistributedDataParallel = DistributedDataParallel
    torch.nn.parallel.distributed.DistributedDataParallel = DistributedDataParallel
