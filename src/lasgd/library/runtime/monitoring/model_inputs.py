"""Gives the checks of a rank's data access to its batches and to the model's inputs."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from lasgd.library.runtime.optimizer.optimizer_hooks import CopySafeHook


def register_input_hook(model: nn.Module, observe: Callable[[Any], object]) -> RemovableHandle:
    """Calls `observe((args, kwargs))` before each training forward pass of `model`."""

    def hook(module: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        if torch.compiler.is_compiling():  # torch.compile would trace `observe`
            return
        # Ranks may well evaluate on the same data.
        if module.training and torch.is_grad_enabled():
            observe((args, kwargs))

    return model.register_forward_pre_hook(CopySafeHook(hook), with_kwargs=True)


def batch_tensors(batch: Any) -> Iterator[Tensor]:
    """Yields the tensors in a nested batch."""
    if isinstance(batch, Tensor):
        yield batch
    elif isinstance(batch, Mapping):
        yield from batch_tensors(list(batch.values()))
    elif isinstance(batch, list | tuple):
        for item in batch:
            yield from batch_tensors(item)
