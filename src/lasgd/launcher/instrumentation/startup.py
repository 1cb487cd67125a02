"""Runs when a Python process of the command starts, and instruments PyTorch once it is imported.

Importing PyTorch here would slow down other processes, and precede the program's own environment
variables.
"""

from __future__ import annotations

import importlib.util
import random
import sys
from collections.abc import Callable, Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

from lasgd.launcher.instrumentation import private_files
from lasgd.launcher.instrumentation.settings import ProgramSettings
from lasgd.launcher.processes.rank_process import exit_with_error
from lasgd.library.common.extras import require_torch

API_MODULE = "lasgd.library.api"


def install() -> None:
    """Seeds the process, and arranges for PyTorch to be patched.

    All machines get the same seed, so that a program without one makes the same validation split.
    """
    settings = ProgramSettings.from_environment()
    if settings is None:
        return

    def instrument(torch: Any) -> None:
        require_torch()
        from lasgd.launcher.instrumentation.torch_patches import patch_torch

        torch.manual_seed(settings.seed)
        patch_torch(settings)

    if settings.private_folder:
        private_files.redirect_writes(settings.private_folder, after_import)
    random.seed(settings.seed)
    after_import("numpy.random", lambda module: module.seed(settings.seed))
    after_import("torch", instrument)
    after_import(API_MODULE, _reject_attach)


def _reject_attach(_: object) -> None:
    exit_with_error(
        "the program calls lasgd.attach, which the command does not show. Repeat the command on "
        "every machine as: lasgd run --attach ..."
    )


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
