"""What a check has found."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class Finding:
    """One thing that was looked at."""

    about: str
    """One or two words."""
    found: str
    remedy: str = ""
    """What to do about it, in one sentence; empty if all is well."""
    is_wrong: bool = False
    """Whether something will not work. Otherwise the remedy is for certain cases only, which it names."""


def wrong(about: str, found: str, remedy: str) -> Finding:
    """Something that will not work, and what to do about it."""
    return Finding(about, found, remedy, is_wrong=True)
