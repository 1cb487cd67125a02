"""The capture of a CUDA graph, during which CUDA forbids calls that wait for the device or ask it.

In the default mode, "global", that also holds for other threads and other streams. Such a call
raises, is a hazard, and makes the end of the capture raise too.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from simulated_device import callers, hazard_log
from simulated_device.costs import call_site
from simulated_device.state import lock

MODES = ("global", "thread_local", "relaxed")


@dataclass(eq=False)
class Capture:
    stream: Any
    thread: callers.Thread
    mode: str
    site: str
    is_invalid: bool = False

    def forbids(self, thread: callers.Thread) -> bool:
        if thread.process is not self.thread.process:
            return False
        if thread is self.thread:
            return "relaxed" not in (self.mode, thread.capture_mode)
        return self.mode == thread.capture_mode == "global"


_captures: list[Capture] = []


def begin(stream: Any, mode: str) -> Capture:
    _check_mode(mode)
    capture = Capture(stream, callers.current_thread(), mode, call_site())
    with lock:
        _captures.append(capture)
    return capture


def end(capture: Capture) -> None:
    with lock:
        _captures.remove(capture)
    if capture.is_invalid:
        raise RuntimeError("CUDA error: operation failed due to a previous error during capture")


def is_capturing(stream: Any) -> bool:
    with lock:
        return any(capture.stream is stream for capture in _captures)


def exchange_thread_mode(mode: str) -> str:
    """Stands for `cudaThreadExchangeStreamCaptureMode`, and returns the previous mode."""
    _check_mode(mode)
    thread = callers.current_thread()
    previous, thread.capture_mode = thread.capture_mode, mode
    return previous


@contextlib.contextmanager
def relaxed() -> Iterator[None]:
    """Allows the calling thread all calls within the block."""
    previous = exchange_thread_mode("relaxed")
    try:
        yield
    finally:
        exchange_thread_mode(previous)


def check_query() -> None:
    """Raises RuntimeError if the calling thread may not wait for the device or ask it now."""
    thread = callers.current_thread()
    with lock:
        broken = [capture for capture in _captures if capture.forbids(thread)]
        for capture in broken:
            capture.is_invalid = True
            hazard_log.record("query during a capture", capture.site, call_site())
    if broken:
        raise RuntimeError("CUDA error: operation not permitted when stream is capturing")


def _check_mode(mode: str) -> None:
    if mode not in MODES:
        raise RuntimeError(f"Unknown capture error mode {mode!r}; expected one of {MODES}")
