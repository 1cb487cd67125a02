"""The properties of this process's device."""

import threading
import time
from collections.abc import Callable
from dataclasses import dataclass

import torch


def device_of(kind: str) -> torch.device:
    return torch.device("cuda" if kind == "rocm" else kind, 0)


def current_device() -> torch.device:
    """Returns the simulated device if this process has one, and otherwise `real_device`."""
    return real_device if settings.kind is None else settings.device


real_device = torch.device("cpu")
"""A GPU while a test runs on it."""


@dataclass(slots=True)
class Settings:
    """`install` sets `kind`. The other fields may change at any time."""

    kind: str | None = None
    """"cuda", "rocm", "xpu" or "mps"."""
    capacity_bytes: int = 16 * 2**30
    """An allocation beyond this raises the device's out-of-memory error."""
    latency_s: float = 0.002
    """How long after its submission `query` reports work as complete."""
    now_s: Callable[[], float] = time.monotonic
    """The clock of that latency."""
    rounding: str = "cpu"
    """A key of `rounding.ROUNDINGS`."""
    has_triton: bool = True
    """Whether Triton can compile a kernel, if the kind is "cuda" or "rocm"."""
    log_file: str | None = None
    """Receives each new hazard at once, so that it outlives a process that is killed."""

    @property
    def device(self) -> torch.device:
        return device_of(self.kind)

    @property
    def is_mps(self) -> bool:
        return self.kind == "mps"


settings = Settings()

lock = threading.RLock()
"""Guards all state of the device. It is reentrant, since memory may be freed at any moment."""
