"""Every change that the instrumentation makes to PyTorch.

Each one only reports a call to the process's `Program`. Classes are patched instead of registering
hooks on the program's objects, because those hooks would be copied into its moving averages and
pickled into its checkpoints.
"""

from __future__ import annotations

import functools
import os
import time
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.optim import Optimizer
from torch.optim.optimizer import (
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)
from torch.utils.data.dataloader import _BaseDataLoaderIter

from lasgd.launcher.instrumentation.settings import ProgramSettings
from lasgd.launcher.processes.rank_process import exit_with_error

Replacement = Callable[..., Any]
"""Takes the original function, followed by the arguments of the call."""

_ONE_PROCESS = (
    "lasgd starts one process per GPU itself. Run the program as for a single GPU, without "
    "torchrun, `accelerate launch --multi_gpu` or DeepSpeed"
)


def patch_torch(settings: ProgramSettings) -> None:
    """Installs all patches. Call it once, directly after `import torch`."""
    begin_s = time.perf_counter()
    from lasgd.launcher.instrumentation.program import Program

    program = Program(settings, import_s=time.perf_counter() - begin_s)

    def add_module(module: nn.Module, *_: Any) -> None:
        if type(module).__module__.startswith("deepspeed."):
            exit_with_error(f"the program uses DeepSpeed. {_ONE_PROCESS}")
        program.loop.add_module(module)

    @functools.cache
    def register_step_hooks() -> None:
        # This imports the compiler, which takes a second, but so does creating any optimizer.
        uncompiled: Any = torch.compiler.disable
        register_optimizer_step_pre_hook(uncompiled(program.before_step))
        register_optimizer_step_post_hook(uncompiled(program.after_step))

    _patch(nn.Module, "__init__", _then(add_module))
    _patch(nn.Module, "__setstate__", _then(add_module))  # copied and unpickled modules
    _patch(nn.Module, "register_parameter", _then(program.on_new_parameter))
    _patch(Optimizer, "__init__", _then(lambda *_: register_step_hooks()))
    _patch(torch.autograd, "backward", program.backward)
    _patch(_BaseDataLoaderIter, "__init__", _then(program.begin_pass))
    _patch(_BaseDataLoaderIter, "_reset", _then(program.begin_pass))
    _patch(_BaseDataLoaderIter, "_next_index", program.next_indices)
    _patch(_BaseDataLoaderIter, "__next__", program.next_batch)
    _patch(nn.parallel.DistributedDataParallel, "__init__", _reject_ddp)
    if dist.is_available():
        _patch(dist, "init_process_group", _reject_process_group)


def _patch(owner: Any, name: str, replacement: Replacement) -> None:
    """Replaces a function of a class or module, except while `torch.compile` traces it."""
    original = getattr(owner, name)

    @functools.wraps(original)
    def patched(*args: Any, **kwargs: Any) -> Any:
        if torch.compiler.is_compiling():
            return original(*args, **kwargs)
        return replacement(original, *args, **kwargs)

    setattr(owner, name, patched)


def _then(callback: Callable[..., None]) -> Replacement:
    """Returns a replacement that calls the original, and `callback` with the same positionals."""

    def replacement(original: Replacement, /, *args: Any, **kwargs: Any) -> None:
        original(*args, **kwargs)
        callback(*args)

    return replacement


def _reject_ddp(*_: Any, **__: Any) -> None:
    exit_with_error(f"the program wraps its model with DistributedDataParallel. {_ONE_PROCESS}")


def _reject_process_group(original: Replacement, *args: Any, **kwargs: Any) -> None:
    if str(kwargs.get("world_size", os.environ.get("WORLD_SIZE"))) != "1":
        exit_with_error(f"the program starts its own distributed training. {_ONE_PROCESS}")
    original(*args, **kwargs)
