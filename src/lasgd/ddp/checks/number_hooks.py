"""Lets PyTorch's constructors and `torch.save` handle the marked numbers of shard_numbers.py."""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor
from torch.utils._device import _device_constructors
from torch.utils._pytree import tree_map

from lasgd.ddp.checks.marks import MAX_STATISTIC_ELEMENTS, mark, unmarked
from lasgd.ddp.checks.shard_numbers import Number, has_number, own_value, plain_number
from lasgd.ddp.interception.attributes import replace


@functools.cache
def follow_numbers() -> None:
    """Marks every tensor that is created from a marked number from now on."""
    # PyTorch recognizes its constructors by identity, in tables that it fills at their first use.
    _device_constructors()
    script = sys.modules.get("torch.jit._builtins")  # TorchScript is being removed
    for owner, name in ((torch, "tensor"), (torch, "as_tensor"), (Tensor, "new_tensor")):
        symbol = script and script._find_builtin(getattr(owner, name))
        replace(owner, name, _constructing)
        if script and symbol:
            script._register_builtin(getattr(owner, name), symbol)
    replace(torch.serialization, "_save", _saving)


def _constructing(original: Callable) -> Callable:
    @functools.wraps(original)
    def construct(*args: Any, **kwargs: Any) -> Tensor:
        result = original(*args, **kwargs)
        if torch.compiler.is_compiling() or not Number.is_in_use:
            return result
        if result.numel() <= MAX_STATISTIC_ELEMENTS and has_number((args, kwargs)):
            args, kwargs = tree_map(plain_number, (args, kwargs))
            mark(result, unmarked(original(*args, **kwargs)).detach().to(result.dtype))
        return result

    return construct


def _saving(original: Callable) -> Callable:
    """Writes marked numbers as plain ones, because `torch.load` refuses any other class."""

    def save(value: Any, file: Any, module: Any, *args: Any, **kwargs: Any) -> None:
        # Only the pickler that is written in Python lets a subclass write another object instead.
        if Number.is_in_use and hasattr(module, "_Pickler"):

            class Pickler(module._Pickler):
                def save(self, leaf: Any, *args: Any, **kwargs: Any) -> None:
                    super().save(own_value(leaf), *args, **kwargs)

            module = SimpleNamespace(Pickler=Pickler)
        original(value, file, module, *args, **kwargs)

    return save
