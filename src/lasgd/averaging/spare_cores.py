"""Lets the communicator compute on the cores that the training leaves idle.

torchrun gives each rank one thread, although a GPU host has many cores for each GPU.
"""

from __future__ import annotations

import contextlib
import ctypes

import torch

from lasgd.system import host

MAX_THREADS = 4
MIN_ELEMENTS = 2**20
"""The memory's bandwidth limits a round, and waking threads takes time. Both values are judgments:
only two threads and large fragments have been measured."""


def count_threads(fragment_elements: int) -> int:
    """Returns the threads for rounds on the host. Half of a rank's cores are left for its data."""
    if fragment_elements < MIN_ELEMENTS:
        return 1
    cores = host.usable_cores() // host.ranks_sharing_cores()
    return max(1, min(MAX_THREADS, cores // 2))


def use_threads(count: int) -> None:
    """Gives PyTorch's operations on the calling thread at least `count` threads, if it can."""
    # This call also applies the process's setting to a new thread, which happens only once.
    if torch.get_num_threads() >= count:
        return
    # `torch.set_num_threads` would change the program's later threads too. Windows does not find
    # the function through the library that depends on it.
    with contextlib.suppress(AttributeError, OSError):
        ctypes.CDLL(torch._C.__file__).omp_set_num_threads(count)
