"""Runs a Python script or module in this process, as the command `python` would."""

from __future__ import annotations

import os
import runpy
import sys
from collections.abc import Sequence
from types import TracebackType


def run_script(arguments: Sequence[str]) -> None:
    """Runs a script as `__main__`, with its folder first on `sys.path`."""
    sys.argv = list(arguments)
    sys.path.insert(0, os.path.dirname(os.path.realpath(arguments[0])))
    runpy.run_path(os.path.abspath(arguments[0]), run_name="__main__")


def run_module(arguments: Sequence[str]) -> None:
    """Runs a module as `__main__`."""
    sys.argv = list(arguments)
    runpy.run_module(arguments[0], run_name="__main__", alter_sys=True)


def program_frames(error: BaseException) -> TracebackType | None:
    """Returns the traceback of `error` without the frames that have started the program."""
    frames = error.__traceback__
    while frames is not None and frames.tb_frame.f_code.co_filename != __file__:
        frames = frames.tb_next
    while frames is not None and frames.tb_frame.f_code.co_filename in (__file__, "<frozen runpy>"):
        frames = frames.tb_next
    return frames
