"""The private interfaces through which PyTorch accepts a simulated device, also in place of CUDA.

Everything that depends on the binary layout of `TORCH_VERSIONS` is in this file.
"""

import ctypes
import functools
import sys
import warnings
from collections.abc import Callable, Iterator
from pathlib import Path

import torch
from torch import Tensor

TORCH_VERSIONS = ("2.11", "2.16")

_IS_ROCM_BUILD = torch.version.hip is not None  # read before "rocm" is simulated
_DLPACK_DEVICE_TYPES = {"cuda": 2, "mps": 8, "xpu": 14}
_DLPACK_DEVICE_TYPE_OFFSET = 8
_PRIVATE_USE_SLOT = 20
_FIRST_NODE_OFFSET = 16  # in an `unordered_map` of libstdc++
_VTABLE_HEADER_SLOTS = 2
_VTABLE_HEADER_BYTES = _VTABLE_HEADER_SLOTS * ctypes.sizeof(ctypes.c_void_p)
_VTABLE_SLOTS = 128
_AVAILABILITY_SLOTS = (2, 3, 4)  # isBuilt, isAvailable and hasPrimaryContext
_XPU_DEVICE_FROM_POINTER_SLOT = 13

# These have a kernel for all backends, which either needs the real device or hides the launches.
_COMPOSITE_OPERATORS = ("copy_", "_to_copy", "convolution", "convolution_backward")

_has_kernel = torch._C._dispatch_has_kernel_for_dispatch_key


def unavailable_reason() -> str | None:
    """Returns why the device cannot be installed in this environment, or None if it can."""
    if sys.platform != "linux":
        return "the simulated device needs Linux"
    if not torch.__version__.startswith(tuple(f"{each}." for each in TORCH_VERSIONS)):
        versions = " or ".join(TORCH_VERSIONS)
        return f"the simulated device needs PyTorch {versions}, not {torch.__version__}"
    if torch._C._has_xpu or _IS_ROCM_BUILD:
        return "the simulated device needs a build of PyTorch for the CPU or for CUDA"
    return None


def register(device: torch.device, make_kernel: Callable[..., Callable[..., object]]) -> None:
    """Makes `device` usable, with the kernel `make_kernel(operator)` for each operator."""
    _hide_real_cuda()
    _hide_ddp_timer()
    _register_device_guard(device)
    _report_as_available(device)
    dispatch_key = device.type.upper()
    library = torch.library.Library("aten", "IMPL")
    _keep_forever(library)
    both_keys = dispatch_key, f"Autograd{dispatch_key}"
    with warnings.catch_warnings(action="ignore"):  # about replacing the real kernels for CUDA
        for name, operator in _operators():
            is_real = _has_kernel(name, dispatch_key)
            if _has_kernel(name, "CompositeImplicitAutograd"):
                # The CPU has no kernel for the derivative of a fused one.
                for key in both_keys if is_real else ():
                    library.impl(operator, operator.decompose, key)
            elif is_real or _has_kernel(name, "CPU") or _is_composite(operator):
                library.impl(operator, make_kernel(operator), dispatch_key)
        for key in both_keys:
            library.impl("scaled_dot_product_attention", _attention, key)


def relabel(tensor: Tensor, device: torch.device) -> Tensor:
    """Returns a tensor on `device` that shares the memory of a CPU tensor and keeps it alive."""
    capsule = torch._C._to_dlpack(tensor)
    address = _capsule_pointer()(capsule, b"dltensor")
    device_type = ctypes.c_int32.from_address(address + _DLPACK_DEVICE_TYPE_OFFSET)
    device_type.value = _DLPACK_DEVICE_TYPES[device.type]
    if device.type == "xpu" and tensor.numel() == 0:
        ctypes.c_void_p.from_address(address).value = address  # XPU refuses a null pointer
    return torch._C._from_dlpack(capsule)


def _attention(query, key, value, mask=None, *args, **kwargs) -> Tensor:
    """PyTorch's own choice of a kernel fails for a device type that the build does not have."""
    if mask is not None and mask.dtype == torch.bool:
        mask = torch.zeros_like(mask, dtype=query.dtype).masked_fill_(~mask, -torch.inf)
    return torch._scaled_dot_product_attention_math(query, key, value, mask, *args, **kwargs)[0]


@functools.cache
def _capsule_pointer() -> Callable[[object, bytes], int]:
    signature = ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.py_object, ctypes.c_char_p)
    return signature(("PyCapsule_GetPointer", ctypes.pythonapi))


def _keep_forever(value: object) -> None:
    """PyTorch's static destructors use these objects after Python has cleared its modules."""
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(value))


def _torch_library(name: str) -> ctypes.CDLL:
    return ctypes.CDLL(str(Path(torch.__file__).parent / "lib" / name))


def _register_device_guard(device: torch.device) -> None:
    device_type = getattr(torch._C._autograd.DeviceType, device.type.upper())

    class Guard(torch._C._acc.DeviceGuard):
        def type_(self):
            return device_type

    guard = Guard()
    _keep_forever(guard)
    # Python may register a guard only for PrivateUse1, so it is moved from there.
    torch._C._acc.register_python_privateuseone_device_guard(guard)
    registry_type = ctypes.c_void_p * (_PRIVATE_USE_SLOT + 1)
    symbol = "_ZN3c104impl26device_guard_impl_registryE"
    registry = registry_type.in_dll(_torch_library("libc10.so"), symbol)
    registry[int(device_type)] = registry[_PRIVATE_USE_SLOT]
    registry[_PRIVATE_USE_SLOT] = None


def _hooks_vtable_pointer(device_type: str) -> ctypes.c_void_p:
    name = f"get{device_type.upper()}Hooks"
    symbol = f"_ZN2at6detail{len(name)}{name}Ev"
    get_hooks = ctypes.CFUNCTYPE(ctypes.c_void_p)((symbol, _torch_library("libtorch_cpu.so")))
    return ctypes.c_void_p.from_address(get_hooks())


def _hide_real_cuda() -> None:
    """Gives a build for CUDA the stub hooks of a build for the CPU, which call no driver."""
    library = _torch_library("libtorch_cpu.so")
    stubs = ctypes.c_void_p.in_dll(library, "_ZTVN2at18CUDAHooksInterfaceE")
    _hooks_vtable_pointer("cuda").value = ctypes.addressof(stubs) + _VTABLE_HEADER_BYTES


class _TimerEntry(ctypes.Structure):
    """The start of a node of the `std::unordered_map` with DDP's timers, by type of device."""

    _fields_ = (("next", ctypes.c_void_p), ("device_type", ctypes.c_int8))


def _hide_ddp_timer() -> None:
    """Files DDP's timer for CUDA, which records real events, under an unused type of device."""
    symbol = "_ZN4c10d13TimerRegistryEv"
    get_registry = ctypes.CFUNCTYPE(ctypes.c_void_p)((symbol, _torch_library("libtorch_cpu.so")))
    address = ctypes.c_void_p.from_address(get_registry() + _FIRST_NODE_OFFSET).value
    while address:
        entry = _TimerEntry.from_address(address)
        if entry.device_type == int(torch._C._autograd.DeviceType.CUDA):
            entry.device_type = _PRIVATE_USE_SLOT
        address = entry.next


def _report_as_available(device: torch.device) -> None:
    """Gives the device's stub hooks, which autograd asks, a virtual table that answers yes."""
    vtable_pointer = _hooks_vtable_pointer(device.type)
    vtable_type = ctypes.c_void_p * _VTABLE_SLOTS
    vtable = vtable_type.from_buffer_copy(
        vtable_type.from_address(vtable_pointer.value - _VTABLE_HEADER_BYTES)
    )
    _keep_forever(vtable)

    # Any C function that returns 1 will do, and this one does not need the interpreter's lock.
    functions = dict.fromkeys(_AVAILABILITY_SLOTS, ctypes.pythonapi.Py_IsInitialized)
    if device.type == "xpu":
        # DLPack asks which XPU owns an address. A device is a byte each for its type and index.
        first_xpu = int(torch._C._autograd.DeviceType.XPU)
        signature = ctypes.CFUNCTYPE(ctypes.c_uint16)
        functions[_XPU_DEVICE_FROM_POINTER_SLOT] = signature(lambda: first_xpu)
    _keep_forever(functions)
    for slot, function in functions.items():
        vtable[_VTABLE_HEADER_SLOTS + slot] = ctypes.cast(function, ctypes.c_void_p)
    vtable_pointer.value = ctypes.addressof(vtable) + _VTABLE_HEADER_BYTES


def _operators() -> Iterator[tuple[str, torch._ops.OpOverload]]:
    for full_name in torch._C._dispatch_get_all_op_names():
        namespace, _, overload_name = full_name.partition("::")
        name, _, overload = overload_name.partition(".")
        if namespace == "aten":
            yield full_name, getattr(getattr(torch.ops.aten, name), overload or "default")


def _is_composite(operator: torch._ops.OpOverload) -> bool:
    name = operator.overloadpacket.__name__
    return name in _COMPOSITE_OPERATORS or name.startswith("_foreach")
