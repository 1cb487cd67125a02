"""Lets PyTorch's constructors and `torch.save` handle the marked numbers of shard_numbers.py."""

from __future__ import annotations

import functools
import pickle
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor
from torch.jit._builtins import _find_builtin, _register_builtin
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
    for owner, name in ((torch, "tensor"), (torch, "as_tensor"), (Tensor, "new_tensor")):
        symbol = _find_builtin(getattr(owner, name))
        replace(owner, name, _constructing)
        if symbol:
            _register_builtin(getattr(owner, name), symbol)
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


class _PlainPickler(pickle._Pickler):
    def save(self, obj: Any, save_persistent_id: bool = True) -> None:
        super().save(own_value(obj), save_persistent_id)


def _saving(original: Callable) -> Callable:
    """Writes marked numbers as plain ones, because `torch.load` refuses any other class."""

    def save(value: Any, file: Any, module: Any, *args: Any, **kwargs: Any) -> None:
        if Number.is_in_use and module is pickle:
            module = SimpleNamespace(Pickler=_PlainPickler)
        original(value, file, module, *args, **kwargs)

    return save
