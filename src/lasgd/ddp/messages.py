"""Prints the few lines with which lasgd explains itself to the user of a DDP program."""

from __future__ import annotations

import sys

from lasgd.library.common.errors import escape_controls


def report(message: str) -> None:
    """Prints one line to the standard error stream.

    It does not use `logging`, which many trainers redirect, or silence on all but one rank.
    """
    sys.stderr.write(f"lasgd: {escape_controls(message)}\n")
    sys.stderr.flush()


def format_duration(seconds: float) -> str:
    """Formats a duration in a unit that suits it.

    >>> format_duration(0.0421), format_duration(12.34)
    ('42.1 ms', '12.3 s')
    """
    return f"{1000 * seconds:.1f} ms" if seconds < 1 else f"{seconds:.1f} s"
