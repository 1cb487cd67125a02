"""Makes `torch.accelerator` and the device's own module work as in a build for that device.

Where PyTorch's Python code only wraps `torch._C`, the functions of `torch._C` are replaced, so that
the real wrappers run. A module gets only what the real one has.
"""

from __future__ import annotations

import contextlib
import functools
import types
import uuid
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor, UntypedStorage
from torch.nn.parallel.distributed import DistributedDataParallel

from simulated_device import callers, captures, hazard_log, memory, streams
from simulated_device.kernels import generator
from simulated_device.memory import usage
from simulated_device.state import settings

PINNING_FACTORIES = ("empty", "empty_like", "full", "ones", "tensor", "zeros", "zeros_like")


def patch() -> None:
    _patch_tensors()
    _patch_storages()
    _patch_backward()
    _patch_accelerator()
    if settings.is_mps:
        _patch_mps()
    else:
        _patch_cuda_or_xpu()
    if settings.kind == "rocm":
        torch.version.hip = "7.0.0"
    torch.get_device_module.cache_clear()


def _replace(owner: object, **attributes: object) -> None:
    for name, value in attributes.items():
        setattr(owner, name, value)


def _returning(value: object) -> Callable[..., Any]:
    return lambda *args, **kwargs: value


def _device_name(device: object = None) -> str:
    return f"Simulated {settings.kind} device"


def _memory_info(device: object = None) -> tuple[int, int]:
    free_bytes = max(0, settings.capacity_bytes - usage.used_bytes)
    return free_bytes, settings.capacity_bytes


def _memory_stats(device: object = None) -> dict[str, Any]:
    sizes = {"all": {"current": usage.used_bytes, "peak": usage.peak_bytes}}
    return {"allocated_bytes": sizes, "reserved_bytes": sizes}


def _set_device(device: torch.device | str | int) -> None:
    index = device if isinstance(device, int) else torch.device(device).index
    if index is not None and index > 0:
        raise RuntimeError(f"{settings.device.type.upper()} error: invalid device ordinal")


def _patch_tensors() -> None:
    def with_pinning(factory: Callable[..., Tensor]) -> Callable[..., Tensor]:
        @functools.wraps(factory)
        def create(*args: Any, pin_memory: bool = False, **kwargs: Any) -> Tensor:
            tensor = factory(*args, **kwargs)
            return memory.pin(tensor) if pin_memory else tensor

        # TorchScript has to keep recognizing it as an operator.
        torch.jit._builtins._register_builtin(create, f"aten::{factory.__name__}")
        return create

    def pin_memory(tensor: Tensor, device: object = None) -> Tensor:
        return tensor if memory.is_pinned(tensor) else memory.pin(tensor.clone())

    for name in PINNING_FACTORIES:
        setattr(torch, name, with_pinning(getattr(torch, name)))
    _replace(
        Tensor,
        pin_memory=pin_memory,
        is_pinned=memory.is_pinned,
        record_stream=memory.record_stream,
    )


def _patch_storages() -> None:
    """Lets `copy.deepcopy` and `torch.load` create storages, for which there is no allocator."""

    def as_tensor(storage: UntypedStorage) -> Tensor:
        return torch.empty(0, dtype=torch.uint8, device=storage.device).set_(storage)

    def to(storage: UntypedStorage, *, device: Any, non_blocking: bool = False) -> UntypedStorage:
        return as_tensor(storage).to(device, non_blocking=non_blocking).untyped_storage()

    resize = UntypedStorage.resize_

    def resize_on_host(storage: UntypedStorage, size: int) -> UntypedStorage:
        """Device memory cannot be resized, so the parameters that FSDP has gathered keep theirs."""
        return resize(storage, size) if storage.device.type == "cpu" else storage

    _replace(
        UntypedStorage,
        resize_=resize_on_host,
        clone=lambda storage: as_tensor(storage).clone().untyped_storage(),
        to=to,
        mps=lambda storage: to(storage, device="mps"),
    )


def _patch_backward() -> None:
    run_backward = torch.autograd._engine_run_backward
    create_reducer = DistributedDataParallel._ddp_init_helper

    def run_with_streams(*args: Any, **kwargs: Any) -> Any:
        if callers.current_thread().process is callers.real_process:
            context = callers.BackwardPass(streams.current_stream()).running()
        else:
            # Ranks in one process would share autograd's thread, and wait for each other on it.
            context = torch.autograd.set_multithreading_enabled(False)
        with context:
            return run_backward(*args, **kwargs)

    def create_reducer_on_stream(wrapper: Any, parameters: Any, *args: Any, **kwargs: Any) -> None:
        """The reducer keeps the gradient accumulators, and so they keep the current stream."""
        create_reducer(wrapper, parameters, *args, **kwargs)
        for parameter in parameters:
            accumulator = torch.autograd.graph.get_gradient_edge(parameter).node
            accumulator.metadata.setdefault(callers.NODE_STREAM, streams.current_stream())

    torch.autograd._engine_run_backward = run_with_streams
    DistributedDataParallel._ddp_init_helper = create_reducer_on_stream


def _patch_accelerator() -> None:
    accelerator = torch.device(settings.device.type)
    _replace(torch, Stream=streams.Stream, Event=streams.Event)
    _replace(
        torch._C,
        _get_accelerator=_returning(accelerator),
        _accelerator_getAccelerator=_returning(accelerator),
        _accelerator_getDeviceIndex=_returning(0),
        _accelerator_setDeviceIndex=_set_device,
        _accelerator_exchangeDevice=_returning(0),
        _accelerator_maybeExchangeDevice=_returning(0),
        _accelerator_getStream=streams.current_stream,
        _accelerator_setStream=streams.set_stream,
        _accelerator_synchronizeDevice=streams.synchronize_device,
        _accelerator_isAllocatorInitialized=_returning(True),
        _accelerator_emptyCache=hazard_log.note_use,
        _accelerator_emptyHostCache=_returning(None),
        _accelerator_getDeviceStats=_memory_stats,
        _accelerator_resetPeakStats=lambda index: usage.reset_peak(),
        _accelerator_getMemoryInfo=_memory_info,
    )


class _MpsEvent:
    """`torch.mps.Event`, whose methods take no stream."""

    def __init__(self, enable_timing: bool = False) -> None:
        hazard_log.note_use()
        self._event = streams.Event(enable_timing=enable_timing)
        self.query = self._event.query
        self.synchronize = self._event.synchronize

    def record(self) -> None:
        self._event.record()

    def wait(self) -> None:
        self._event.wait()

    def elapsed_time(self, end_event: _MpsEvent) -> float:
        return self._event.elapsed_time(end_event._event)


def _patch_mps() -> None:
    streams.default_stream()  # the only one, which every later `Stream()` returns
    _replace(torch.mps, Event=_MpsEvent)
    _replace(
        torch._C,
        _has_mps=True,
        _mps_is_available=_returning(True),
        _mps_is_on_macos_or_newer=_returning(True),
        _mps_get_name=_device_name,
        _mps_get_default_generator=_returning(generator),
        _mps_deviceSynchronize=streams.synchronize_device,
        _mps_emptyCache=hazard_log.note_use,
        _mps_currentAllocatedMemory=lambda: usage.used_bytes,
        _mps_driverAllocatedMemory=lambda: usage.used_bytes,
        _mps_recommendedMaxMemory=lambda: settings.capacity_bytes,
    )
    torch.backends.mps.is_available.cache_clear()


class _StreamEvent(streams.Event):
    """`torch.cuda.Event` and `torch.xpu.Event`, which take no device."""

    def __init__(self, enable_timing: bool = False, **options: bool) -> None:
        if options and settings.kind == "xpu":
            raise TypeError(f"Event() got unexpected keyword arguments {sorted(options)}")
        super().__init__(enable_timing=enable_timing, **options)


class _DeviceContext(contextlib.nullcontext):
    """`torch.cuda.device`, which has nothing to select."""


class _Driver:
    """The library of CUDA or ROCm, as ctypes shows it."""

    @staticmethod
    def cuThreadExchangeStreamCaptureMode(mode: Any) -> int:
        previous = captures.exchange_thread_mode(captures.MODES[mode[0]])
        mode[0] = captures.MODES.index(previous)
        return 0

    hipThreadExchangeStreamCaptureMode = cuThreadExchangeStreamCaptureMode


class _Graph:
    """`torch.cuda.CUDAGraph`. Its kernels run once, during the capture, and not at a replay."""

    def capture_begin(self, pool: object = None, capture_error_mode: str = "global") -> None:
        stream = streams.current_stream()
        if stream is streams.default_stream():
            raise RuntimeError("CUDA graphs must be captured on a non-default stream.")
        self._capture = captures.begin(stream, capture_error_mode)

    def capture_end(self) -> None:
        captures.end(self._capture)

    def replay(self) -> None:
        streams.current_stream().wait_stream(self._capture.stream)


@contextlib.contextmanager
def _capturing(
    graph: _Graph, pool: object = None, stream: Any = None, capture_error_mode: str = "global"
) -> Iterator[None]:
    """`torch.cuda.graph`."""
    torch.cuda.synchronize()
    torch.cuda.empty_cache()
    with stream or streams.Stream():
        graph.capture_begin(pool, capture_error_mode)
        try:
            yield
        finally:
            graph.capture_end()


def _patch_cuda_or_xpu() -> None:
    identifier = uuid.uuid4()

    def properties(device: object = None) -> types.SimpleNamespace:
        return types.SimpleNamespace(
            name=_device_name(),
            total_memory=settings.capacity_bytes,
            uuid=identifier,
            major=8,
            minor=0,
            has_fp64=True,
        )

    module = getattr(torch, settings.device.type)
    _replace(
        module,
        _lazy_init=_returning(None),
        is_available=_returning(True),
        is_initialized=lambda: usage.peak_bytes > 0,
        is_bf16_supported=_returning(True),
        is_current_stream_capturing=lambda: streams.current_stream().is_capturing(),
        device_count=_returning(1),
        current_device=_returning(0),
        set_device=_set_device,
        device=_DeviceContext,
        get_device_name=_device_name,
        get_device_properties=properties,
        get_device_capability=_returning((8, 0)),
        Stream=streams.Stream,
        Event=_StreamEvent,
        stream=streams.use_stream,
        current_stream=streams.current_stream,
        set_stream=streams.set_stream,
        synchronize=streams.synchronize_device,
        mem_get_info=_memory_info,
        empty_cache=torch.accelerator.empty_cache,
        memory_allocated=torch.accelerator.memory_allocated,
        memory_reserved=torch.accelerator.memory_reserved,
        max_memory_allocated=torch.accelerator.max_memory_allocated,
        max_memory_reserved=torch.accelerator.max_memory_reserved,
        reset_peak_memory_stats=torch.accelerator.reset_peak_memory_stats,
        manual_seed=generator.manual_seed,
        manual_seed_all=generator.manual_seed,
        get_rng_state=lambda device=None: generator.get_state(),
        set_rng_state=lambda state, device=None: generator.set_state(state),
        get_rng_state_all=lambda: [generator.get_state()],
        set_rng_state_all=lambda states: generator.set_state(states[0]),
    )
    if settings.device.type == "cuda":
        _replace(module, default_stream=streams.default_stream, CUDAGraph=_Graph, graph=_capturing)
        _replace(module._utils, _get_gpu_runtime_library=_returning(_Driver))
