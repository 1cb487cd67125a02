"""The cores that this process may use, and who shares them."""

from __future__ import annotations

import os
from collections.abc import Mapping


def ranks_sharing_cores(environment: Mapping[str, str] = os.environ) -> int:
    """How many of the ranks that a launcher has started share this process' cores, this one included.

    torchrun lets all of a host share them, and srun gives each rank its own.
    """
    if environment.get("SLURM_NTASKS") == environment.get("WORLD_SIZE", ""):
        return 1
    return int(environment.get("LOCAL_WORLD_SIZE") or 1)


def usable_cores() -> int:
    """The number of cores on which this process may run."""
    return len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
