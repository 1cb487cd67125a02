"""Python numbers that carry the mark of a shard, as the results of `item` and `numel` do.

They have the value that the program expects. Like a statistic of marks.py, each also knows its
value in the plain program, which arithmetic passes on, and so does a tensor that is made of it.
"""

from __future__ import annotations

import math
import operator
from collections.abc import Callable
from typing import Any, ClassVar, Protocol

from torch.utils._pytree import tree_leaves

BINARY = ("add", "sub", "mul", "truediv", "floordiv", "mod", "pow")


class Observer(Protocol):
    """Learns where the numbers go."""

    def add_marked(self, number: float) -> None:
        """Notes a new marked number, whose mark compiled code such as `math.fsum` would ignore."""

    def add_lost(self) -> None:
        """Notes that a fraction has lost its mark."""


class Number:
    """The base of the marked `int` and `float`."""

    plain_value: Any
    observer: ClassVar[Observer]
    is_in_use: ClassVar[bool] = False
    """Whether any exists, so that arguments have to be searched for them."""

    def __reduce_ex__(self, protocol: Any) -> Any:  # a pickle must load without lasgd
        return operator.pos, (own_value(self),)

    def __deepcopy__(self, memo: Any) -> Number:
        return self

    def __neg__(self) -> Any:
        return mark_number(-own_value(self), -self.plain_value)

    def __abs__(self) -> Any:
        return mark_number(abs(own_value(self)), abs(self.plain_value))


class _Int(Number, int):
    pass


class _Float(Number, float):
    def __float__(self) -> float:
        self.observer.add_lost()
        return own_value(self)


def mark_number(number: Any, plain_value: Any) -> Any:
    """Returns a marked copy of an int or a float, unless the plain program has the same."""
    if type(number) not in (int, float) or number == plain_value:
        return number
    marked = _Int(number) if type(number) is int else _Float(number)
    marked.plain_value = plain_value
    Number.is_in_use = True
    Number.observer.add_marked(number)
    return marked


def has_number(arguments: Any) -> bool:
    """Returns whether nested lists, tuples or dicts hold a marked number."""
    return Number.is_in_use and any(isinstance(each, Number) for each in tree_leaves(arguments))


def own_value(leaf: Any) -> Any:
    """Returns a marked number without its mark, and anything else as it is."""
    if isinstance(leaf, _Int):
        return int.__int__(leaf)
    return float.__float__(leaf) if isinstance(leaf, _Float) else leaf


def plain_number(leaf: Any) -> Any:
    """Returns the plain program's value of a marked number, and anything else as it is."""
    return leaf.plain_value if isinstance(leaf, Number) else leaf


def _passing_on(operation: Callable[[Any, Any], Any], is_reflected: bool) -> Callable:
    def method(self: Number, other: Any) -> Any:
        if not isinstance(other, int | float):
            return NotImplemented
        operands = (other, self) if is_reflected else (self, other)
        result = operation(*map(own_value, operands))
        try:
            return mark_number(result, operation(*map(plain_number, operands)))
        except ArithmeticError:  # the plain program's shard may be empty
            return mark_number(result, math.nan)

    return method


for _name in BINARY:
    setattr(Number, f"__{_name}__", _passing_on(getattr(operator, _name), is_reflected=False))
    setattr(Number, f"__r{_name}__", _passing_on(getattr(operator, _name), is_reflected=True))
