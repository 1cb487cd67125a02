"""A hook that a model can be copied and pickled with."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any


class CopySafeHook:
    """A module hook that does nothing in a copy of the model, or after it has been pickled.

    The wrapped function refers to threads and sockets, which cannot be copied.
    """

    def __init__(self, action: Callable[..., None]):
        self._action = action

    def __call__(self, *inputs: Any) -> None:
        """Calls the wrapped function with the hook's arguments."""
        self._action(*inputs)

    def __reduce__(self) -> tuple[Any, ...]:
        return CopySafeHook, (_noop,)


def _noop(*_: Any) -> None:
    pass
