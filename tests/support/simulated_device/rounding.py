"""Operators that round unlike the CPU kernels.

A rounding takes an operator's name and its arguments as CPU tensors. It returns the result, or
`NotImplemented` to leave the operator to the CPU kernel.
"""

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor


def like_cpu(name: str, args: tuple, kwargs: dict[str, Any]) -> Any:
    return NotImplemented


def like_another_device(name: str, args: tuple, kwargs: dict[str, Any]) -> Any:
    """Decides differently what IEEE 754 leaves open. A correct program tolerates this."""
    if name.startswith("_foreach_") and name.endswith("_"):
        return _for_each(name.removeprefix("_foreach_"), args, kwargs)
    if not _is_floating_point(args) or "out" in kwargs:
        return NotImplemented
    function = _OTHER_KERNELS.get(name.removesuffix("_"))
    if function is None:
        return NotImplemented
    result = function(*args, **kwargs)
    if result is NotImplemented or not name.endswith("_"):
        return result
    return args[0].copy_(result)


def flushing_denormals(name: str, args: tuple, kwargs: dict[str, Any]) -> Any:
    """Also flushes the denormal results of all arithmetic to zero, as Apple's GPUs may."""
    result = like_another_device(name, args, kwargs)
    if name.removesuffix("_") not in _ARITHMETIC or not _is_floating_point(args):
        return result
    if result is NotImplemented:
        result = getattr(torch.ops.aten, name)(*args, **kwargs)
    return result.copy_(_flushed(result))


ROUNDINGS: dict[str, Callable[[str, tuple, dict[str, Any]], Any]] = {
    "cpu": like_cpu,
    "other": like_another_device,
    "flushing": flushing_denormals,
}


def _is_floating_point(args: tuple) -> bool:
    return bool(args) and isinstance(args[0], Tensor) and args[0].is_floating_point()


def _for_each(name: str, args: tuple, kwargs: dict[str, Any]) -> Any:
    if name not in ("add_", "sub_", "div_"):
        return NotImplemented
    for index in range(len(args[0])):
        operands = tuple(each[index] if isinstance(each, list) else each for each in args)
        if like_another_device(name, operands, kwargs) is NotImplemented:
            getattr(torch.ops.aten, name)(*operands, **kwargs)
    return None


def _flushed(values: Tensor) -> Tensor:
    is_denormal = values.abs() < torch.finfo(values.dtype).tiny
    return torch.where(is_denormal, values * 0, values)


def _add(first: Tensor, second: Any, alpha: float = 1) -> Any:
    """Rounds twice, where the CPU has a fused multiply-add."""
    return NotImplemented if alpha == 1 else first + second * alpha


def _sub(first: Tensor, second: Any, alpha: float = 1) -> Any:
    return NotImplemented if alpha == 1 else first - second * alpha


def _addcmul(first: Tensor, second: Tensor, third: Tensor, value: float = 1) -> Tensor:
    """Rounds once."""
    exact = first.double() + value * second.double() * third.double()
    return exact.to(torch.promote_types(first.dtype, torch.result_type(second, third)))


def _div(first: Tensor, second: Any, rounding_mode: str | None = None) -> Any:
    """Multiplies by the reciprocal of a number, as CUDA does."""
    if isinstance(second, Tensor) or second == 0 or rounding_mode is not None:
        return NotImplemented
    return first * (1 / second)


def _sqrt(values: Tensor) -> Tensor:
    is_regular = (values > 0) & values.isfinite()
    return torch.where(is_regular, values * values.rsqrt(), values.sqrt())


def _in_float64(reduction: Callable[..., Tensor]) -> Callable[..., Tensor]:
    """Stands for another order of summation."""

    def reduce(values: Tensor, *args: Any, dtype: torch.dtype | None = None) -> Tensor:
        return reduction(values.double(), *args).to(dtype or values.dtype)

    return reduce


def _reversed_product(first: Tensor, second: Tensor) -> Tensor:
    return first.flip(-1) @ second.flip(-2)


def _scatter_add(target: Tensor, dim: int, index: Tensor, source: Tensor) -> Tensor:
    """CUDA's atomic addition flushes its denormal operands and results."""
    result = target.scatter(dim, index, _flushed(target.gather(dim, index)))
    result.scatter_add_(dim, index, _flushed(source))
    return result.scatter_(dim, index, _flushed(result.gather(dim, index)))


_ARITHMETIC = {"add", "sub", "mul", "div", "addcmul", "addcdiv", "lerp"}
_OTHER_KERNELS: dict[str, Callable[..., Any]] = {
    "add": _add,
    "sub": _sub,
    "addcmul": _addcmul,
    "div": _div,
    "sqrt": _sqrt,
    "sum": _in_float64(torch.ops.aten.sum),
    "mean": _in_float64(torch.ops.aten.mean),
    "mm": _reversed_product,
    "bmm": _reversed_product,
    "scatter_add": _scatter_add,
}
