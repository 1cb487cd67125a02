"""Python numbers that carry the mark of a shard, as the results of `item` and `numel` do.

They have the value that the program expects. Like a statistic of marks.py, each also knows its
value in the plain program, which arithmetic passes on, and so does a tensor that is made of it.
"""

from __future__ import annotations

import math
import operator
from collections.abc import Callable, Sequence
from typing import Any, ClassVar, Protocol

from torch.utils._pytree import tree_leaves

BINARY = ("add", "sub", "mul", "truediv", "floordiv", "mod", "pow")


class Observer(Protocol):
    """Learns where the numbers go."""

    def add_marked(self, number: Number, is_result: bool) -> None:
        """Notes a new number, whose mark compiled code such as `math.fsum` would ignore."""

    def add_used(self, number: Number) -> None:
        """Notes that a number has passed its mark on."""

    def add_lost(self, number: float) -> None:
        """Notes that a number has lost its mark."""

    def add_constructed(self, leaves: Sequence[Any]) -> None:
        """Notes the arguments of a new tensor, of which none has a mark."""

    def is_lost(self, number: float) -> bool:
        """Returns whether a number is equal to one that has lost its mark."""
        ...


class Number:
    """The base of the marked `int` and `float`."""

    plain_value: Any = math.nan
    """NaN if it is unknown, as for an instance that `statistics.mean` has created."""
    observer: ClassVar[Observer]
    is_in_use: ClassVar[bool] = False
    """Whether any exists, so that arguments have to be searched for them."""

    def __reduce_ex__(self, protocol: Any) -> Any:  # a pickle must load without lasgd
        return operator.pos, (own_value(self),)

    def __deepcopy__(self, memo: Any) -> Number:
        return self

    def __int__(self) -> int:
        self.observer.add_lost(own_value(self))
        return int(own_value(self))

    def __float__(self) -> float:
        self.observer.add_lost(own_value(self))
        return float(own_value(self))

    def __neg__(self) -> Any:
        return _compute(operator.neg, self)

    def __abs__(self) -> Any:
        return _compute(abs, self)

    def __round__(self, digits: int | None = None) -> Any:
        return _compute(lambda number: round(number, digits), self)


class _Int(Number, int):
    pass


class _Float(Number, float):
    pass


def mark_number(number: Any, plain_value: Any, is_result: bool = False) -> Any:
    """Returns a marked copy of an int or a float, unless the plain program has the same."""
    if type(number) not in (int, float) or number == plain_value:
        return number
    marked = _Int(number) if type(number) is int else _Float(number)
    marked.plain_value = plain_value
    Number.is_in_use = True
    Number.observer.add_marked(marked, is_result)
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
    if not isinstance(leaf, Number):
        return leaf
    leaf.observer.add_used(leaf)
    return leaf.plain_value


def plain_operand(operation: str, operand: Any) -> Any:
    """Like `plain_number`, but NaN for a divisor that may be a shard's size without its mark."""
    is_divisor = "div" in operation and type(operand) in (int, float)
    return math.nan if is_divisor and Number.observer.is_lost(operand) else plain_number(operand)


def _compute(operation: Callable, *operands: Any) -> Any:
    result = operation(*map(own_value, operands))
    name = getattr(operation, "__name__", "")
    try:
        plain_value = operation(*(plain_operand(name, each) for each in operands))
    except (ArithmeticError, ValueError):  # the plain program's shard may be empty
        plain_value = math.nan
    return mark_number(result, plain_value, is_result=True)


def _passing_on(operation: Callable[[Any, Any], Any], is_reflected: bool) -> Callable:
    def method(self: Number, other: Any) -> Any:
        if not isinstance(other, int | float):
            return NotImplemented
        return _compute(operation, *((other, self) if is_reflected else (self, other)))

    return method


for _name in BINARY:
    setattr(Number, f"__{_name}__", _passing_on(getattr(operator, _name), is_reflected=False))
    setattr(Number, f"__r{_name}__", _passing_on(getattr(operator, _name), is_reflected=True))
