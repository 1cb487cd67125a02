"""Finishes a round on the CPU if the GPU runs out of memory in the middle of it.

The other ranks wait for this rank's part of the round, and its latest mean must stay equal to
theirs, so a round can be neither abandoned nor begun again. A single operation can be repeated,
because it allocates its results before it writes anything.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves, tree_map

from lasgd.system import devices


class HostFallback(TorchFunctionMode):
    """A context in which an operation that runs out of GPU memory is repeated on the CPU.

    Its result stays on the CPU, so the operations that use the result fall back too.
    """

    has_run_out = False

    def __torch_function__(
        self, function: Callable, types: Any, args: tuple = (), kwargs: dict | None = None
    ) -> Any:
        kwargs = kwargs or {}
        try:
            return function(*args, **kwargs)
        except RuntimeError as error:
            self.has_run_out |= devices.is_out_of_memory(error)
            if not self.has_run_out:
                raise
        host_args, host_kwargs = tree_map(_on_host, (args, kwargs))
        result = function(*host_args, **host_kwargs)

        if "out" in kwargs:
            written, values = kwargs["out"], host_kwargs["out"]
        elif function.__name__.endswith("_") and not function.__name__.endswith("__"):
            written, values = args[0], host_args[0]
        else:
            return result
        for target, source in zip(tree_leaves(written), tree_leaves(values), strict=True):
            _span(target).copy_(_span(source))
        return written


def _on_host(argument: Any) -> Any:
    if isinstance(argument, torch.device):
        return devices.CPU
    if not isinstance(argument, Tensor) or argument.is_cpu:
        return argument
    return _span(argument).cpu().as_strided(argument.shape, argument.stride())


def _span(tensor: Tensor) -> Tensor:
    """Returns a flat view with the gaps of `tensor`, whose own copy would allocate on the GPU."""
    if not tensor.numel():
        return tensor.flatten()
    last = sum((size - 1) * step for size, step in zip(tensor.shape, tensor.stride(), strict=True))
    return tensor.as_strided((last + 1,), (1,))
