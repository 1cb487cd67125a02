"""The user's mode, and the messages for a program that lasgd leaves as it is.

Like data_parallel.py, it is imported along with PyTorch, so it imports little.
"""

from __future__ import annotations

import multiprocessing.util
import os
import time
from typing import Any

import torch.distributed as dist

from lasgd.ddp.wrappers.this_process import PROCESS
from lasgd.errors import unknown_name_error
from lasgd.system.output import report
from lasgd.system.user_input import read_choice

MODES = ("auto", "exact", "compressed", "averaging", "off")
IS_OFF = 'the mode is "off"'
NOT_DATA_PARALLEL = (
    "the program has not used DistributedDataParallel, fully_shard or DeepSpeed so far. Unless it "
    "synchronizes the ranks itself, as a pipeline does, each rank trains its own model"
)
PATIENCE_S = 60.0
"""A program may train something else before it wraps its model. So NOT_DATA_PARALLEL is printed
only after this time, or at the exit."""


def read_mode(mode: str | None = None) -> str:
    """Returns `mode`, or else LASGD_DDP. Raises ConfigurationError for an unknown mode."""
    chosen = mode or read_choice("LASGD_DDP", "auto")
    if chosen not in MODES:
        raise unknown_name_error("mode (LASGD_DDP)", chosen, MODES)
    return chosen


def mark_explained() -> None:
    """Notes that another line tells the user how the program is synchronized."""
    PROCESS.is_explained = True


def report_unchanged(reason: str) -> None:
    """Says once on each machine why nothing is averaged."""
    if not PROCESS.is_explained and os.environ.get("LOCAL_RANK", "0") == "0":
        report(f"training without LASGD, because {reason}")
    mark_explained()


def explain_step(optimizer: Any, *_: Any) -> None:
    """An optimizer hook that says why nothing is averaged, unless some line has said that."""
    if PROCESS.is_explained or not (dist.is_available() and dist.is_initialized()):
        return
    parameters = [each for group in optimizer.param_groups for each in group["params"]]
    if dist.get_world_size() == 1:
        mark_explained()
    elif any(hasattr(each, "_fsdp_flattened") for each in parameters):
        report_unchanged("the program uses FSDP1. Its successor fully_shard is averaged")
    elif any(hasattr(each, "device_mesh") for each in parameters):
        report_unchanged("the model is divided by tensor or expert parallelism")
    elif PROCESS.first_step_s is None:
        PROCESS.first_step_s = time.perf_counter()
        # Unlike `atexit`, this also runs in a forked rank, and never in a fork of this process.
        multiprocessing.util.Finalize(None, report_unchanged, [NOT_DATA_PARALLEL], exitpriority=0)
    elif time.perf_counter() - PROCESS.first_step_s > PATIENCE_S:
        report_unchanged(NOT_DATA_PARALLEL)
