"""Device memory and pinned memory, both of which are host memory that is accounted for."""

import weakref
from dataclasses import dataclass

import torch
from torch import Tensor

from simulated_device import backend, costs, hazard_log
from simulated_device.ordering import AccessLog, Span
from simulated_device.state import lock, settings
from simulated_device.streams import Stream, current_stream


@dataclass(slots=True)
class Usage:
    used_bytes: int = 0
    peak_bytes: int = 0
    pinned_bytes: int = 0
    """Each allocation is rounded up to a power of two, as PyTorch's allocator does."""

    def reset_peak(self) -> None:
        self.peak_bytes = self.used_bytes


usage = Usage()

_access_logs: dict[int, AccessLog] = {}  # by the address of the allocation
_sizes: dict[int, int] = {}  # likewise
_pinned_spans: set[Span] = set()
_empty = torch.empty  # `torch_api` replaces it


def allocate(tensor: Tensor, site: str) -> Tensor:
    """Takes over a new CPU tensor, and returns it as a tensor on the device."""
    if settings.is_mps and tensor.dtype in (torch.float64, torch.complex128):
        raise TypeError(
            "Cannot convert a MPS Tensor to float64 dtype as the MPS framework doesn't support "
            "float64. Please use float32 instead."
        )
    storage = tensor.untyped_storage()
    size = storage.nbytes()
    if tensor.numel() > 0:
        with lock:
            if usage.used_bytes + size > settings.capacity_bytes:
                raise _out_of_memory_error(size)
            usage.used_bytes += size
            usage.peak_bytes = max(usage.peak_bytes, usage.used_bytes)
            _access_logs[tensor.data_ptr()] = AccessLog()
            _sizes[tensor.data_ptr()] = size
        costs.count("allocated_bytes", size, site)
        finalizer = weakref.finalize(storage, _free, tensor.data_ptr(), size, current_stream())
        finalizer.atexit = False
    return backend.relabel(tensor, settings.device)


def access_log(tensor: Tensor) -> AccessLog | None:
    """Returns the log of a device tensor's allocation, or None if that is empty."""
    return _access_logs.get(tensor.untyped_storage().data_ptr())


def view_at(address: int, size: int, dtype: torch.dtype) -> Tensor:
    """Returns a flat device tensor of `size` bytes, which does not keep their allocation alive."""
    with lock:
        allocations = _sizes.copy()  # a finalizer may change them
    begin = max((each for each in allocations if each <= address), default=None)
    if begin is None or address + size > begin + allocations[begin]:
        raise RuntimeError("CUDA error: an illegal memory access was encountered")
    view = _empty(0, dtype=dtype, device="cpu")
    storage = torch._C._construct_storage_from_data_pointer(begin, view.device, allocations[begin])
    view.set_(storage, (address - begin) // dtype.itemsize, (size // dtype.itemsize,))
    return backend.relabel(view, settings.device)


def on_host(tensor: Tensor) -> Tensor:
    """Returns a CPU tensor that shares the memory of `tensor`, without counting or checking.

    It is valid only as long as `tensor` is alive.
    """
    if tensor.is_cpu:
        return tensor
    if tensor.numel() == 0:
        return _empty(tensor.shape, dtype=tensor.dtype, device="cpu")
    alias = _empty(0, dtype=tensor.dtype, device="cpu")
    storage = tensor.untyped_storage()
    host_storage = torch._C._construct_storage_from_data_pointer(
        storage.data_ptr(), alias.device, storage.nbytes()
    )
    return alias.set_(host_storage, tensor.storage_offset(), tensor.shape, tensor.stride())


def record_stream(tensor: Tensor, stream: Stream) -> None:
    if tensor.is_cpu or settings.is_mps:
        raise NotImplementedError(
            f"Could not run 'aten::record_stream' with arguments from the '{tensor.device.type}' "
            "backend."
        )
    log = access_log(tensor)
    if log is not None:
        log.recorded_streams.add(stream.stream_id)


def pin(tensor: Tensor) -> Tensor:
    """Marks a new CPU tensor as pinned, and returns it."""
    if not tensor.is_cpu:
        raise RuntimeError("Only dense CPU tensors can be pinned")
    if settings.is_mps:
        # What this does on MPS differs between versions of PyTorch, and DataLoader refuses it.
        hazard_log.record("pinned memory on MPS", "", costs.call_site())
        return tensor
    storage = tensor.untyped_storage()
    if storage.nbytes() == 0:
        return tensor
    span = Span(storage.data_ptr(), storage.data_ptr() + storage.nbytes())
    size = 1 << (span.size - 1).bit_length()
    with lock:
        _pinned_spans.add(span)
        usage.pinned_bytes += size
    weakref.finalize(storage, _unpin, span, size).atexit = False
    return tensor


def is_pinned(tensor: Tensor, device: object = None) -> bool:
    address = tensor.data_ptr()
    return any(span.begin <= address < span.end for span in _pinned_spans.copy())


def _free(address: int, size: int, stream: Stream) -> None:
    # A caching allocator hands the memory to the next kernel of the stream that allocated it.
    with lock:
        usage.used_bytes -= size
        del _sizes[address]
        for site in _access_logs.pop(address).sites_in_flight(stream.clock):
            hazard_log.record("use after free", site, costs.call_site())


def _unpin(span: Span, size: int) -> None:
    with lock:
        _pinned_spans.discard(span)
        usage.pinned_bytes -= size


def _out_of_memory_error(size: int) -> RuntimeError:
    details = (
        f"Tried to allocate {size} bytes, with {usage.used_bytes} of {settings.capacity_bytes} "
        "bytes in use."
    )
    if settings.is_mps:
        return RuntimeError(f"MPS backend out of memory. {details}")
    name = "HIP" if settings.kind == "rocm" else settings.device.type.upper()
    return torch.OutOfMemoryError(f"{name} out of memory. {details}")
