"""Counts what each thread and each calling line costs on the device.

The counters are "launches", "synchronizations", "to_host_bytes", "to_device_bytes" and
"allocated_bytes". Every blocking call is a synchronization, whether or not work is pending. A
backward pass counts for the thread that waits for it.
"""

import contextlib
import os
import sys
from collections import Counter, defaultdict
from pathlib import Path

import torch

from simulated_device import callers
from simulated_device.state import lock

CALLERS_PER_SITE = 3
_SKIPPED_PATHS = (
    str(Path(__file__).parent) + os.sep,
    str(Path(torch.__file__).parent) + os.sep,
    contextlib.__file__,
)

by_thread: defaultdict[str, Counter[str]] = defaultdict(Counter)
"""The counters of each thread's name."""
by_line: Counter[tuple[str, str, str]] = Counter()
"""The same by thread's name, counter and call site."""


def call_site() -> str:
    """Returns the innermost callers outside PyTorch, as in "a.py:12 inner < b.py:34 outer"."""
    lines = []
    frame = sys._getframe(1)
    while frame is not None and len(lines) < CALLERS_PER_SITE:
        path = frame.f_code.co_filename
        if not path.startswith(_SKIPPED_PATHS):
            file_name = path.rpartition(os.sep)[2]
            lines.append(f"{file_name}:{frame.f_lineno} {frame.f_code.co_name}")
        frame = frame.f_back
    return " < ".join(lines)


def count(counter: str, amount: int, site: str) -> None:
    thread = callers.thread_name()
    with lock:
        by_thread[thread][counter] += amount
        by_line[thread, counter, site] += amount
