"""Follows a rank's local shards through the program's computations.

A rank's shard is larger than in the plain program, so a sum over it is larger too, whereas a mean
or a flag is not. A value that comes from shards has the class `Marked`, which operations pass on.
Once it has been reduced, it is a *statistic*, and carries the value that a rank of the plain
program would have. Each later operation is repeated on those values, so a statistic may be mixed
with anything, as in `torch.stack([loss, norm**2])`. Collectives send them (own_shards.py).
"""

from __future__ import annotations

import copy
import itertools
import math
import re
from collections.abc import Sequence
from typing import Any, ClassVar, Protocol

import torch
from torch import Tensor
from torch.overrides import get_default_nowrap_functions
from torch.utils._pytree import tree_leaves, tree_map

from lasgd.ddp.marking.shard_numbers import (
    Number,
    has_number,
    own_value,
    plain_number,
    plain_operand,
)
from lasgd.system.replacements import LOCAL_SHARDS

MAX_STATISTIC_ELEMENTS = 4096

SUMS = {"sum", "nansum", "count_nonzero", "histc", "bincount"}
PRODUCTS = {"dot", "vdot", "inner", "mm", "matmul", "einsum"}
"""These sum over the elements of shards if two of their operands are shards."""
NORMS = {"norm", "linalg_norm", "linalg_vector_norm", "foreach_norm"}
MEANS = {
    *("mean", "nanmean", "median", "quantile", "std", "var", "max", "min", "amax", "amin"),
    *("aminmax", "foreach_max", "any", "all"),
}
"""The results of these do not grow with the size of a shard."""
FIRST_ONLY = {"to", "type_as", "view_as", "expand_as", "reshape_as"}
"""These take only the type or the shape from their further arguments."""
NUMBERS = {"item", "tolist", "numpy", "__array__", "__float__", "__int__"}
MEMORY = {"data_ptr", "untyped_storage", "storage", "__dlpack__"}
"""Other libraries read a tensor through these, as safetensors does."""
SIZES = {"numel", "nelement", "nbytes", "shape", "size", "__len__"}
IN_PLACE = {"__setitem__", "__iadd__", "__isub__", "__imul__", "__itruediv__", "__ipow__"}
ARITHMETIC = re.compile("[ri]?(add|sub|mul|div|truediv|pow)|fill|setitem|new_full|full_like")
"""These take the value of a marked number. Others, such as `view`, take it as a size."""
SAVED_MARK = "lasgd_plain_value"


class Owner(Protocol):
    """Knows how the shards differ from those of the plain program."""

    def share(self, value: Any, power: float = 1.0) -> Any:
        """Returns this rank's share of a sum over its shard, or of that sum to the `power`."""
        ...

    def mark_result(self, function: str, tensor: Marked, result: Any) -> Any:
        """Returns the numbers that a function has taken from a tensor, marked if possible."""
        ...

    def prepare_functional(self, name: str, arguments: Sequence[Any]) -> Sequence[Any]:
        """Returns the arguments with which a functional collective is right."""
        ...


class Marked(Tensor):
    """A local shard, or a value that has been computed from local shards."""

    plain_value: Tensor | None = None
    """The value of a statistic in the plain program. It is exact in a sum over all ranks."""
    seen: tuple[Tensor, Tensor] | None = None
    """Its own and its plain value when they last agreed, if it may have aliases without a mark."""
    source: Tensor | None = None
    """The plain program's own object, if this is a `marked_view` of it."""
    owner: ClassVar[Owner]

    @classmethod
    def __torch_function__(
        cls, function: Any, types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        if torch.compiler.is_compiling() and issubclass(cls, Tensor):
            return super().__torch_function__(function, types, args, kwargs)
        return _call(function, types, args, kwargs or {})

    def __setattr__(self, name: str, value: Any) -> None:
        # An assignment to `data`, for example, would otherwise not reach the model.
        if self.source is not None and name not in ("plain_value", "seen", "source", "__class__"):
            setattr(self.source, name, _unmarked_leaf(value))
        super().__setattr__(name, value)

    def __reduce_ex__(self, proto: Any) -> Any:
        # A checkpoint must load without lasgd, so the mark becomes an attribute of a plain tensor.
        plain = unmarked(self)
        vars(plain)[SAVED_MARK] = self.plain_value
        return plain.__reduce_ex__(proto)

    def __deepcopy__(self, memo: Any) -> Tensor:
        values = copy.deepcopy(unmarked(self.detach()), memo)
        return mark(values, copy.deepcopy(self.plain_value))

    def __format__(self, format_spec: str) -> str:
        return format(unmarked(self), format_spec)

    def __repr__(self, **options: Any) -> str:  # pyright: ignore[reportIncompatibleMethodOverride]
        return unmarked(self).__repr__(**options)


def install() -> None:
    """Marks what is computed from marked numbers, and unpickled tensors that were marked."""
    setattr(Number, "__torch_function__", vars(Marked)["__torch_function__"])  # noqa: B010
    LOCAL_SHARDS.assign(Tensor, SAVED_MARK, property(fset=mark))


def marked_view(tensor: Any) -> Any:
    """Returns a marked view of a plain tensor, and anything else as it is."""
    if type(tensor) is not Tensor or torch.compiler.is_compiling():
        return tensor
    view = tensor.as_subclass(Marked)
    vars(view).update(vars(tensor), source=tensor)
    return view


def unmarked(tensor: Tensor) -> Tensor:
    """Returns a plain view of a marked tensor."""
    return tensor.as_subclass(Tensor) if isinstance(tensor, Marked) else tensor


def mark(tensor: Any, plain_value: Tensor | None = None) -> Any:
    """Marks a plain tensor in place, and returns it. It leaves other classes as they are."""
    if type(tensor) is Tensor:
        tensor.__class__ = Marked
    if isinstance(tensor, Marked):
        tensor.plain_value = plain_value
    return tensor


def unmark(tensor: Tensor) -> None:
    """Removes the mark of a tensor in place, and that of the tensor of which it is a full view."""
    if isinstance(tensor, Marked):
        for name in ("plain_value", "seen", "source"):
            vars(tensor).pop(name, None)
        tensor.__class__ = Tensor  # pyright: ignore[reportAttributeAccessIssue]
    if tensor._base is not None and unmarked(tensor._base).numel() == tensor.numel():
        unmark(tensor._base)


@torch._disable_dynamo
def _call(function: Any, types: Any, args: Any, kwargs: Any) -> Any:
    name = getattr(function, "__name__", "")
    if name == "__get__":  # an attribute, such as `data`
        name = function.__self__.__name__
    module = getattr(function, "__module__", None) or ""
    if module.endswith("_c10d_functional"):
        args = Marked.owner.prepare_functional(name, args)
    # Another class has its own rules.
    has_other_class = any(not issubclass(each, Marked | Number) for each in types)
    if module.endswith("_c10d_functional") or has_other_class:
        args, kwargs = tree_map(_unmarked_leaf, (args, kwargs))
        return function(*args, **kwargs)

    with torch._C.DisableTorchFunctionSubclass():
        is_collective = module.startswith("torch.distributed")
        is_attribute = function in get_default_nowrap_functions() or name == "__set__"
        gives_number = name in NUMBERS or name in MEMORY or name in SIZES
        if gives_number:
            follow_writes(args[0])
        is_new = name.startswith("new_") and not has_number(args[2:])
        if not (is_collective or is_attribute or gives_number or is_new):
            return _call_and_mark(function, name, args, kwargs)
        result = _call_unmarked(function, args, kwargs)
        if name == "size" and isinstance(result, int):  # only the first dimension is sharded
            gives_number = kwargs.get("dim", args[-1]) % args[0].dim() == 0
        return Marked.owner.mark_result(name, args[0], result) if gives_number else result


def _call_unmarked(function: Any, args: Any, kwargs: Any) -> Any:
    """Calls a function without the marks of numbers, which would dispatch it here again."""
    if Number.is_in_use:
        args, kwargs = tree_map(_own_numbers, (args, kwargs))
    return function(*args, **kwargs)


def _own_numbers(leaf: Any) -> Any:
    if isinstance(leaf, slice):
        return slice(*map(own_value, (leaf.start, leaf.stop, leaf.step)))
    return torch.Size(map(own_value, leaf)) if isinstance(leaf, torch.Size) else own_value(leaf)


def _unmarked_leaf(leaf: Any) -> Any:
    return unmarked(leaf) if isinstance(leaf, Marked) else _own_numbers(leaf)


def _call_and_mark(function: Any, name: str, args: Any, kwargs: Any) -> Any:
    operation = name.strip("_")
    is_in_place = name in IN_PLACE or (name.endswith("_") and not name.endswith("__"))
    written = tree_leaves((args[:1] if is_in_place else (), kwargs.get("out")))
    # The base of a view that was marked already is FSDP's own tensor, which must stay plain.
    was_plain = [each for each in written if type(each) is Tensor]
    operands = tree_leaves(args[:1] if operation in FIRST_ONLY else (args, kwargs))
    sources = [each for each in operands if isinstance(each, Marked)]
    shards = [each for each in sources if each.plain_value is None]

    for tensor in sources + was_plain:
        follow_writes(tensor)

    plain_values = []
    # The operand comes last. An index or a size that precedes it must keep its own value.
    numbers = [each for each in (*args[-1:], *kwargs.values()) if isinstance(each, Number)]
    is_arithmetic = bool(ARITHMETIC.fullmatch(operation))
    if (sources or (numbers and is_arithmetic)) and not shards:
        plain_args, plain_kwargs = args, kwargs
        if is_arithmetic:
            plain_args = *args[:-1], *(plain_operand(operation, each) for each in args[-1:])
            plain_kwargs = {key: plain_number(each) for key, each in kwargs.items()}
        plain_values = _repeat(function, plain_args, plain_kwargs, is_in_place)
    result = _call_unmarked(function, args, kwargs)
    for target in written:
        if isinstance(target, Marked):
            _note_seen(target)
    if not (shards or plain_values):  # such as activations that a statistic has scaled
        return result
    outputs = [each for each in tree_leaves(result) if isinstance(each, Tensor)] or written
    if shards:
        plain_values = [_reduce(operation, args, kwargs, len(shards), each) for each in outputs]
    for output, plain_value in itertools.zip_longest(outputs, plain_values[: len(outputs)]):
        mark(output, plain_value)
    for output in was_plain:
        if isinstance(output, Marked):
            _mark_base(output)
    return result


@torch.no_grad()
def _repeat(function: Any, args: Any, kwargs: Any, is_in_place: bool) -> list[Tensor]:
    """Returns the outputs of an operation on statistics, as they are in the plain program."""
    tensors = [each for each in tree_leaves((args, kwargs)) if isinstance(each, Tensor)]
    # Repeating these would draw further random numbers, or have other effects.
    has_effects = re.search("rand|normal|uniform|bernoulli|backward|grad|hook", function.__name__)
    if has_effects or any(each.numel() > MAX_STATISTIC_ELEMENTS for each in tensors):
        return []

    def substitute(leaf: Any) -> Any:
        if isinstance(leaf, Tensor):
            plain_value = getattr(leaf, "plain_value", None)
            values = leaf if plain_value is None else plain_value
            # A view must share its plain value too, so that a write through it reaches the base.
            is_kept = plain_value is not None or not (is_in_place or "out" in kwargs)
            return values.detach() if is_kept else values.clone()
        return _own_numbers(leaf)

    args, kwargs = tree_map(substitute, (args, kwargs))
    result = function(*args, **kwargs)
    outputs = tree_leaves(args[0] if is_in_place else result)
    return [each for each in outputs if isinstance(each, Tensor)]


def _reduce(operation: str, args: Any, kwargs: Any, shards: int, output: Any) -> Tensor | None:
    """Returns the plain program's `output` if the operation has reduced shards, and else None."""
    options = [each for each in args[1:] if not isinstance(each, Tensor)]
    is_elementwise = operation in ("max", "min") and len(options) < len(args) - 1
    is_product = operation in PRODUCTS and shards > 1
    if is_elementwise or not (is_product or operation in SUMS | NORMS | MEANS):
        return None
    order = 1
    if operation in NORMS:
        order = options.pop(0) if options else kwargs.get("p", kwargs.get("ord"))
        order = 2 if order in (None, "fro") else order
    if output.numel() > MAX_STATISTIC_ELEMENTS or isinstance(order, str):
        return None
    # Each row of a shard gives a value of its own, unless the first dimension is reduced too.
    dimensions = tree_leaves(kwargs.get("dim", options[:1]))
    if output.dim() and operation not in {*PRODUCTS, "histc", "bincount"} and 0 not in dimensions:
        return None
    values = output.detach()
    if operation in MEANS or math.isinf(order):
        return values.clone()
    return Marked.owner.share(values, 1 / order if order else 1)


def _mark_base(view: Any) -> None:
    """Marks the plain tensor into which a shard has been written, as in `sums[0].add_(x)`."""
    base = view if view._base is None else view._base
    if base is not view:
        plain_value = None
        if view.plain_value is not None and base.is_contiguous():
            # Another view may have marked it already.
            plain_value = getattr(base, "plain_value", None)
            plain_value = base.detach().clone() if plain_value is None else plain_value
            offset = int(view.storage_offset() - base.storage_offset())
            part = plain_value.as_strided(view.shape, view.stride(), offset)
            view.plain_value = part.copy_(view.plain_value)
        mark(base, plain_value)
    if getattr(base, "plain_value", None) is not None and base.dtype is not torch.bool:
        base.seen = base.detach().clone(), base.plain_value.clone()


def _find_watched(tensor: Tensor) -> Any:
    base = tensor if tensor._base is None else tensor._base
    is_watched = isinstance(base, Marked) and base.seen is not None and base.plain_value is not None
    return base if is_watched else None


def _note_seen(tensor: Tensor) -> None:
    if (base := _find_watched(tensor)) is not None:
        base.seen = base.detach().clone(), base.plain_value.clone()


@torch.no_grad()
def follow_writes(tensor: Tensor) -> None:
    """Passes on to the plain value what has been written through an alias without a mark.

    That is a view or an array that the program has taken before the tensor was marked.
    """
    with torch._C.DisableTorchFunctionSubclass():
        if (base := _find_watched(tensor)) is not None:
            own, plain = base.detach(), base.plain_value
            earlier, earlier_plain = base.seen
            followed = own.where(plain == earlier, plain + (own - earlier))
            # An alias with a mark, such as `data`, has changed both values.
            plain.copy_(followed.where(plain == earlier_plain, plain))
            _note_seen(base)
