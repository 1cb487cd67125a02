"""Puts lasgd's class in the place of `torch.nn.parallel.DistributedDataParallel`."""

from __future__ import annotations

from typing import Any

from lasgd.library.common.import_hooks import after_import


def replace_class() -> None:
    """Replaces the class once PyTorch has been imported.

    Importing it here would precede the environment variables that a program sets for it.
    """
    after_import("torch", _replace)


def _replace(torch: Any) -> None:
    from lasgd.ddp.wrapper import DistributedDataParallel

    torch.nn.parallel.DistributedDataParallel = DistributedDataParallel
    torch.nn.parallel.distributed.DistributedDataParallel = DistributedDataParallel
