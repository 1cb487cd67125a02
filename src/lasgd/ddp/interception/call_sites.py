"""Identifies a call site of the program, only to tell whether a call has come from there before."""

from __future__ import annotations

import sys


def hash_stack() -> int:
    """Returns a hash of the lines of all callers."""
    lines = []
    frame = sys._getframe(1)
    while frame is not None:
        lines.append((frame.f_code.co_filename, frame.f_lineno))
        frame = frame.f_back
    return hash(tuple(lines))
