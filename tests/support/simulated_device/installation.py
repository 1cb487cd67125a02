"""Installs the device in this process, or in the processes that it starts."""

import json
import os
from pathlib import Path
from typing import Any

import torch

from simulated_device import (
    backend,
    callers,
    collectives,
    costs,
    hazard_log,
    kernels,
    memory,
    streams,
    torch_api,
    triton_kernels,
)
from simulated_device.backend import unavailable_reason
from simulated_device.state import lock, settings

KINDS = ("cuda", "rocm", "xpu", "mps")
VARIABLE = "SIMULATED_DEVICE"


def install(kind: str, **changes: Any) -> torch.device:
    """Adds the device to this process, which cannot be undone, and returns it.

    `changes` are fields of `settings`. A second call with the same kind only applies them.

    Raises RuntimeError if there is an `unavailable_reason`, or a device of another kind.
    """
    if kind not in KINDS:
        raise ValueError(f"the kind of device is {kind!r}; expected one of {KINDS}")
    if settings.kind not in (None, kind):
        raise RuntimeError(f"cannot simulate {kind}: this process simulates {settings.kind}")
    reason = unavailable_reason()
    if reason is not None:
        raise RuntimeError(reason)
    for name, value in changes.items():
        setattr(settings, name, value)
    if settings.kind is None:
        settings.kind = kind
        backend.register(settings.device, kernels.Kernel)
        torch_api.patch()
        if settings.device.type == "cuda":
            collectives.register()
            triton_kernels.register()
        kernels.generator.manual_seed(torch.initial_seed())
        # A child process must not inherit the lock from a thread that it does not have.
        os.register_at_fork(
            before=lock.acquire, after_in_parent=lock.release, after_in_child=_reset_after_fork
        )
    return settings.device


def environment(kind: str, **changes: Any) -> dict[str, str]:
    """Returns the variables with which each new Python process calls `install(kind, **changes)`.

    That happens when the process imports PyTorch. Pass a `log_file` to learn of its hazards.
    """
    package = Path(__file__).parent
    paths = [str(package / "startup"), str(package.parent)]
    if os.environ.get("PYTHONPATH"):
        paths.append(os.environ["PYTHONPATH"])
    arguments = json.dumps({"kind": kind, **changes}, default=os.fspath)
    return {VARIABLE: arguments, "PYTHONPATH": os.pathsep.join(paths)}


def install_from_environment() -> None:
    """Installs the device that the variables of `environment` ask for, if any."""
    if os.environ.get(VARIABLE):
        install(**json.loads(os.environ[VARIABLE]))


def act_as_training_thread() -> None:
    """Lets the calling thread use MPS, because it stands for the main thread of a rank.

    The rank's other threads cannot be told from those of other ranks, so all share one default
    stream.
    """
    callers.act_for(callers.Process(streams.default_stream()))


def reset() -> None:
    """Forgets the costs, the hazards and the peak of the memory."""
    with lock:
        costs.by_thread.clear()
        costs.by_line.clear()
        hazard_log.reset()
        memory.usage.reset_peak()


def _reset_after_fork() -> None:
    lock.release()
    reset()
