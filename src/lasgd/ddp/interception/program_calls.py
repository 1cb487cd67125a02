"""Shows the collectives that the program calls to handlers, before they begin.

Every function of `torch.distributed` ends in a method of the process group. Wrapping those methods
therefore works however and whenever the program has imported the functions.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from typing import Any

import torch
import torch.distributed as dist

METHODS = (
    *("allreduce", "allreduce_coalesced", "reduce", "broadcast", "barrier", "gather", "scatter"),
    *("allgather", "allgather_coalesced", "all_gather_single", "_allgather_base"),
    *("reduce_scatter", "reduce_scatter_single", "_reduce_scatter_base"),
    *("alltoall", "all_to_all_single", "alltoall_base"),
)
"""The collectives, by their names in any release. Point-to-point messages are no collectives."""


@dataclass
class Call:
    """One call of a collective. Its outputs are the first of the `arguments`."""

    group: Any
    name: str
    arguments: tuple[Any, ...]
    afterwards: list[Callable[[], None]] = field(default_factory=list)
    """What a handler wants done once the collective is complete, which makes the call blocking."""
    timing: AbstractContextManager[None] | None = None
    """A context for the time in which the call blocks the program."""


Handler = Callable[[Call], None]
_handlers: list[Handler] = []


def add_handler(handler: Handler) -> None:
    """Calls `handler` before each collective, on the backends of PyTorch and of lasgd."""
    for kind in {dist.ProcessGroup, type(dist.group.WORLD)}:
        for name in METHODS:
            method = vars(kind).get(name)
            if method is not None and not isinstance(method, _Observed):
                setattr(kind, name, _Observed(kind, name, method))
    _handlers.append(handler)


def remove_handler(handler: Handler) -> None:
    """Reverts `add_handler`. It is safe to call this more than once."""
    if handler in _handlers:
        _handlers.remove(handler)


class _Observed:
    """A method that calls the handlers, on instances of exactly one class.

    A subclass must keep inheriting the original. C++ code would take a Python function for an
    override, and the two would call each other without end.
    """

    def __init__(self, kind: type, name: str, method: Any):
        self._kind = kind
        self._name = name
        self._method = method

    def __get__(self, group: Any, kind: type | None = None) -> Any:
        method = self._method.__get__(group, kind)
        if type(group) is not self._kind or not _handlers:
            return method
        return functools.partial(_run, group, self._name, method)


@torch._disable_dynamo
def _run(group: Any, name: str, method: Callable, *arguments: Any, **options: Any) -> Any:
    call = Call(group, name, (*arguments, *options.values()))
    for handler in _handlers:
        handler(call)
    # The function that has called this method would wait in its next line.
    is_blocking = any(getattr(each, "asyncOp", None) is False for each in call.arguments[-1:])
    must_wait = call.afterwards or (call.timing and is_blocking)
    with call.timing or nullcontext():
        work = method(*arguments, **options)
        if must_wait and work is not None:  # NCCL returns none for a blocking call
            work.wait()
    for action in call.afterwards:
        action()
    return work
