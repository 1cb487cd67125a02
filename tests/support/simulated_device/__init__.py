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
    callers         for which process and thread a call stands, and the streams of a backward pass
    costs           launches, synchronizations and copied bytes, by thread and by calling line
    hazard_log      what could corrupt data or crash on a real device
    ordering        vector clocks, and the check of accesses to device memory
    host_copies     asynchronous copies from and to the host
    streams         streams and events
    captures        what the capture of a CUDA graph forbids
    memory          device memory and pinned memory
    launches        how many kernels an operator on lists of tensors takes
    kernels         runs an operator
    rounding        operators that round unlike the CPU's
    torch_api       `torch.accelerator`, `torch.cuda`, `torch.xpu` and `torch.mps`
    collectives     a stand-in for NCCL
    triton_kernels  a stand-in for lasgd's Triton kernel
    backend         the private interfaces through which PyTorch accepts the device
    installation    `install`, and the same for child processes

As on a GPU, hooks and final callbacks run on autograd's own thread.

It is still easier than a real device in these ways:

- Time: kernels take none, the host never runs ahead, and no queue of launches fills up.
- Threads: ranks that are threads or greenlets of one process (`callers.act_for`) run their backward
  passes themselves. Backward passes that overlap in time share the streams of the latest. Every
  kernel needs the interpreter's lock.
- Streams: the nodes of a backward pass are ordered even across streams. Only DDP's gradient
  accumulators keep the stream of their creation. Creating a stream never returns a pooled one.
- Graphs: a capture runs its kernels, and a replay none. Other streams cannot join a capture, and
  events may be recorded in it and read later. Only queries and waits break it, not allocations.
- NCCL: a collective blocks, and runs on the caller's stream. So a missing `wait`, or two groups
  that start their collectives in different orders, go unnoticed. It binds no device, and has
  neither a watchdog nor point-to-point messages. Gloo takes no device tensors.
- Devices: there is only one, so no thread can have the wrong current device.
- Memory: there is no fragmentation, cache or context, and pinning never fails or waits. A storage
  that is resized to nothing, as by FSDP, keeps its values.
- Kernels: they are the CPU's, so none is missing, nondeterministic or limited to 32-bit indices.
  There is no TF32, compiler, fused attention or asynchronous error.
- Missing: pinning in C++, and so `find_unused_parameters`, and the collectives of objects.
- Processes: a forked child may use the device, and so may a thread while the process exits.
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
