"""Measures the memory of the host that this process can still use."""

from __future__ import annotations

from pathlib import Path

import psutil

from lasgd.library.system import host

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
