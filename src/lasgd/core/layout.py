"""The flat vector of everything that is averaged, and how it is cut into fragments.

The vector holds, in this order, the trainable parameters of the vector's own precision, the trainable parameters of a
lower precision (bf16 in a float32 vector), and the floating-point buffers. Those that hold infinity have no mean and
stay out: masks, or a best loss that is not known yet. Offsets follow the tensors' logical order, not their memory
format, so ranks agree on every element's place. The vector is cut between rows of a tensor's first dimension, because a
range of rows is a view whatever the strides are.
"""

from __future__ import annotations

import hashlib
import itertools
import json
from collections.abc import Hashable, Iterator
from dataclasses import dataclass
from enum import IntEnum

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from lasgd.errors import ConfigurationError

HUGE = 1e30
"""What is larger counts as infinite, because masks may hold the lowest number of float32 or bfloat16 instead."""


class Section(IntEnum):
    """The three parts of the vector, in their order."""

    EXACT = 0  # parameters of the vector's precision
    LOW_PRECISION = 1  # parameters of a lower precision: the residual keeps what rounding them loses
    BUFFER = 2  # floating-point buffers: the mean replaces them


@dataclass(frozen=True, eq=False)
class TensorSlot:
    """One tensor of the model and its place in the vector."""

    name: str
    owner: nn.Module
    key: str
    section: Section
    begin: int
    end: int

    def tensor(self) -> Tensor:
        """Returns the model's tensor. Looks it up each time, because the model's code may put another in its place.

        Raises ConfigurationError if it is gone.
        """
        for tensors in (self.owner._parameters, self.owner._buffers):
            if (found := tensors.get(self.key)) is not None:
                return found
        raise ConfigurationError(
            f"{self.name!r} has been renamed or removed since lasgd.attach was called (pruning and other "
            "reparametrisations do that), and cannot be averaged any more. Attach after changing the model"
        )


@dataclass(frozen=True, eq=False)
class RowRange:
    """The rows of one tensor that lie in a fragment."""

    place: TensorSlot
    first_row: int
    n_rows: int
    is_whole: bool
    begin: int  # offsets in the whole vector
    end: int

    def live(self) -> Tensor:
        """Returns a view of these rows in the model."""
        return self.of(self.place.tensor())

    def of(self, tensor: Tensor) -> Tensor:
        """Returns a view of these rows in a tensor of the same shape."""
        return tensor if self.is_whole else tensor.narrow(0, self.first_row, self.n_rows)


@dataclass(frozen=True, eq=False)
class Fragment:
    """A part of the vector that is averaged in one round: elements `begin` to `end`."""

    index: int
    begin: int
    end: int
    rows: tuple[RowRange, ...]

    @property
    def size(self) -> int:
        """Number of elements."""
        return self.end - self.begin

    def overlaps(self, other: Fragment) -> bool:
        """The two have elements in common, which they can if the vector was cut anew between them."""
        return self.begin < other.end and other.begin < self.end


class Layout:
    """Where each averaged tensor of `model` lies in the vector."""

    def __init__(self, model: nn.Module):
        parameters, buffers, frozen = _averaged_tensors(model)
        if not parameters:
            raise ConfigurationError("the model has no trainable floating-point parameter; there is nothing to average")
        _check_separate(parameters + buffers)
        self.device = _one_device(parameters + buffers)
        if self.device.type not in ("cpu", "cuda"):
            raise ConfigurationError(f"the model lies on device {self.device}; lasgd averages models on cpu or cuda")
        self.dtype = torch.float64 if any(p[3].dtype == torch.float64 for p in parameters) else torch.float32
        self.frozen: tuple[nn.Parameter, ...] = tuple(frozen)

        exact = [p for p in parameters if p[3].dtype == self.dtype]
        coarse = [p for p in parameters if p[3].dtype != self.dtype]
        places, offset = [], 0
        for section, members in ((Section.EXACT, exact), (Section.LOW_PRECISION, coarse), (Section.BUFFER, buffers)):
            for name, owner, key, tensor in members:
                places.append(TensorSlot(name, owner, key, section=section, begin=offset, end=offset + tensor.numel()))
                offset += tensor.numel()
        self.slots: tuple[TensorSlot, ...] = tuple(places)
        self.size = offset
        """Elements of the vector."""

    def cut(self, fragments: int) -> list[Fragment]:
        """Cuts the vector into `fragments` parts of about equal size, or into fewer if rows are too long for that."""
        if fragments < 1:
            raise ConfigurationError(f"fragments must be at least 1, got {fragments}")
        cuts = [0]
        for k in range(1, fragments):
            at = self._nearest_row(round(k * self.size / fragments))
            if cuts[-1] < at < self.size:
                cuts.append(at)
        cuts.append(self.size)
        return [
            Fragment(index, begin, end, rows=tuple(self.rows_within(begin, end)))
            for index, (begin, end) in enumerate(itertools.pairwise(cuts))
        ]

    def _nearest_row(self, at: int) -> int:
        place = next((place for place in self.slots if at < place.end), self.slots[-1])
        row = _row_size(place.tensor())
        return place.begin + round((at - place.begin) / row) * row

    def rows_within(self, begin: int, end: int) -> Iterator[RowRange]:
        """Yields the rows of all tensors between two offsets, which lie between rows."""
        for place in self.slots:
            first, last = max(begin, place.begin), min(end, place.end)
            if first >= last:
                continue
            row = _row_size(place.tensor())
            yield RowRange(
                place,
                first_row=(first - place.begin) // row,
                n_rows=(last - first) // row,
                is_whole=(first, last) == (place.begin, place.end),
                begin=first,
                end=last,
            )

    def state_dict(self, model: nn.Module, vector: Tensor | None, copies_frozen: bool = False) -> dict[str, Tensor]:
        """Returns the model's state dict. A `vector` (D,) replaces the values of the averaged tensors.

        The caller owns its tensors, which are copies. Only frozen parameters, which may be large, are the model's own
        unless `copies_frozen`: read them at once, and change nothing in them.
        """
        averaged = {memory_key(place.tensor()): place for place in self.slots}
        lent = set() if copies_frozen else {memory_key(parameter) for parameter in self.frozen} - averaged.keys()
        copies: dict[Hashable, Tensor] = {}  # tied tensors stay tied
        state = {}
        for name, tensor in model.state_dict(keep_vars=True).items():
            if not isinstance(tensor, Tensor):
                continue
            key = memory_key(tensor)
            if key not in copies:
                copy, place = tensor.detach() if key in lent else tensor.detach().clone(), averaged.get(key)
                if vector is not None and place is not None:
                    local_tensor(copy).copy_(vector[place.begin : place.end].view(local_tensor(tensor).shape))
                copies[key] = copy
            state[name] = copies[key]
        return state

    def names(self, model: nn.Module) -> dict[str, TensorSlot]:
        """Returns each averaged tensor's place by its name in the model's state dict; tied tensors have several."""
        averaged = {memory_key(place.tensor()): place for place in self.slots}
        tensors = model.state_dict(keep_vars=True).items()
        keys = {name: memory_key(tensor) for name, tensor in tensors if isinstance(tensor, Tensor)}
        return {name: averaged[key] for name, key in keys.items() if key in averaged}

    def describe(self) -> list[tuple[str, list[int], str]]:
        """Returns name, shape and dtype of every averaged tensor, in the vector's order, which all ranks must share."""
        return [described(place.name, place.tensor()) for place in self.slots]

    def digest(self) -> str:
        """Returns the SHA-256 of `describe()`."""
        return hashlib.sha256(json.dumps(self.describe()).encode()).hexdigest()

    def content_digest(self) -> str:
        """Returns the SHA-256 of the averaged values, each tensor in its own dtype and logical order."""
        sha = hashlib.sha256()
        for place in self.slots:
            values = place.tensor().detach().contiguous().cpu()
            sha.update(values.view(-1).view(torch.uint8).numpy().tobytes())
        return sha.hexdigest()


def _averaged_tensors(model: nn.Module):
    """Returns the trainable parameters, the persistent floating-point buffers to average, and the frozen parameters.

    The first two are lists of (name, owner, key, tensor), in which tied tensors come once.
    """
    parameters, buffers, frozen, seen = [], [], [], set()
    for prefix, owner in model.named_modules():
        persistent = {key: b for key, b in owner._buffers.items() if key not in owner._non_persistent_buffers_set}
        for key, tensor in [*owner._parameters.items(), *persistent.items()]:
            name = f"{prefix}.{key}" if prefix else key
            if tensor is None:
                continue
            if is_lazy(tensor):
                raise ConfigurationError(f"{name!r} is lazy; run one forward pass before attach")
            if memory_key(tensor) in seen:
                continue
            seen.add(memory_key(tensor))
            if key in persistent:
                if tensor.is_floating_point() and not _has_infinity(tensor):
                    buffers.append((name, owner, key, tensor))
            elif not tensor.requires_grad:
                frozen.append(tensor)
            elif not tensor.is_floating_point():
                raise ConfigurationError(
                    f"parameter {name!r} is {tensor.dtype}; only real floating-point parameters are averaged"
                )
            elif type(tensor.data) is not Tensor:
                raise ConfigurationError(
                    f"parameter {name!r} is a {type(tensor.data).__name__}, but lasgd averages plain tensors. Every "
                    "rank must hold the whole model, or fully_shard must shard it over the ranks of one node "
                    "(docs/how-to/multi-gpu.md)"
                )
            else:
                parameters.append((name, owner, key, tensor))
    return [p for p in parameters if p[3].numel()], [b for b in buffers if b[3].numel()], frozen


def described(name: str, tensor: Tensor) -> tuple[str, list[int], str]:
    """Returns name, shape and dtype of a tensor, for ranks to compare."""
    return name, list(tensor.shape), str(tensor.dtype).removeprefix("torch.")


def local_tensor(tensor: Tensor) -> Tensor:
    """Returns this rank's shard of a tensor that ranks share out (a DTensor), and any other as it is."""
    return getattr(tensor, "_local_tensor", tensor)


def memory_key(tensor: Tensor) -> Hashable:
    """Returns a key that is equal for tied tensors: different objects with the same elements in memory."""
    tensor = local_tensor(tensor)
    if type(tensor.data) is not Tensor or tensor.data_ptr() == 0:
        return id(tensor)
    return tensor.data_ptr(), tensor.shape, tensor.stride(), tensor.dtype


def check_not_expanded(name: str, tensor: Tensor) -> None:
    """Raises ConfigurationError for an expanded tensor, several elements of which are the same memory."""
    if any(size > 1 and stride == 0 for size, stride in zip(tensor.shape, tensor.stride(), strict=True)):
        raise ConfigurationError(
            f"{name!r} {tuple(tensor.shape)} is expanded: several of its elements are the same memory, and cannot be "
            "averaged one by one. Store a copy (.clone()), or register it with persistent=False"
        )


def _check_separate(tensors) -> None:
    """Raises ConfigurationError for tensors that overlap in memory, because the overlap would be corrected twice."""
    end, before = 0, ""
    for name, _, _, tensor in sorted(tensors, key=lambda averaged: averaged[3].data_ptr()):
        check_not_expanded(name, tensor)
        begin = tensor.data_ptr()
        if begin < end:
            raise ConfigurationError(
                f"{before!r} and {name!r} share a part of their memory, which would be averaged twice. Tie whole "
                "tensors, or give each its own memory"
            )
        last = sum((size - 1) * stride for size, stride in zip(tensor.shape, tensor.stride(), strict=True))
        if begin:
            end, before = begin + (last + 1) * tensor.element_size(), name


def _one_device(tensors) -> torch.device:
    devices = {tensor.device for _, _, _, tensor in tensors}
    if len(devices) > 1:
        raise ConfigurationError(
            f"the model's tensors lie on {len(devices)} devices ({', '.join(sorted(map(str, devices)))}); "
            "lasgd needs one device per rank"
        )
    return devices.pop()


def _has_infinity(buffer: Tensor) -> bool:
    return not buffer.is_meta and bool((buffer.detach().abs() > HUGE).any())


def _row_size(tensor: Tensor) -> int:
    return tensor.numel() if tensor.dim() == 0 else tensor.numel() // tensor.shape[0]
