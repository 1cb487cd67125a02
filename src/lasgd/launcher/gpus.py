"""Finds the GPUs on which the launcher starts its ranks."""

from __future__ import annotations

import os
import runpy
from importlib.util import find_spec
from pathlib import Path


def visible_gpus() -> list[str]:
    """Returns the ID of each GPU, as CUDA_VISIBLE_DEVICES would name it.

    It imports PyTorch, which takes seconds, unless that was built without CUDA and ROCm.
    """
    if _is_cpu_build():
        return []
    import torch

    count = torch.cuda.device_count()
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    if visible:
        return visible.split(",")[:count]
    return [str(index) for index in range(count)]


def _is_cpu_build() -> bool:
    spec = find_spec("torch")
    if spec is None or spec.origin is None:
        return False
    try:
        # This reads `torch.version` without importing its package.
        version = runpy.run_path(str(Path(spec.origin).with_name("version.py")))
    except (OSError, ImportError):
        return False
    return not version.get("cuda") and not version.get("hip")
