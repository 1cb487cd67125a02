"""Runs when a Python process of the command starts, and instruments PyTorch once it is imported.

Importing PyTorch here would slow down helper processes, and precede the program's own environment
variables.
"""

from __future__ import annotations

import importlib.util
import random
import sys
import traceback
from collections.abc import Callable, Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

from lasgd.launcher.instrumentation.private_directory import copy_on_write
from lasgd.launcher.instrumentation.settings import ProgramSettings
from lasgd.library.common.extras import require_torch


def install() -> None:
    """Seeds the process, and arranges for PyTorch to be patched.

    All ranks get the same seed, so that they build the same model and the same validation split.
    """
    settings = ProgramSettings.from_environment()
    if settings is None:
        return

    def instrument(torch: Any) -> None:
        # The program uses lasgd itself, whose modules are only partly initialized at this point.
        if _is_importing_lasgd():
            return
        require_torch()
        from lasgd.launcher.instrumentation.torch_patches import patch_torch

        torch.manual_seed(settings.seed)
        patch_torch(settings)

    if settings.private_directory:
        copy_on_write(settings.private_directory)
    random.seed(settings.seed)
    after_import("numpy.random", lambda module: module.seed(settings.seed))
    after_import("torch", instrument)


def _is_importing_lasgd() -> bool:
    for frame, _ in traceback.walk_stack(sys._getframe()):
        module_name = str(frame.f_globals.get("__name__"))
        if frame.f_code.co_name == "<module>" and module_name.startswith("lasgd."):
            return True
    return False


def after_import(name: str, callback: Callable[[Any], None]) -> None:
    """Calls `callback` with the module `name` when that has been imported."""
    if name in sys.modules:
        callback(sys.modules[name])
    else:
        sys.meta_path.insert(0, _ImportWatcher(name, callback))


class _ImportWatcher:
    """A finder that lets the other finders locate one module, and calls back after its import."""

    def __init__(self, name: str, callback: Callable[[Any], None]):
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
