"""Marks the shards that a program takes from a private attribute, such as `_local_tensor`.

The library that owns the attribute reads it in every operation, and must get the plain tensor.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any

import torch

from lasgd.ddp.marking.marks import Marked, unmarked
from lasgd.system.replacements import Replacement

OWNERS = ("torch", "deepspeed", "lasgd", "")
"""The packages that get plain tensors. Code that a compiler has generated has none."""
COMPILER = "dynamic_getattr"
"""The function in which `torch.compile` reads an attribute on behalf of the code that it traces."""


class MarkingAttribute:
    """A descriptor that stands in for a slot, or for an entry of the instances' `__dict__`."""

    def __init__(
        self,
        replacement: Replacement,
        kind: type,
        name: str,
        mark: Callable[[Any, Any], Any],
        on_compiled: Callable[[Any], None],
    ):
        """Adds itself to the class. The program then gets `mark(instance, value)`.

        Compiled code gets the plain value, and `on_compiled(instance)` is called when it is traced.
        """
        self._on_compiled = on_compiled
        self._name = name
        self._mark = torch._disable_dynamo(mark)
        self._slot = vars(kind).get(name)
        replacement.assign(kind, name, self)
        # After a graph break, the compiler would try these as functions of the program, and fail.
        from torch._dynamo.eval_frame import skip_code

        for method in (self.__get__, self.__set__):
            skip_code(method.__code__)

    def __get__(self, instance: Any, kind: type | None = None) -> Any:
        if instance is None:
            return self
        if self._slot is not None:
            value = self._slot.__get__(instance)
        elif self._name in vars(instance):
            value = vars(instance)[self._name]
        else:
            raise AttributeError(self._name)
        # PyTorch's C++ code has no frame of its own, so its reads seem to come from its caller.
        reader = sys._getframe(1)
        if reader.f_code.co_name == COMPILER:
            self._on_compiled(instance)
        if self._name not in reader.f_code.co_names and self._name not in reader.f_code.co_consts:
            return value
        package = reader.f_globals.get("__name__", "").partition(".")[0]
        return value if package in OWNERS else self._mark(instance, value)

    def __set__(self, instance: Any, value: Any) -> None:
        if isinstance(value, Marked):
            value = unmarked(value) if value.source is None else value.source
        if self._slot is not None:
            self._slot.__set__(instance, value)
        else:
            vars(instance)[self._name] = value

    def __delete__(self, instance: Any) -> None:
        if self._slot is not None:
            self._slot.__delete__(instance)
        else:
            del vars(instance)[self._name]
