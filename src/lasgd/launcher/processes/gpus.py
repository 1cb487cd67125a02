"""Finds the GPUs on which the launcher starts its ranks."""

from __future__ import annotations

import os
import runpy
from importlib.util import find_spec
from pathlib import Path


def visible_gpus() -> list[dict[str, str]]:
    """Returns, for each GPU, the environment variables under which a process sees only that GPU.

    It imports PyTorch, which takes seconds, unless PyTorch was built without CUDA, ROCm and XPU.
    The list is empty on a Mac, whose only GPU needs no variable.
    """
    if _is_built_without_gpus():
        return []
    from lasgd.system import devices

    variable = devices.visible_devices_variable()
    if variable is None:
        return []
    count = devices.count_accelerators()
    names = [str(index) for index in range(count)]
    if visible := os.environ.get(variable):
        names = [name.strip() for name in visible.split(",")[:count]]
    return [{variable: name} for name in names]


def _is_built_without_gpus() -> bool:
    spec = find_spec("torch")
    if spec is None or spec.origin is None:
        return False
    try:
        # This reads `torch.version` without importing its package.
        version = runpy.run_path(str(Path(spec.origin).with_name("version.py")))
    except (OSError, ImportError):
        return False
    return not any(version.get(name) for name in ("cuda", "hip", "xpu"))
