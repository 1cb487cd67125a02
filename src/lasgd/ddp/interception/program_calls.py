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

from lasgd.system.replacements import COLLECTIVES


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


class CollectiveHooks:
    """Calls its `handlers` before each collective, on the backends of PyTorch and of lasgd.

    Point-to-point messages are no collectives.
    """

    def __init__(self) -> None:
        self.handlers: list[Handler] = []
        for kind in {dist.ProcessGroup, type(dist.group.WORLD)}:
            for name in vars(kind).keys() & COLLECTIVES.names["ProcessGroup"]:
                observed = _Observed(kind, name, vars(kind)[name], self.handlers)
                COLLECTIVES.assign(kind, name, observed)

    def remove(self) -> None:
        """Restores the methods of the process groups."""
        self.handlers.clear()
        COLLECTIVES.undo()


class _Observed:
    """A method that calls the handlers, on instances of exactly one class.

    A subclass must keep inheriting the original. C++ code would take a Python function for an
    override, and the two would call each other without end.
    """

    def __init__(self, kind: type, name: str, method: Any, handlers: list[Handler]):
        self._handlers = handlers
        self._kind = kind
        self._name = name
        self._method = method

    def __get__(self, group: Any, kind: type | None = None) -> Any:
        method = self._method.__get__(group, kind)
        if type(group) is not self._kind or not self._handlers:
            return method
        return functools.partial(_run, self._handlers, group, self._name, method)


@torch._disable_dynamo
def _run(
    handlers: list[Handler],
    group: Any,
    name: str,
    method: Callable,
    *arguments: Any,
    **options: Any,
) -> Any:
    call = Call(group, name, (*arguments, *options.values()))
    for handler in handlers:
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
