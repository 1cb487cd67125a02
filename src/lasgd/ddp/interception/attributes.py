"""Replaces attributes of other libraries, whose names may change with any release."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from torch import nn


def replace(owner: Any, name: str, wrap: Callable[[Any], Any]) -> bool:
    """Replaces an attribute with `wrap(attribute)`, and returns False if it does not exist.

    An assignment alone would succeed after a renaming too, and then have no effect.
    """
    if not hasattr(owner, name):
        return False
    replacement = wrap(getattr(owner, name))
    if isinstance(owner, nn.Module):  # a compiled module forwards assignments to the original
        vars(owner)[name] = replacement
    else:
        setattr(owner, name, replacement)
    return True
