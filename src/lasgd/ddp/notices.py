"""Prints lasgd's messages to the user of a DDP program."""

from __future__ import annotations

import sys
from contextlib import nullcontext

from lasgd.common.errors import escape_controls
from lasgd.system.terminal import line_break


def report(message: str, prefix: str = "lasgd:") -> None:
    """Prints one line to the standard error stream, without garbling a progress bar.

    It does not use `logging`, which many trainers redirect, or silence on all but one rank.
    """
    tqdm = sys.modules.get("tqdm")
    # This removes tqdm's bars, and draws them again. A blocked thread may hold their lock.
    with tqdm.tqdm.external_write_mode(sys.stderr, nolock=True) if tqdm else nullcontext():
        sys.stderr.write(f"{line_break(sys.stderr)}{prefix} {escape_controls(message)}\n")
        sys.stderr.flush()


def format_duration(seconds: float) -> str:
    """Formats a duration in a unit that suits it.

    >>> format_duration(0.0421), format_duration(12.34), format_duration(960), format_duration(7e3)
    ('42.1 ms', '12.3 s', '16.0 min', '1.9 h')
    """
    if seconds >= 100 * 60:
        return f"{seconds / 3600:.1f} h"
    if seconds >= 100:
        return f"{seconds / 60:.1f} min"
    return f"{1000 * seconds:.1f} ms" if seconds < 1 else f"{seconds:.1f} s"
