"""Counts the CPU cores available to this process and the ranks that share them."""

from __future__ import annotations

import os
from collections.abc import Mapping


def ranks_sharing_cores(environment: Mapping[str, str] = os.environ) -> int:
    """Returns how many ranks, including this one, run on the CPU cores of this process.

    Under torchrun all ranks of a host share its cores. Slurm's srun gives each rank its own.
    """
    is_one_task_per_rank = environment.get("SLURM_NTASKS") == environment.get("WORLD_SIZE", "")
    if is_one_task_per_rank:
        return 1
    return int(environment.get("LOCAL_WORLD_SIZE") or 1)


def usable_cores() -> int:
    """Returns the number of CPU cores in the affinity mask of this process."""
    if hasattr(os, "sched_getaffinity"):  # only Linux has it
        return len(os.sched_getaffinity(0))
    return os.cpu_count() or 1
