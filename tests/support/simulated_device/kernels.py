"""Runs an operator on the device: checks it, accounts for it, and calls the CPU kernel."""

import functools
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

import torch
from torch import Tensor

from simulated_device import costs, hazard_log, host_copies, launches, memory
from simulated_device.ordering import Operation, Span
from simulated_device.rounding import ROUNDINGS
from simulated_device.state import lock, settings
from simulated_device.streams import current_stream

VIEWS = {
    "_reshape_alias",
    "as_strided",
    "is_set_to",
    "set_",
    "unfold",
    "view",
    "view_as_complex",
    "view_as_real",
}
ALLOCATIONS = {"empty", "empty_strided", "resize_"}
COPIES = {"copy_", "_foreach_copy_", "_to_copy"}
INDEXING = {"index", "index_put_", "_index_put_impl_"}
# The host needs a value, or the size of the result.
SYNCHRONIZING = {
    "_local_scalar_dense",
    "_unique2",
    "bincount",
    "equal",
    "masked_select",
    "nonzero",
    "repeat_interleave",
    "unique_consecutive",
    "unique_dim",
}

generator = torch.Generator()
"""The device's random numbers, which are independent of the CPU's."""

_CPU_KEYS = torch._C.DispatchKeySet(torch._C.DispatchKey.CPU)


class Transfer(NamedTuple):
    """A copy between the host and the device."""

    host: Tensor
    is_to_host: bool


class Kernel:
    """The device's implementation of one operator."""

    def __init__(self, operator: torch._ops.OpOverload) -> None:
        self._operator = operator
        self._name = operator.overloadpacket.__name__

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        if self._name in VIEWS:  # these compute only sizes and strides
            return self._operator.redispatch(_CPU_KEYS, *args, **kwargs)
        hazard_log.note_use()
        site = costs.call_site()
        if self._name == "resize_":
            return _resize(args[0], args[1], site)
        if self._name == "native_dropout":
            return _dropout(*args)

        arguments = dict(zip(self._schema, args, strict=False)) | kwargs
        inputs = _tensors(arguments.values())
        written = _tensors(value for key, value in arguments.items() if self._schema[key].is_write)
        self._check_devices(arguments, inputs, written)
        if self._name in ALLOCATIONS:
            return memory.allocate(self._compute(args, kwargs, {}), site)

        with lock:
            stream = current_stream()
            operation = stream.submit(site)
            log_accesses(inputs, written, operation)
            transfers = self._transfers(arguments, inputs)
            for host, is_to_host in transfers:
                host_copies.prepare(host, is_to_host, operation, stream.clock)

        aliases = {id(tensor): memory.on_host(tensor) for tensor in inputs}
        result = self._compute(args, kwargs, aliases)
        if self._name == "_to_copy" and _target(arguments).type == "cpu":
            if arguments.get("non_blocking") and not settings.is_mps:
                memory.pin(result)
            transfers = [Transfer(result, is_to_host=True)] if result.numel() else []
        else:
            result = _results_on_device(result, inputs, written, aliases, operation)

        if any(tensor.numel() for tensor in inputs + written) or not inputs:
            costs.count("launches", self._launches(args), site)
        for transfer in transfers:
            _account_for(transfer, bool(arguments.get("non_blocking")), operation)
        if self._synchronizes(inputs):
            stream.synchronize()
        return result

    @functools.cached_property
    def _schema(self) -> dict[str, torch.Argument]:
        return {argument.name: argument for argument in self._operator._schema.arguments}

    @functools.cached_property
    def _tensor_positions(self) -> list[int]:
        types = [str(argument.type) for argument in self._schema.values()]
        return [position for position, name in enumerate(types) if name == "Tensor"]

    def _check_devices(
        self, arguments: dict[str, Any], inputs: list[Tensor], written: list[Tensor]
    ) -> None:
        device = settings.device
        if arguments.get("generator") is not None:
            raise RuntimeError(
                f"Expected a '{device.type}' device type for generator but found 'cpu'"
            )
        if _target(arguments).index not in (None, 0):
            raise RuntimeError(f"{device.type.upper()} error: invalid device ordinal")
        if self._name in COPIES:
            return
        if self._name in INDEXING and not inputs[0].is_cpu:  # indices may be on the host
            inputs = _tensors([arguments.get("values")])
        # A CPU tensor without dimensions may be read as a number.
        operands = [tensor for tensor in inputs if tensor.dim() > 0] + written
        if any(tensor.is_cpu for tensor in operands):
            raise RuntimeError(
                "Expected all tensors to be on the same device, but found at least two devices, "
                f"{device} and cpu! (in {self._operator})"
            )

    def _transfers(self, arguments: dict[str, Any], inputs: list[Tensor]) -> list[Transfer]:
        """Returns the transfers from and to the CPU tensors among the arguments."""
        if self._name in ("copy_", "_foreach_copy_"):
            pairs = zip(_tensors([arguments["self"]]), _tensors([arguments["src"]]), strict=True)
            transfers = [
                Transfer(target if target.is_cpu else source, target.is_cpu)
                for target, source in pairs
                if target.is_cpu != source.is_cpu
            ]
        elif self._name == "_to_copy":
            transfers = [Transfer(each, False) for each in inputs if each.is_cpu]
        elif self._name in INDEXING:
            transfers = [Transfer(each, False) for each in inputs if each.is_cpu and each.dim() > 0]
        else:
            transfers = []
        return [transfer for transfer in transfers if transfer.host.numel() > 0]

    def _compute(self, args: tuple, kwargs: dict[str, Any], aliases: dict[int, Tensor]) -> Any:
        operator = self._operator
        positions = [position for position in self._tensor_positions if position < len(args)]
        if any(isinstance(args[position], int | float) for position in positions):
            # The dispatcher has unwrapped a number, so another overload has to take it.
            operator = operator.overloadpacket

        def alias_of(tensor: Tensor) -> Tensor:
            return aliases[id(tensor)]

        args = _map(alias_of, args)
        kwargs = {key: _map(alias_of, value) for key, value in kwargs.items()}
        for key, value in (("device", "cpu"), ("pin_memory", False), ("generator", generator)):
            if key in self._schema and self._schema[key].kwarg_only:
                kwargs[key] = value
        with torch.no_grad():
            result = ROUNDINGS[settings.rounding](self._name, args, kwargs)
            if result is NotImplemented:
                result = operator(*args, **kwargs)
        return result

    def _launches(self, args: tuple) -> int:
        if not self._name.startswith(("_foreach", "_fused")):
            return 1
        lists = [each for each in args if isinstance(each, list) and _tensors([each])]
        return launches.for_lists(self._name, lists) if lists else 1

    def _synchronizes(self, inputs: list[Tensor]) -> bool:
        if self._name not in INDEXING:
            return self._name in SYNCHRONIZING
        return any(index.dtype == torch.bool and not index.is_cpu for index in inputs[1:])


def _tensors(values: Iterable[Any]) -> list[Tensor]:
    tensors = []
    for value in values:
        if isinstance(value, Tensor):
            tensors.append(value)
        elif isinstance(value, list | tuple):
            tensors += _tensors(value)
    return tensors


def _map(function: Callable[[Tensor], Tensor], value: Any) -> Any:
    if isinstance(value, list | tuple):
        return type(value)([_map(function, each) for each in value])
    return function(value) if isinstance(value, Tensor) else value


def _target(arguments: dict[str, Any]) -> torch.device:
    return arguments.get("device") or settings.device


def log_accesses(tensors: list[Tensor], written: list[Tensor], operation: Operation) -> None:
    written_ids = {id(tensor) for tensor in written}
    with lock:
        for tensor in tensors:
            log = None if tensor.is_cpu else memory.access_log(tensor)
            if log is not None and tensor.numel() > 0:
                mode = "write" if id(tensor) in written_ids else "read"
                log.add(Span.of(tensor), mode, operation, current_stream().clock)


def _results_on_device(
    result: Any,
    inputs: list[Tensor],
    written: list[Tensor],
    aliases: dict[int, Tensor],
    operation: Operation,
) -> Any:
    """Replaces the CPU kernel's results by the arguments that they alias, or by new tensors."""
    allocated = []
    for tensor in written:
        alias = aliases[id(tensor)]
        if alias.shape != tensor.shape:  # the kernel has resized an `out` argument
            allocated.append(tensor.set_(memory.allocate(alias.clone(), operation.site)))
    originals = {id(aliases[id(tensor)]): tensor for tensor in inputs}

    def on_device(tensor: Tensor) -> Tensor:
        if id(tensor) not in originals:
            originals[id(tensor)] = memory.allocate(tensor, operation.site)
            allocated.append(originals[id(tensor)])
        return originals[id(tensor)]

    result = _map(on_device, result)
    log_accesses(allocated, allocated, operation)
    return result


def _account_for(transfer: Transfer, is_non_blocking: bool, operation: Operation) -> None:
    """Counts a transfer, and then waits for it or leaves it in flight."""
    host, is_to_host = transfer
    costs.count("to_host_bytes" if is_to_host else "to_device_bytes", host.nbytes, operation.site)
    # A tensor with gaps is copied through a temporary one in pageable memory.
    is_direct = Span.of(host).size == host.nbytes
    if not is_non_blocking:
        current_stream().synchronize()
    elif settings.is_mps and not is_to_host:
        # MPS reads the source later, and does not keep it alive.
        hazard_log.record("non-blocking copy from pageable memory to MPS", "", operation.site)
    elif is_direct and (settings.is_mps or memory.is_pinned(host)):
        with lock:
            host_copies.begin(host, is_to_host, operation)
            host_copies.finish_completed()  # another thread may have waited meanwhile
    elif is_to_host:
        # CUDA returns from a copy to pageable memory when it is complete. From a copy in the other
        # direction it returns when it has staged the source.
        current_stream().synchronize()


def _resize(tensor: Tensor, shape: list[int], site: str) -> Tensor:
    resized = torch.empty(shape, dtype=tensor.dtype, device="cpu")
    available_memory_bytes = (
        tensor.untyped_storage().nbytes() - tensor.storage_offset() * tensor.itemsize
    )
    if resized.nbytes <= available_memory_bytes:
        return tensor.as_strided_(shape, resized.stride())
    resized.view(-1)[: tensor.numel()] = memory.on_host(tensor).reshape(-1)
    return tensor.set_(memory.allocate(resized, site))


def _dropout(values: Tensor, probability: float, is_training: bool | None) -> tuple[Tensor, Tensor]:
    """The CPU kernel has no argument for a generator, so it would use the CPU's."""
    kept_share = 1.0 if is_training is False else 1 - probability
    mask = torch.empty_like(values, dtype=torch.bool).bernoulli_(kept_share)
    scale = 1 / kept_share if kept_share > 0 else 0.0
    return values * mask * scale, mask
