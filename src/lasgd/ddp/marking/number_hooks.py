"""Lets PyTorch's constructors, `torch.save` and PyYAML handle the marked numbers."""

from __future__ import annotations

import functools
import math
import sys
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor
from torch.utils._device import _device_constructors
from torch.utils._pytree import tree_leaves, tree_map
from wrapt import register_post_import_hook

from lasgd.ddp.marking.marks import MAX_STATISTIC_ELEMENTS, mark, unmarked
from lasgd.ddp.marking.shard_numbers import Number, has_number, own_value, plain_number
from lasgd.system.replacements import LOCAL_SHARDS

CONSTRUCTORS = ("tensor", "as_tensor", "asarray", "scalar_tensor")


def follow_numbers() -> None:
    """Marks every tensor that is created from a marked number from now on."""
    # PyTorch recognizes its constructors by identity, in tables that it fills at their first use.
    _device_constructors()
    script = sys.modules.get("torch.jit._builtins")  # TorchScript is being removed
    for owner, name in [*((torch, name) for name in CONSTRUCTORS), (Tensor, "new_tensor")]:
        symbol = script and script._find_builtin(getattr(owner, name))
        LOCAL_SHARDS.wrap(owner, name, _constructing)
        if script and symbol:
            script._register_builtin(getattr(owner, name), symbol)
    LOCAL_SHARDS.wrap(torch.serialization, "_save", _saving)
    register_post_import_hook(_register_with_yaml, "yaml")


def _register_with_yaml(yaml: Any) -> None:
    for kind in (yaml.representer.SafeRepresenter, yaml.representer.Representer):
        kind.add_multi_representer(Number, lambda dumper, n: dumper.represent_data(own_value(n)))


def _is_nan(leaf: Any) -> bool:
    return isinstance(leaf, float) and math.isnan(leaf)


def _constructing(original: Callable) -> Callable:
    @functools.wraps(original)
    def construct(*args: Any, **kwargs: Any) -> Tensor:
        result = original(*args, **kwargs)
        if torch.compiler.is_compiling() or not Number.is_in_use:
            return result
        if result.numel() > MAX_STATISTIC_ELEMENTS:
            return result
        if not has_number((args, kwargs)):
            Number.observer.add_constructed(tree_leaves(args))
            return result
        args, kwargs = tree_map(plain_number, (args, kwargs))
        if not result.is_floating_point() and any(map(_is_nan, tree_leaves(args))):
            return mark(result)  # its plain value is unknown
        return mark(result, unmarked(original(*args, **kwargs)).detach().to(result.dtype))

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
