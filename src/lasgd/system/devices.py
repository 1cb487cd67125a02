"""The differences between devices (CPU, CUDA, ROCm, Apple MPS and XPU) and between ranks' dtypes.

    type   hardware              streams   float64      threads that may use it
    cpu    any processor         no        yes          any
    cuda   NVIDIA and AMD GPUs   yes       yes          any
    xpu    Intel GPUs            yes       on some      any
    mps    Apple GPUs            no        no           one at a time (pytorch#167541)

Copies between MPS and the host always block here, because asynchronous ones are not reliable
(pytorch#139550). Other modules distinguish only the CPU from a GPU.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Iterator
from types import ModuleType
from typing import Any, NamedTuple

import torch
import torch.cuda.nccl
from torch import Tensor

from lasgd.errors import ConfigurationError, format_bytes, unknown_name_error
from lasgd.system import graph_captures, pinned_memory

INTERCHANGEABLE_DTYPES = (torch.float32, torch.bfloat16, torch.float16)
"""The dtypes in which the same tensor of a model may differ between ranks. All of them are averaged
in float32, and each rank rounds the result to its own dtype."""


def common_dtype_name(dtype: torch.dtype) -> str:
    """Returns a name of `dtype` that is equal for all dtypes that ranks may use in its place."""
    if dtype in INTERCHANGEABLE_DTYPES:
        return "float32"
    return str(dtype).removeprefix("torch.")


DEVICE_TYPES = ("cpu", "cuda", "mps", "xpu")
CPU = torch.device("cpu")

# Choosing a device


def accelerator_type() -> str | None:
    """Returns the type of this machine's GPUs, or None if it has none that lasgd can use."""
    if not torch.accelerator.is_available():
        return None
    accelerator = torch.accelerator.current_accelerator()
    if accelerator is None or accelerator.type not in DEVICE_TYPES:
        return None
    return accelerator.type


def count_accelerators() -> int:
    """Returns the number of visible GPUs. It initializes none of them."""
    device_type = accelerator_type()
    if device_type is None:
        return 0
    # Unlike `torch.accelerator.device_count`, this leaves the process able to fork.
    return _module(torch.device(device_type)).device_count()


def resolve_device_type(name: str) -> str:
    """Returns the device type that `name` stands for. "auto" prefers a GPU.

    Raises ConfigurationError if the name is unknown, or this machine has no such device.
    """
    if name.lower() == "gpu":
        raise ConfigurationError("the device 'gpu' is not known. 'auto' chooses a GPU of any kind")
    if name not in ("auto", *DEVICE_TYPES):
        raise unknown_name_error("device", name, ("auto", *DEVICE_TYPES))
    if name == "cpu":
        return name
    available = accelerator_type() or "cpu"
    if name not in ("auto", available):
        raise ConfigurationError(
            f"the device {name!r} was asked for, but PyTorch {torch.__version__} finds none here. "
            f"Use the device {available!r}, or run 'lasgd doctor' to learn why"
        )
    return available


def select_device(name: str | torch.device = "auto") -> torch.device:
    """Returns the device on which this rank should train, and makes it the current one.

    With several GPUs, each local rank of `lasgd run` or `torchrun` gets a different GPU.

    Args:
        name: "auto" chooses a GPU if there is one, and otherwise the CPU. The other values are
            "cpu", "cuda" (NVIDIA and AMD), "mps" (Apple) and "xpu" (Intel).

    Raises:
        ConfigurationError: The name is unknown, or this machine has no such device.
    """
    device_type = resolve_device_type(str(name))
    if device_type == "cpu":
        return CPU
    device = local_device(device_type)
    if has_streams(device):
        # Otherwise every rank creates events and pinned memory in a context on GPU 0.
        torch.accelerator.set_device_index(device.index)
    return device


def local_device(device_type: str) -> torch.device:
    """Returns the GPU of this process's local rank, without initializing it."""
    local_rank = int(os.environ.get("LOCAL_RANK", "0"))
    return torch.device(device_type, local_rank % count_accelerators())


def local_gpu_id() -> str:
    """Returns the UUID of the GPU that `select_device` would choose, or "" without streams."""
    device_type = accelerator_type()
    if device_type is None or not has_streams(torch.device(device_type)):
        return ""
    device = local_device(device_type)
    return str(_module(device).get_device_properties(device).uuid)


def visible_devices_variable() -> str | None:
    """Returns the environment variable that selects among this machine's GPUs, if there is one."""
    device_type = accelerator_type()
    if device_type == "xpu":
        return "ZE_AFFINITY_MASK"
    if device_type != "cuda":
        return None
    # ROCm obeys CUDA's variable unless its own is set. Both number the devices that
    # ROCR_VISIBLE_DEVICES has left, so ROCR_VISIBLE_DEVICES needs no change.
    uses_cuda_name = (
        "CUDA_VISIBLE_DEVICES" in os.environ and "HIP_VISIBLE_DEVICES" not in os.environ
    )
    if torch.version.hip and not uses_cuda_name:
        return "HIP_VISIBLE_DEVICES"
    return "CUDA_VISIBLE_DEVICES"


def check_supported(device: torch.device) -> None:
    """Raises ConfigurationError unless lasgd can average a model that is on `device`."""
    if device.type not in DEVICE_TYPES:
        raise ConfigurationError(
            f"the model is on device {device}, but lasgd averages models on "
            f"{', '.join(DEVICE_TYPES)}. Move it with model.to(lasgd.select_device())"
        )


# Properties


def has_streams(device: torch.device) -> bool:
    """Returns whether `device` has streams, events and asynchronous copies to pinned memory."""
    return device.type in ("cuda", "xpu")


def is_single_threaded(device: torch.device) -> bool:
    """Returns whether only the training thread may use `device`."""
    return device.type == "mps"


def may_have_triton(device: torch.device) -> bool:
    """Returns whether PyTorch's builds for `device` bring Triton, as those for Linux do."""
    return device.type == "cuda"


def can_average_on(device: torch.device) -> bool:
    """Returns whether a background thread can compute means on this GPU. Synchronizes.

    Computing means needs streams and float64. The means must also have the same bits as on other
    ranks, so the GPU must not flush denormal numbers to zero.
    """
    if not has_streams(device):
        return False
    if device.type == "xpu" and not torch.xpu.get_device_properties(device).has_fp64:
        return False
    denormal = torch.ones(1, dtype=torch.int32, device=device).view(torch.float32)
    return denormal.mul(2).add_(denormal).view(torch.int32).item() == 3


def device_name(device: torch.device) -> str:
    """Returns the product name of a GPU, or else the device's type."""
    if has_streams(device):
        return _module(device).get_device_name(device)
    return device.type


def describe(device: torch.device) -> str:
    """Returns the name of a device, with its memory and the versions of its libraries."""
    parts = [device_name(device)]
    if memory := read_memory(device):
        parts.append(format_bytes(memory.capacity_bytes))
    if device.type == "cuda" and torch.distributed.is_nccl_available():
        nccl = ".".join(map(str, torch.cuda.nccl.version()))
        parts += [f"CUDA or ROCm {torch.version.cuda or torch.version.hip}", f"NCCL {nccl}"]
    return ", ".join(parts)


def distributed_backend(device: torch.device) -> str:
    """Returns the backend of `torch.distributed` for tensors on `device`."""
    return {"cuda": "nccl", "xpu": "xccl"}.get(device.type, "gloo")


# Memory


class DeviceMemory(NamedTuple):
    """The memory of a GPU as this process sees it."""

    capacity_bytes: int
    """The memory that the process could allocate in total, which excludes the memory of other
    processes."""
    peak_bytes: int
    """The most memory that tensors have taken. Cached blocks do not count, because the allocator
    releases them when it runs out of memory."""
    reserved_bytes: int
    """The memory that the allocator holds now, including cached blocks."""


def read_memory(device: torch.device) -> DeviceMemory | None:
    """Returns the memory of a GPU, or None for a CPU or if the driver does not report it."""
    if device.type == "mps":
        used_bytes = torch.mps.driver_allocated_memory()
        return DeviceMemory(torch.mps.recommended_max_memory(), used_bytes, used_bytes)
    if not has_streams(device):
        return None
    module = _module(device)
    try:
        free_bytes, _ = module.mem_get_info(device)
    except (RuntimeError, AttributeError):  # as on integrated Intel GPUs
        return None
    return DeviceMemory(
        capacity_bytes=free_bytes + module.memory_reserved(device),
        peak_bytes=module.max_memory_allocated(device),
        reserved_bytes=module.memory_reserved(device),
    )


def reset_peak_memory(device: torch.device) -> None:
    """Frees the cache of a GPU, and begins to measure a new peak."""
    if has_streams(device):
        _module(device).empty_cache()
        _module(device).reset_peak_memory_stats(device)


def is_out_of_memory(error: BaseException) -> bool:
    """Returns whether `error` says that a GPU has run out of memory."""
    if isinstance(error, torch.OutOfMemoryError):
        return True
    # MPS, and CUDA outside of PyTorch's allocator, raise a plain RuntimeError.
    return isinstance(error, RuntimeError) and "out of memory" in str(error)


def host_buffer(size: int, dtype: torch.dtype, device: torch.device) -> Tensor:
    """Returns an uninitialized flat CPU tensor, which is pinned if `device` has streams."""
    if has_streams(device):
        # WSL2 limits pinned memory. Copies to ordinary memory block, but are correct.
        with contextlib.suppress(RuntimeError):
            return pinned_memory.allocate(size, dtype)
    return torch.empty(size, dtype=dtype, device=CPU)


def can_pin_memory() -> bool:
    """Returns whether this machine has a GPU that copies faster from pinned memory."""
    return has_streams(torch.device(accelerator_type() or "cpu"))


# Streams and events, of a device that `has_streams`


def create_stream(device: torch.device) -> Any:
    """Returns a stream for background work."""
    # PyTorch hands out the streams of a pool in turn. A program would sooner or later get the same
    # one, and might capture it in a graph. Those of high priority have a pool of their own.
    return _module(device).Stream(device, priority=-1)


def current_stream(device: torch.device) -> Any:
    """Returns the stream on which the calling thread enqueues its operations."""
    return _module(device).current_stream(device)


def use_stream(device: torch.device, stream: Any) -> contextlib.AbstractContextManager[None]:
    """Makes the calling thread enqueue its operations on `stream` within a `with` block.

    With None, which a device without streams has, it does nothing.
    """
    return contextlib.nullcontext() if stream is None else _using_stream(device, stream)


@contextlib.contextmanager
def _using_stream(device: torch.device, stream: Any) -> Iterator[None]:
    module = _module(device)
    with graph_captures.ignoring_other_threads(), module.device(device), module.stream(stream):
        yield


def create_event(device: torch.device) -> Any:
    """Returns a new event. An event that has never been recorded counts as complete."""
    if device.type == "cuda":
        # A waiting thread then sleeps instead of spinning, which `torch.Event` does not offer.
        return torch.cuda.Event(blocking=True)
    return _module(device).Event()


def is_capturing(device: torch.device) -> bool:
    """Returns whether the calling thread's operations on `device` are being captured in a graph."""
    if not has_streams(device):
        return False
    query = getattr(
        _module(device), "is_current_stream_capturing", None
    )  # older XPU builds lack it
    return query is not None and query()


def wait_event(event: Any) -> None:
    """Blocks the calling thread until `event` is complete."""
    with graph_captures.ignoring_other_threads():
        if not event.query():
            event.synchronize()


def wait_device(device: torch.device) -> None:
    """Blocks until the operations that the calling thread has enqueued on `device` are done."""
    if has_streams(device):
        current_stream(device).synchronize()
    elif device.type == "mps":
        torch.mps.synchronize()


class Timestamp:
    """The moment at which a device reaches this point of the calling thread's operations."""

    def __init__(self, device: torch.device):
        self._host_s = time.perf_counter()
        self._event: Any = None
        if has_streams(device):
            module = _module(device)
            self._event = module.Event(enable_timing=True)
            self._event.record(module.current_stream(device))

    @property
    def is_complete(self) -> bool:
        """Whether the device has reached this point."""
        return self._event is None or self._event.query()

    def seconds_until(self, later: Timestamp) -> float:
        """Returns the time between two complete timestamps."""
        if self._event is None:
            return later._host_s - self._host_s
        return max(0.0, self._event.elapsed_time(later._event) / 1000)


# Copies


class HostCopies:
    """Copies tensors to the host, without waiting for their device if it has streams.

    One thread makes the copies, and may then hand this object to another thread that waits.
    """

    def __init__(self) -> None:
        self._events: dict[Any, Any] = {}  # by stream

    def add(self, tensor: Tensor, out: Tensor | None = None) -> Tensor:
        """Returns a copy of `tensor`, in `out` if given.

        The copy is valid only once `is_complete` is True.

        `tensor` may be overwritten at once by later operations on the current stream.
        """
        tensor = tensor.detach()
        is_plain = type(tensor) is Tensor and tensor.layout is torch.strided
        is_asynchronous = is_plain and has_streams(tensor.device)
        if out is None:
            out = tensor.to(CPU, non_blocking=is_asynchronous, copy=True)
        else:
            out.copy_(tensor, non_blocking=is_asynchronous)
        if is_asynchronous:
            stream = current_stream(tensor.device)
            if stream not in self._events:
                self._events[stream] = create_event(tensor.device)
            self._events[stream].record(stream)
        return out

    @property
    def is_complete(self) -> bool:
        """Whether all copies have arrived."""
        return all(event.query() for event in self._events.values())

    def wait(self) -> None:
        """Blocks until all copies have arrived."""
        for event in self._events.values():
            wait_event(event)


class HostCopy:
    """Copies one tensor to the host, without waiting for its device if it has streams."""

    def __init__(self, tensor: Tensor):
        self._copies = HostCopies()
        self._values = self._copies.add(tensor)

    @property
    def is_complete(self) -> bool:
        """Whether `wait` would return at once."""
        return self._copies.is_complete

    def wait(self) -> Tensor:
        """Returns the copy, once it has arrived."""
        self._copies.wait()
        return self._values


def to_device(tensor: Tensor, device: torch.device) -> Tensor:
    """Returns a CPU `tensor` on `device`, without waiting for the device where that is safe."""
    return tensor.to(device, non_blocking=has_streams(device))


def _module(device: torch.device) -> ModuleType:
    return torch.get_device_module(device.type)
