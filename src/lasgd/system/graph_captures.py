"""Lets a background thread use a GPU while the program captures a CUDA graph.

A capture in the default mode forbids all threads to query an event, wait for a stream or allocate,
and fails if one does. CUDA lets each thread exempt itself from the captures of the others. That is
safe for lasgd's threads, because they use streams of their own.
"""

from __future__ import annotations

import contextlib
import ctypes
import functools
from collections.abc import Callable, Iterator
from typing import Any

import torch
import torch.cuda._utils

THREAD_LOCAL_MODE = 1
"""`cudaStreamCaptureModeThreadLocal`, which has the same value in ROCm."""


@contextlib.contextmanager
def ignoring_other_threads() -> Iterator[None]:
    """Exempts the calling thread from the captures of other threads, within a `with` block."""
    exchange = _load_exchange() if torch.cuda.is_initialized() else None
    if exchange is None:
        yield
        return
    mode = ctypes.pointer(ctypes.c_int(THREAD_LOCAL_MODE))
    exchange(mode)  # which leaves the previous mode in its argument
    try:
        yield
    finally:
        exchange(mode)


@functools.cache
def _load_exchange() -> Callable[[Any], int] | None:
    # PyTorch has no binding for this function.
    try:
        library = torch.cuda._utils._get_gpu_runtime_library()
    except OSError:  # ROCm's library has no fixed place. Only a capture suffers, and then raises.
        return None
    if torch.version.hip:
        return library.hipThreadExchangeStreamCaptureMode
    return library.cuThreadExchangeStreamCaptureMode
