"""Marks the shards that a program takes from a private attribute, such as `_local_tensor`.

The library that owns the attribute reads it in every operation, and must get the plain tensor.
"""

import sys
from collections.abc import Callable
from types import FrameType
from typing import Any

from lasgd.ddp.checks.marks import Marked, unmarked

OWNERS = ("torch", "deepspeed", "lasgd", "")
"""The packages that get plain tensors. Code that a compiler has generated has none."""


class MarkingAttribute:
    """A descriptor that stands in for a slot, or for an entry of the instances' `__dict__`."""

    def __init__(self, kind: type, name: str, mark: Callable[[Any, Any], Any]):
        """Adds itself to the class. The program then gets `mark(instance, value)`."""
        self._name = name
        self._mark = mark
        self._slot = vars(kind).get(name)
        setattr(kind, name, self)

    def __get__(self, instance: Any, kind: type | None = None) -> Any:
        if instance is None:
            return self
        if self._slot is not None:
            value = self._slot.__get__(instance)
        elif self._name in vars(instance):
            value = vars(instance)[self._name]
        else:
            raise AttributeError(self._name)
        return self._mark(instance, value) if self._is_program(sys._getframe(1)) else value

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

    def _is_program(self, reader: FrameType) -> bool:
        # PyTorch's C++ code has no frame of its own, so its reads seem to come from its caller.
        code = reader.f_code
        if self._name not in code.co_names and self._name not in code.co_consts:
            return False
        return reader.f_globals.get("__name__", "").partition(".")[0] not in OWNERS
