"""Measures the memory of the host that this process has used, and can still use."""

from __future__ import annotations

import sys
from pathlib import Path

import psutil

from lasgd.library.system import host

if sys.platform != "win32":
    import resource

CGROUP = Path("/sys/fs/cgroup")


def available_bytes() -> int:
    """Returns the memory that this process may still allocate on its machine and in its cgroup."""
    available = psutil.virtual_memory().available
    if not host.IS_LINUX:
        return available
    try:
        limit = int((CGROUP / "memory.max").read_text())
        used = int((CGROUP / "memory.current").read_text())
        statistics = dict(map(str.split, (CGROUP / "memory.stat").read_text().splitlines()))
        # Reading a dataset fills the page cache, which the kernel frees when memory is needed.
        used -= int(statistics["active_file"]) + int(statistics["inactive_file"])
    except (OSError, ValueError, KeyError):  # there is no control group, or its limit is "max"
        return available
    return min(available, max(0, limit - used))


def peak_bytes() -> int:
    """Returns the largest resident size that this process has had."""
    if sys.platform == "win32":
        return psutil.Process().memory_info().peak_wset
    unit_bytes = 1 if sys.platform == "darwin" else 1024
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * unit_bytes
