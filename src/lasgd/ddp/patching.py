"""Replaces `DistributedDataParallel`, `fully_shard` and `deepspeed.initialize` with lasgd's.

An import hook makes each replacement when the program imports its module, also in child processes.
"""

from __future__ import annotations

import functools
import importlib.util
import os
import sys
from collections.abc import Callable, Sequence
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import ModuleType
from typing import Any

_is_installed = False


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
    """Makes each replacement once its module has been imported.

    PyTorch is not imported here, because the program may first set environment variables for it.
    """
    global _is_installed
    if _is_installed:  # `lasgd run` may start `-m lasgd.ddp`
        return
    _is_installed = True
    after_import("torch", _replace_ddp)
    after_import("torch.distributed.fsdp", _replace_fully_shard)
    after_import("torch.distributed._composable.fsdp", _replace_fully_shard)
    after_import("deepspeed", _replace_deepspeed)


def _replace_ddp(torch: Any) -> None:
    from torch.optim.optimizer import register_optimizer_step_pre_hook

    from lasgd.ddp.modes import explain_step
    from lasgd.ddp.wrapper import DistributedDataParallel

    torch.nn.parallel.DistributedDataParallel = DistributedDataParallel
    torch.nn.parallel.distributed.DistributedDataParallel = DistributedDataParallel
    register_optimizer_step_pre_hook(torch._disable_dynamo(explain_step))


def _replace_fully_shard(module: Any) -> None:
    # Many programs import FSDP without using it, so the rest of lasgd is imported only by a call.
    @functools.wraps(module.fully_shard)
    def fully_shard(*args: Any, **kwargs: Any) -> Any:
        from lasgd.ddp import fsdp

        return fsdp.fully_shard(*args, **kwargs)

    module.fully_shard = fully_shard


def _replace_deepspeed(deepspeed: Any) -> None:
    from lasgd.ddp import zero

    zero.install(deepspeed)
