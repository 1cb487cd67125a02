"""Decides whether a program may get more batches in a pass than `len(loader)` has announced.

A function that trains for one epoch often computes the index of the last batch before its loop, and
then fails or miscounts after that batch. Code that asks for the length to create a scheduler, to
draw a progress bar, or to divide a sum after the loop, does not.
"""

from __future__ import annotations

import dis
import inspect
from types import CodeType, FrameType

from lasgd.launcher.instrumentation.discovery import calling_frames

CallStack = tuple[tuple[CodeType, int], ...]
"""Functions with a line number each, the innermost first."""


class LengthUse:
    """Observes which functions ask for the length of the training loader.

    Owned by the thread that iterates.
    """

    def __init__(self, needs_exact_length: bool):
        self.needs_exact_length = needs_exact_length
        """Whether the user or the program's code has shown that no pass may exceed the length."""
        self._setup_functions: set[CodeType] = set()
        # on which each function has asked for the length
        self._first_lines: dict[CodeType, int] = {}

    def on_setup(self) -> None:
        """Called when an optimizer or a scheduler has been created."""
        self._setup_functions.update(frame.f_code for frame in calling_frames())

    def on_length(self) -> None:
        """Called when the program asks for the length."""
        callers = (frame for frame in calling_frames() if frame.f_code.co_name != "__len__")
        if (caller := next(callers, None)) is not None:
            self._first_lines.setdefault(caller.f_code, caller.f_lineno)

    def on_pass(self) -> None:
        """Called when the program starts a pass."""
        for frame in calling_frames():
            function = frame.f_code
            has_asked_before_loop = self._first_lines.get(function, frame.f_lineno) < frame.f_lineno
            counts_batches = "enumerate" in function.co_names
            if has_asked_before_loop and counts_batches and function not in self._setup_functions:
                self.needs_exact_length = True


def is_called_by_for_loop() -> bool:
    """Returns whether a `for` statement has asked for the current batch, through any wrappers.

    Such a loop takes all batches. Trainers that count the batches call `next` instead.
    """
    for frame in calling_frames():
        is_generator = frame.f_code.co_flags & inspect.CO_GENERATOR
        if not is_generator and frame.f_code.co_name != "__next__":
            return _current_instruction(frame) == "FOR_ITER"
    return False


def is_end_handled() -> bool:
    """Returns whether the code that has asked for the current batch would survive StopIteration."""
    for frame in calling_frames():
        code = frame.f_code
        is_looping = _current_instruction(frame) in ("FOR_ITER", "SEND", "YIELD_VALUE")
        handles_end = is_looping or "StopIteration" in code.co_names
        if code.co_flags & inspect.CO_GENERATOR:
            # If a generator handles it, it usually returns, which raises it again in its caller.
            if not handles_end:
                return False
        elif handles_end and code.co_name != "__next__":
            return True
    return False


def call_stack() -> CallStack:
    """Returns the lines outside of PyTorch that have led to the current call."""
    lines = []
    for frame in calling_frames():
        if not str(frame.f_globals.get("__name__")).startswith("torch."):
            lines.append((frame.f_code, frame.f_lineno))
    return tuple(lines)


def _current_instruction(frame: FrameType) -> str:
    name = ""
    for instruction in dis.get_instructions(frame.f_code):
        # From Python 3.12 on, the offset may point into the cache that follows an instruction.
        if instruction.offset > frame.f_lasti:
            break
        name = instruction.opname
    return name
