"""Checks that unpickling a checkpoint is safe, and takes memory in proportion to the file's size.

`torch.load(weights_only=True)` runs no foreign code, but a few bytes can still make it call
`bytearray(2**40)`, expand one element to a huge tensor, or nest shared tuples exponentially. This
module parses the pickle without executing it, and accepts only what `torch.save` writes.

That includes two checks that PyTorch lacks before version 2.10, where a file could otherwise
corrupt memory (CVE-2026-24747): items are set only in dicts, and storages have their true sizes.
"""

from __future__ import annotations

import math
import pickletools
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import torch

MAX_DEPTH = 100
MAX_EXPANSION = 16
"""Tied weights and repeated keys are stored once, so the contents may exceed the file's size."""
MIN_ELEMENT_LIMIT = 2**20

_CALLS = ("REDUCE", "NEWOBJ")
_MUTATIONS = {"APPEND": "list", "APPENDS": "list", "SETITEM": "dict", "SETITEMS": "dict"}
"""The kind of value that each of these opcodes may change."""
_ARGUMENT_KINDS = {
    "collections OrderedDict": [],
    "collections Counter": ["dict"],
    "__builtin__ set": ["list"],
    "__builtin__ complex": ["float", "float"],
    "torch Size": ["tuple"],
    "torch.serialization _get_layout": ["str"],
    "torch._utils _rebuild_sparse_tensor": ["REDUCE", "tuple"],
}
"""The functions that allocate little if their arguments are of these kinds."""
_HARMLESS_FUNCTIONS = (
    "torch device",
    "torch._utils _rebuild_parameter",
    "torch._utils _rebuild_wrapper_subclass",
)
_TENSOR_FUNCTIONS = (
    "torch._utils _rebuild_tensor_v2",
    "torch._utils _rebuild_tensor_v3",
    "torch._utils _rebuild_qtensor",
)


@dataclass(eq=False, slots=True)
class _Node:
    """A value that the pickle would create."""

    kind: str  # the type of a literal, or else the name of the opcode
    value: Any = None  # a number, a string, or the name of a global
    children: list[_Node] = field(default_factory=list)


def check_pickle(data: bytes, file_bytes: int, record_bytes: Callable[[str], int]) -> None:
    """Raises ValueError unless the pickle `data` of a file with `file_bytes` is safe to load.

    `record_bytes` returns the size of the file's record with a name.
    """
    max_values = MAX_EXPANSION * len(data)
    max_elements = max(MIN_ELEMENT_LIMIT, MAX_EXPANSION * file_bytes)
    values = 0
    elements = 0
    storages: dict[str, tuple[str, int]] = {}
    try:
        # A shared value is counted at each of its uses, as whatever traverses the state meets it.
        pending = [(_parse(data), 0)]
        while pending:
            node, depth = pending.pop()
            values += len(node.children)
            elements += _count_elements(node)
            if depth > MAX_DEPTH or values > max_values or elements > max_elements:
                raise ValueError("its contents are far larger than the file")
            if node.kind == "BINPERSID":
                _check_storage(node.children[0], storages, record_bytes)
            pending += [(child, depth + 1) for child in node.children]
    except (LookupError, TypeError):
        raise ValueError("it is not a valid pickle") from None


def _parse(data: bytes) -> _Node:
    """Returns the value of a pickle. Every value that it creates is reachable from that one."""
    stacks: list[list[_Node]] = [[]]  # each MARK begins a new one
    memo: dict[Any, _Node] = {}
    for opcode, argument, _ in pickletools.genops(data):
        name = opcode.name
        if name == "MARK":
            stacks.append([])
        elif name in ("BINPUT", "LONG_BINPUT"):
            memo[argument] = stacks[-1][-1]
        elif name in ("BINGET", "LONG_BINGET"):
            stacks[-1].append(memo[argument])
        elif name not in ("PROTO", "STOP"):
            _execute(opcode, argument, stacks)
    if len(stacks) != 1 or len(stacks[0]) != 1:
        raise ValueError("it creates values that it does not use")
    return stacks[0][0]


def _execute(opcode: pickletools.OpcodeInfo, argument: Any, stacks: list[list[_Node]]) -> None:
    """Replaces the operands of an opcode by its result."""
    operands = []
    count = len(opcode.stack_before)
    if pickletools.markobject in opcode.stack_before:
        operands = stacks.pop()
        count = opcode.stack_before.index(pickletools.markobject)
    for _ in range(count):
        operands.insert(0, stacks[-1].pop())

    if opcode.name in _MUTATIONS or opcode.name == "BUILD":
        result, *added = operands
        if opcode.name == "BUILD":
            _check_state(result, added[0])
        else:
            _check_container(result, _MUTATIONS[opcode.name])
        result.children += added
    else:
        kind = opcode.stack_after[0].name
        result = _Node(opcode.name if kind == "any" else kind, argument, operands)
    stacks[-1].append(result)


def _check_state(instance: _Node, state: _Node) -> None:
    # Setting the state of a tensor would change its shape.
    name = _creator(instance)
    has_metadata = name == "collections OrderedDict" and state.kind == "dict"
    if has_metadata:  # any other attribute could replace a method
        has_metadata = _keys(state) == ["_metadata"]
    if not has_metadata and not _is_registered(name):
        raise ValueError("it changes an object after creating it")


def _check_tensor_attributes(state: _Node) -> None:
    """Raises ValueError unless `state` only adds attributes that a tensor does not have."""
    parts = state.children if state.kind == "tuple" else [state]  # a tuple also has the slots
    for part in parts:
        if part.kind not in ("dict", "None"):
            raise ValueError("it has a malformed tensor")
        if any(hasattr(torch.Tensor, key) for key in _keys(part)):
            raise ValueError("it changes an object after creating it")


def _keys(mapping: _Node) -> list[Any]:
    return [key.value for key in mapping.children[::2]]


def _check_container(container: _Node, expected_kind: str) -> None:
    is_ordered_dict = _creator(container) == "collections OrderedDict"
    kind = "dict" if is_ordered_dict else container.kind
    if kind != expected_kind:
        raise ValueError(f"it adds items to something other than a {expected_kind}")


def _check_storage(
    description: _Node, known: dict[str, tuple[str, int]], record_bytes: Callable[[str], int]
) -> None:
    """Raises ValueError unless a storage has the size of its record. Adds it to `known`."""
    if description.kind != "tuple" or len(description.children) != 5:
        raise ValueError("it has a malformed storage")
    _, storage_type, key, _, elements = description.children
    # PyTorch would read the same record again for each key that continues after a NUL character.
    if storage_type.kind != "GLOBAL" or key.kind != "str" or not key.value.isdecimal():
        raise ValueError("it has a malformed storage")
    layout = storage_type.value, _size(elements)

    # PyTorch reads each record once, with the type and the size of its first use.
    if key.value in known:
        is_valid = known[key.value] == layout
    else:
        declared_bytes = _size(elements) * _element_bytes(storage_type.value)
        is_valid = declared_bytes == record_bytes(f"data/{key.value}")
    if not is_valid:
        raise ValueError("a storage does not have the size of its record")
    known[key.value] = layout


def _element_bytes(storage_type: str) -> int:
    if storage_type == "torch.storage UntypedStorage":
        return 1
    return torch.serialization.StorageType(storage_type.removeprefix("torch ")).dtype.itemsize


def _count_elements(node: _Node) -> int:
    """Returns the characters or tensor elements of a value, without those of its children."""
    if node.kind in _CALLS:
        return _check_call(node.children[0], node.children[1])
    if node.kind != "GLOBAL" and isinstance(node.value, str):
        return len(node.value)
    return 0


def _check_call(function: _Node, arguments: _Node) -> int:
    """Returns the elements that a call creates. Raises ValueError if they are not known."""
    if function.value == "torch._tensor _rebuild_from_type_v2":  # a subclass wraps another call
        function, _, arguments, state = arguments.children
        _check_tensor_attributes(state)
    if function.kind != "GLOBAL" or arguments.kind != "tuple":
        raise ValueError("it has a malformed call")
    name = function.value
    values = arguments.children
    if name in _TENSOR_FUNCTIONS:
        return _count_tensor_elements(*values[:4])

    if name == "_codecs encode":  # this is how bytes are pickled
        is_bounded = values[1].value == "latin1"
    elif name == "__builtin__ bytearray":
        is_bounded = all(_creator(value) == "_codecs encode" for value in values)
    elif name in _ARGUMENT_KINDS:
        is_bounded = [value.kind for value in values] == _ARGUMENT_KINDS[name]
    else:
        is_bounded = name in _HARMLESS_FUNCTIONS or _is_registered(name)
    if not is_bounded:
        raise ValueError(f"it calls {name!r}, which could allocate any amount of memory")
    return 0


def _count_tensor_elements(storage: _Node, offset: _Node, shape: _Node, strides: _Node) -> int:
    """Returns the elements of a tensor. Raises ValueError if it would enlarge its storage."""
    kinds = [storage.kind, shape.kind, strides.kind]
    if kinds != ["BINPERSID", "tuple", "tuple"] or len(shape.children) > MAX_DEPTH:
        raise ValueError("it has a malformed tensor")
    sizes = [_size(size) for size in shape.children]
    last = _size(offset)
    for size, stride in zip(sizes, strides.children, strict=True):
        last += (size - 1) * _size(stride)
    # The description of a storage ends with its size, which `_check_storage` verifies.
    if all(sizes) and last >= _size(storage.children[0].children[-1]):
        raise ValueError("a tensor is larger than its storage")
    return math.prod(sizes)


def _creator(node: _Node) -> str | None:
    """Returns the name of the function or class whose call creates a value, if any."""
    if node.kind not in _CALLS:
        return None
    return node.children[0].value


def _size(node: _Node) -> int:
    if node.kind != "int" or node.value < 0:
        raise ValueError("it has a size that is not a natural number")
    return node.value


def _is_registered(name: object) -> bool:
    """Returns whether this process trusts a global, by `torch.serialization.add_safe_globals`."""
    paths = set()
    for entry in torch.serialization.get_safe_globals():
        if isinstance(entry, tuple):  # registered under another name
            paths.add(entry[1])
        else:
            paths.add(f"{entry.__module__}.{entry.__qualname__}")
    return str(name).replace(" ", ".") in paths
