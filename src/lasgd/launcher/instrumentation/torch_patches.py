"""Every change that the instrumentation makes to PyTorch.

Each one only reports a call to the process's `Program`, or to one of its observers.

Classes are patched instead of registering hooks on the program's objects, because those hooks would
be copied and pickled into its checkpoints.
"""

from __future__ import annotations

import functools
import os
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.optim.optimizer import (
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)
from torch.utils.data import DataLoader
from torch.utils.data.dataloader import _BaseDataLoaderIter

from lasgd.launcher.instrumentation.private_directory import detach
from lasgd.launcher.instrumentation.program import Program
from lasgd.launcher.instrumentation.settings import ProgramSettings

Replacement = Callable[..., Any]
"""Takes the original function, followed by the arguments of the call."""

_MARK = "_lasgd_patched"


def patch_torch(settings: ProgramSettings) -> None:
    """Installs all patches. Call it once, directly after `import torch`."""
    program = Program(settings)
    _patch_modules(program)
    _patch_optimizers(program)
    _patch_data_loading(program)
    _patch_distributed(program)

    def save(original: Replacement, obj: Any, f: Any, *args: Any, **kwargs: Any) -> Any:
        program.model.before_save()
        if settings.private_directory:  # the file is opened in C++, which the audit hook misses
            detach(f, settings.private_directory, keeps_content=False)
        return original(obj, f, *args, **kwargs)

    _patch(torch, "save", save)


def _patch(owner: Any, name: str, replacement: Replacement) -> None:
    """Replaces a function of a class or module, unless it has or inherits a replacement."""
    original = getattr(owner, name)
    if getattr(original, _MARK, False):
        return

    @functools.wraps(original)
    def patched(*args: Any, **kwargs: Any) -> Any:
        return replacement(original, *args, **kwargs)

    setattr(patched, _MARK, True)
    setattr(owner, name, patched)


def _then(callback: Callable[[Any], None]) -> Replacement:
    """Returns a replacement that calls the original method and then `callback(self)`."""

    def replacement(original: Replacement, self: Any, /, *args: Any, **kwargs: Any) -> Any:
        result = original(self, *args, **kwargs)
        if not torch.compiler.is_compiling():
            callback(self)
        return result

    return replacement


def _patch_modules(program: Program) -> None:
    def train(original: Replacement, module: nn.Module, mode: bool = True) -> Any:
        if not mode and not torch.compiler.is_compiling():
            program.model.before_eval(module)
        return original(module, mode)

    def read_state(original: Replacement, module: nn.Module, *args: Any, **kwargs: Any) -> Any:
        with program.model.reading_state(module):
            return original(module, *args, **kwargs)

    _patch(nn.Module, "__init__", _then(program.add_module))
    _patch(nn.Module, "__setstate__", _then(program.add_module))  # copied and unpickled modules
    _patch(nn.Module, "train", train)
    _patch(nn.Module, "state_dict", read_state)
    _patch(nn.Module, "__getstate__", read_state)
    _patch(nn.Module, "load_state_dict", _then(program.model.after_load))


def _patch_optimizers(program: Program) -> None:
    original_backward = torch.autograd.backward

    @functools.cache
    def register_step_hooks() -> None:
        # This imports the compiler, which takes a second, but so does creating any optimizer.
        before: Any = torch.compiler.disable(program.before_step)
        after: Any = torch.compiler.disable(program.after_step)
        register_optimizer_step_pre_hook(before)
        register_optimizer_step_post_hook(after)

    def add_optimizer(optimizer: Optimizer) -> None:
        register_step_hooks()
        # Backward passes are observed only until there is an optimizer.
        if getattr(torch.autograd.backward, "__wrapped__", None) is original_backward:
            torch.autograd.backward = original_backward
        program.add_optimizer(optimizer)

    def patch_scheduler(scheduler_class: type) -> None:
        _patch(scheduler_class, "step", program.step_scheduler)
        for subclass in scheduler_class.__subclasses__():
            patch_scheduler(subclass)

    def backward(original: Replacement, *args: Any, **kwargs: Any) -> None:
        original(*args, **kwargs)
        if not torch.compiler.is_compiling():
            program.after_backward()

    _patch(torch.autograd, "backward", backward)
    _patch(Optimizer, "__init__", _then(add_optimizer))
    _patch(Optimizer, "__setstate__", _then(add_optimizer))
    patch_scheduler(LRScheduler)


def _patch_data_loading(program: Program) -> None:
    def add_loader(loader: DataLoader[Any]) -> None:
        sampler = program.samplers.add_loader(loader)
        if sampler is not None:
            _patch(type(sampler), "__iter__", program.samplers.iterate_sampler)
            _patch(type(sampler), "__len__", program.samplers.sampler_length)

    def patch_subclass(subclass: type, **kwargs: Any) -> None:
        """Some subclasses, such as torchdata's, do not call the constructor of DataLoader."""
        super(DataLoader, subclass).__init_subclass__(**kwargs)  # type: ignore[arg-type]
        _patch(subclass, "__init__", _then(add_loader))

    _patch(DataLoader, "__init__", _then(add_loader))
    DataLoader.__init_subclass__ = classmethod(patch_subclass)  # type: ignore[assignment]
    _patch(_BaseDataLoaderIter, "__init__", _then(program.samplers.after_iterator_created))
    # Workers load ahead, so only the iterator knows which of a sampler's batches the program has
    # received.
    _patch(_BaseDataLoaderIter, "_reset", _then(program.batches.after_iterator_reset))
    _patch(_BaseDataLoaderIter, "_next_index", _then(program.batches.after_index_drawn))
    _patch(_BaseDataLoaderIter, "__next__", program.batches.next_batch)


def _patch_distributed(program: Program) -> None:
    remedy = (
        "lasgd starts one process per device. Run the program as for a single device, without "
        "torchrun"
    )

    def init_process_group(original: Replacement, *args: Any, **kwargs: Any) -> Any:
        world_size = kwargs.get("world_size", os.environ.get("WORLD_SIZE"))
        if str(world_size) != "1":
            program.role.reject(f"the program starts its own distributed training. {remedy}")
        return original(*args, **kwargs)

    def wrap_with_ddp(original: Replacement, *args: Any, **kwargs: Any) -> Any:
        program.role.reject(f"the program wraps its model with DistributedDataParallel. {remedy}")
        return original(*args, **kwargs)

    _patch(nn.parallel.DistributedDataParallel, "__init__", wrap_with_ddp)
    if dist.is_available():
        _patch(dist, "init_process_group", init_process_group)
