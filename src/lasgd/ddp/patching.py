"""Replaces `torch.nn.parallel.DistributedDataParallel` with lasgd's class.

An import hook makes the replacement when the program imports PyTorch, also in child processes.
"""

from __future__ import annotations

import importlib.util
import os
import sys
from collections.abc import Callable, Sequence
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import ModuleType
from typing import Any


def after_import(name: str, callback: Callable[[Any], object]) -> None:
    """Calls `callback` with the module `name` once it is imported, without importing it."""
    if name in sys.modules:
        callback(sys.modules[name])
    else:
        sys.meta_path.insert(0, _ImportWatcher(name, callback))


class _ImportWatcher:
    """A finder that lets the other finders locate one module, and calls back after its import."""

    def __init__(self, name: str, callback: Callable[[Any], object]):
        self._name = name
        self._callback = callback
        self._is_searching = False

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if name != self._name or self._is_searching:
            return None
        # `find_spec` asks all finders, including this one.
        self._is_searching = True
        try:
            spec = importlib.util.find_spec(name)
        finally:
            self._is_searching = False
        if spec is None or spec.loader is None:
            return None
        loader: Any = spec.loader
        execute = loader.exec_module

        def execute_and_call_back(module: ModuleType) -> None:
            execute(module)
            if module.__name__ == self._name and self in sys.meta_path:
                sys.meta_path.remove(self)
                self._callback(module)

        loader.exec_module = execute_and_call_back
        return spec


def bootstrap_variables(module: str) -> dict[str, str]:
    """Returns the environment variables that make new Python processes call `module.install`."""
    folders = [str(Path(__file__).with_name("bootstrap")), os.environ.get("PYTHONPATH")]
    return {"LASGD_BOOTSTRAP": module, "PYTHONPATH": os.pathsep.join(filter(None, folders))}


def install() -> None:
    """Replaces PyTorch's DistributedDataParallel once PyTorch has been imported.

    PyTorch is not imported here, because the program may first set environment variables for it.
    """
    after_import("torch", _replace)


def _replace(torch: Any) -> None:
    from lasgd.ddp.wrapper import DistributedDataParallel

    torch.nn.parallel.DistributedDataParallel = DistributedDataParallel
    torch.nn.parallel.distributed.DistributedDataParallel = DistributedDataParallel
