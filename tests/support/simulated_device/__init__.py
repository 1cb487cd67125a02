"""A strict, simulated accelerator, which needs no GPU.

    device = simulated_device.install("cuda")  # or "rocm", "xpu", "mps"; once per process
    model.to(device)
    ...
    assert not simulated_device.hazards

Its tensors are plain tensors that have the device's type and dispatch key, on every thread. They
are relabelled host memory, and each operator runs the CPU kernel at once. Like a real device, it
raises on mixed devices, on conversion to NumPy, when its memory is full and, as MPS, on float64.
Unlike a real one, it records what each thread costs, and every access that is not ordered.

    state           `settings`, which a test may change at any time: capacity, latency and rounding
    callers         for which process and thread a call stands
    costs           launches, synchronizations and copied bytes, by thread and by calling line
    hazard_log      what could corrupt data or crash on a real device
    ordering        vector clocks, and the check of accesses to device memory
    host_copies     asynchronous copies from and to the host
    streams         streams and events
    memory          device memory and pinned memory
    launches        how many kernels an operator on lists of tensors takes
    kernels         runs an operator
    rounding        operators that round unlike the CPU's
    torch_api       `torch.accelerator`, `torch.cuda`, `torch.xpu` and `torch.mps`
    collectives     a stand-in for NCCL
    backend         the private interfaces through which PyTorch accepts the device
    installation    `install`, and the same for child processes

It does not simulate time, a second device, Gloo on device tensors, the fragmentation of a caching
allocator, or the kernels that a real backend lacks.
"""

from simulated_device.costs import by_line as costs_by_line
from simulated_device.costs import by_thread as costs_by_thread
from simulated_device.hazard_log import Hazard, hazards, read_log
from simulated_device.installation import (
    act_as_training_thread,
    environment,
    install,
    install_from_environment,
    reset,
    unavailable_reason,
)
from simulated_device.memory import on_host, usage
from simulated_device.state import current_device, device_of, settings

__all__ = [
    "Hazard",
    "act_as_training_thread",
    "costs_by_line",
    "costs_by_thread",
    "current_device",
    "device_of",
    "environment",
    "hazards",
    "install",
    "install_from_environment",
    "on_host",
    "read_log",
    "reset",
    "settings",
    "unavailable_reason",
    "usage",
]
