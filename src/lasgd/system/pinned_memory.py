"""Pinned host memory for copies from and to a GPU, which a machine cannot swap or share.

PyTorch's allocator suits batches: it rounds each size up to a power of two, and keeps what is
freed. Both would waste gigabytes on buffers that are as large as a model.
"""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Iterator

import torch
from torch import Tensor

from lasgd.system.threads import call_when_collected

LARGE_BYTES = 2**24
ROUNDING = "pinned_max_round_threshold_mb"
"""The allocator's setting for the size above which it does not round."""

# A finalizer may interrupt any code, so it must not take a lock, as setting an Event would.
_freed: deque[bool] = deque(maxlen=1)


def allocate(size: int, dtype: torch.dtype) -> Tensor:
    """Returns an uninitialized flat tensor. Raises RuntimeError if it cannot be pinned."""
    if size * dtype.itemsize <= LARGE_BYTES:
        return torch.empty(size, dtype=dtype, device="cpu", pin_memory=True)
    release_freed()
    with _without_rounding():
        tensor = torch.empty(size, dtype=dtype, device="cpu", pin_memory=True)
    call_when_collected(tensor.untyped_storage(), _freed.append, True)
    return tensor


def release_freed() -> None:
    """Returns large buffers that are no longer used to the system, which may wait for the GPU."""
    if _freed:
        _freed.clear()
        if hasattr(torch.accelerator, "empty_host_cache"):  # which older releases lack
            torch.accelerator.empty_host_cache()


@contextlib.contextmanager
def _without_rounding() -> Iterator[None]:
    """Changes the allocator's setting for the block, unless the program has its own."""
    read = getattr(torch._C, "_accelerator_getAllocatorSettings", None)
    if read is None or ROUNDING in read():  # an older release could not restore the settings
        yield
        return
    settings = read()

    def set_threshold(megabytes: int) -> None:
        # Some settings return to their defaults unless they are repeated.
        entries = filter(None, [settings, f"{ROUNDING}:{megabytes}"])
        with contextlib.suppress(RuntimeError, ValueError):  # an older release always rounds
            torch._C._accelerator_setAllocatorSettings(",".join(entries))

    set_threshold(LARGE_BYTES // 2**20)
    try:
        yield
    finally:
        set_threshold(2**30)  # above any size, because omitting this setting does not reset it
        torch._C._accelerator_setAllocatorSettings(settings)
