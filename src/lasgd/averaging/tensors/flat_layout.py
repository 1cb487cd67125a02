"""Maps a model's averaged tensors to one flat vector, and partitions that vector into fragments.

The vector holds the trainable parameters and then the floating-point buffers. Buffers that are more
precise than the vector or contain infinity, such as attention masks, are excluded, and so are the
singular vectors of spectral normalization.

Offsets depend neither on a tensor's memory format nor on its precision, so they are equal on all
ranks. Fragment boundaries fall between rows (indices of the first dimension), because a range of
rows is a view for any strides. A complex tensor takes two elements per number, as in
`torch.view_as_real`.
"""

from __future__ import annotations

import copy
import hashlib
import itertools
import math
from collections.abc import Container, Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import IntEnum
from functools import cached_property
from operator import getitem, methodcaller
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from lasgd.errors import ConfigurationError
from lasgd.system import devices
from lasgd.system.devices import common_dtype_name
from lasgd.system.torch_distributed import local_tensor

MAX_FINITE = 1e30
"""Magnitudes above this count as infinite, because masks often hold `torch.finfo(dtype).min`
instead of -inf."""


class Section(IntEnum):
    """The three kinds of tensor in the flat vector."""

    EXACT = 0  # parameters of the vector's precision
    LOW_PRECISION = 1  # parameters of a lower precision: the residual keeps their rounding error
    # buffers get no outer momentum and are never sent in the sparse format
    BUFFER = 2


class _ModelTensor(NamedTuple):
    """A parameter or buffer, and where the model keeps it."""

    name: str
    owner: nn.Module
    key: str  # its name within `owner`
    tensor: Tensor


@dataclass(frozen=True, eq=False)
class TensorSlot:
    """One parameter or buffer of the model and its range of offsets in the flat vector."""

    name: str
    owner: nn.Module
    key: str
    section: Section
    begin: int
    end: int
    # These four fields describe `values` when the layout was made. They are stored, because the
    # communicator must not read the model.
    shape: torch.Size
    dtype: torch.dtype
    device: torch.device
    is_contiguous: bool
    stand_ins: dict[str, Tensor]  # the layout's

    def tensor(self) -> Tensor:
        """Returns the parameter or buffer. Raises ConfigurationError if it has been removed."""
        # It is looked up on each call, because the module may have reassigned it.
        for tensors in (self.owner._parameters, self.owner._buffers):
            if (tensor := tensors.get(self.key)) is not None:
                return tensor
        raise ConfigurationError(
            f"{self.name!r} has been renamed or removed since lasgd.attach was called (pruning and "
            "other reparametrizations do that), and cannot be averaged any more. Attach after "
            "changing the model"
        )

    def values(self) -> Tensor:
        """Returns the real-valued view of `tensor` that is averaged. Training thread only.

        For a buffer that `is_local`, it returns a placeholder. Raises ConfigurationError for a
        resized parameter.
        """
        if self.section is Section.BUFFER:
            self._keep_writable()
            if self.name in self.stand_ins:
                return self.stand_ins[self.name]
        values = real_view(self.tensor())
        if values.shape == self.shape:
            return values
        if self.section is Section.BUFFER:
            return self._placeholder
        raise ConfigurationError(
            f"{self.name!r} has changed its shape since lasgd.attach was called, from "
            f"{tuple(self.shape)} to {tuple(values.shape)}, and cannot be averaged any more. "
            "Attach after changing the model"
        )

    @torch.inference_mode(False)
    def keep_local(self) -> None:
        """Stops averaging a buffer. A copy takes its place in the rounds. Training thread only."""
        self.stand_ins[self.name] = self.values().detach().clone()

    def _keep_writable(self) -> None:
        """Replaces an expanded or inference-mode buffer with a writable copy."""
        buffer = self.tensor()
        if self.dtype.is_floating_point and not buffer.is_floating_point():
            raise ConfigurationError(
                f"{self.name!r} has changed from {self.dtype} to {buffer.dtype} since lasgd.attach "
                "was called. Register the buffer with the type that it has during training"
            )
        is_expanded = 0 in buffer.stride() and not buffer.is_contiguous()
        if is_expanded or buffer.is_inference():
            with torch.inference_mode(False):
                self.owner._buffers[self.key] = buffer.clone()

    def view_in(self, vector: Tensor) -> Tensor:
        """Returns this tensor's part of a flat `vector` in its shape, as a view unless complex."""
        values = vector[self.begin : self.end].view(self.shape)
        if self.tensor().is_complex():
            return torch.complex(*values.unbind(-1))
        return values

    @property
    def is_statistic(self) -> bool:
        """Whether the tensor is a running statistic of a normalization layer."""
        return self.section is Section.BUFFER and hasattr(self.owner, "track_running_stats")

    @property
    def is_local(self) -> bool:
        """Whether the tensor is no longer averaged, after `keep_local` or because it was resized.

        Quantization scales, for example, are resized.
        """
        return self.name in self.stand_ins or real_view(self.tensor()).shape != self.shape

    @property
    def row_size(self) -> int:
        """The number of elements per index of the first dimension."""
        return self.shape[1:].numel()

    @cached_property
    def _placeholder(self) -> Tensor:
        return torch.zeros(self.shape, dtype=self.dtype, device=self.device)


class MemoryWatch:
    """Tells whether views of some tensors are still valid. Training thread only.

    It is queried at every step, so its loops over the tensors run no Python code.
    """

    def __init__(self, slots: Sequence[TensorSlot]):
        self._slots = slots
        self._owners = [slot.owner for slot in slots]
        self._keys = [slot.key for slot in slots]
        self._holders: list[str] = []  # the attribute of each owner that holds the tensor
        self._stand_ins = slots[0].stand_ins if slots else {}
        self._recorded: list[int] | None = None

    def record(self) -> None:
        """Records the memory of the tensors, after their views have been created."""
        self._holders = [
            "_parameters" if slot.key in slot.owner._parameters else "_buffers"
            for slot in self._slots
        ]
        self._recorded = self._read()

    def has_changed(self) -> bool:
        """Returns whether a tensor was replaced, resized, removed or made local since `record`."""
        try:
            return self._read() != self._recorded
        except (KeyError, AttributeError):
            return True

    def _read(self) -> list[int]:
        holders = map(getattr, self._owners, self._holders)
        tensors = list(map(getitem, holders, self._keys))
        addresses = map(methodcaller("data_ptr"), tensors)
        return [*addresses, *map(methodcaller("numel"), tensors), len(self._stand_ins)]


@dataclass(frozen=True, eq=False)
class TensorRowRange:
    """The slice of one tensor, along its first dimension, that belongs to a fragment."""

    slot: TensorSlot
    first_row: int
    n_rows: int
    is_whole: bool
    begin: int  # offsets in the whole vector
    end: int

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape of this row range."""
        if self.is_whole:
            return tuple(self.slot.shape)
        return (self.n_rows, *self.slot.shape[1:])

    def live(self) -> Tensor:
        """Returns a view of this row range in the model's current tensor."""
        # Detached, it holds no reference to the tensor, which would count as a use by autograd.
        return self.view(self.slot.values().detach())

    def view(self, tensor: Tensor) -> Tensor:
        """Returns a view of this row range in `tensor`, which is shaped like the model's."""
        if self.is_whole:
            return tensor
        return tensor.narrow(0, self.first_row, self.n_rows)


@dataclass(frozen=True, eq=False)
class ModelFragment:
    """The range `begin` to `end` of the flat vector, which is averaged in one round."""

    index: int
    begin: int
    end: int
    rows: tuple[TensorRowRange, ...]

    @property
    def size(self) -> int:
        """The number of elements in the fragment."""
        return self.end - self.begin

    @property
    def buffer_size(self) -> int:
        """The number of the fragment's elements that belong to buffers, which come last."""
        buffers = [rows for rows in self.rows if rows.slot.section is Section.BUFFER]
        return sum(rows.end - rows.begin for rows in buffers)


class FlatLayout:
    """The position of each averaged parameter and buffer of `model` in one flat vector."""

    def __init__(self, model: nn.Module, optimized: Iterable[Tensor] | None = None):
        """Lays out the buffers and the trainable parameters, limited to `optimized` if given."""
        self.local = local_names(model)
        """The names of the tensors of which every rank keeps its own values."""
        self.stand_ins: dict[str, Tensor] = {}
        """What is averaged in place of each buffer that has been made local since, by name."""
        self._parameters, buffers = _model_tensors(model, self.local)
        parameters = _trained_parameters(self._parameters, optimized)
        if not parameters:
            raise ConfigurationError(
                "the model has no trainable floating-point parameter; there is nothing to average"
            )
        has_double = any(p.tensor.dtype in (torch.float64, torch.complex128) for p in parameters)
        self.dtype = torch.float64 if has_double else torch.float32
        # A timestamp in a float64 buffer would be rounded.
        self._buffers = [b for b in buffers if b.tensor.element_size() <= self.dtype.itemsize]
        self._initial_shapes: dict[str, torch.Size] = {}
        self._initial_names = {p.name for p in parameters}
        self._previous: FlatLayout | None = None
        self._place(())

    def _place(self, added: Iterable[str]) -> None:
        self.added = sorted(added)
        """The names of the parameters that were added after the start."""
        names = self._initial_names.union(self.added)
        parameters = []
        for parameter in self._parameters:
            if parameter.name in names:
                # The module may have reassigned the parameter since the first layout was made.
                current = parameter.owner._parameters.get(parameter.key)
                parameters.append(
                    parameter if current is None else parameter._replace(tensor=current)
                )

        _check_parameters(parameters)
        _check_no_overlap(parameters + self._buffers)
        self.device = _common_device(parameters + self._buffers)
        devices.check_supported(self.device)

        self.frozen = {p.name: p.tensor for p in self._parameters if p.name not in names}
        """The parameters that are not averaged, by name."""
        self.slots = self._create_slots(parameters)
        self.slot_names = [slot.name for slot in self.slots]
        self.size = self.slots[-1].end
        """The number of elements in the flat vector, written D in shapes."""

    def _create_slots(self, parameters: list[_ModelTensor]) -> tuple[TensorSlot, ...]:
        """Assigns consecutive offsets to the `parameters` and then to the buffers."""
        tensors = [(self._section_of(parameter), parameter) for parameter in parameters]
        tensors += [(Section.BUFFER, buffer) for buffer in self._buffers]

        slots = []
        offset = 0
        for section, (name, owner, key, tensor) in tensors:
            values = real_view(tensor)
            # A buffer keeps its place in a later layout, even if it has been resized since.
            shape = self._initial_shapes.setdefault(name, values.shape)
            slot = TensorSlot(
                name=name,
                owner=owner,
                key=key,
                section=section,
                begin=offset,
                end=offset + shape.numel(),
                shape=shape,
                dtype=values.dtype,
                device=values.device,
                is_contiguous=values.is_contiguous(),
                stand_ins=self.stand_ins,
            )
            slots.append(slot)
            offset = slot.end
        return tuple(slots)

    def _section_of(self, parameter: _ModelTensor) -> Section:
        if parameter.tensor.dtype.to_real() == self.dtype:
            return Section.EXACT
        return Section.LOW_PRECISION

    def with_added(self, added: Iterable[str]) -> FlatLayout:
        """Returns a layout with the parameters `added`, besides those averaged from the start."""
        layout = copy.copy(self)
        layout._previous = self
        layout._place(added)
        return layout

    def of(self, vector: Tensor) -> FlatLayout:
        """Returns the layout of a flat `vector`: `self`, or a layout from before `with_added`."""
        if vector.numel() == self.size:
            return self
        assert self._previous is not None, "the vector holds other parameters than this layout"
        return self._previous.of(vector)

    @torch.no_grad()
    def convert(
        self,
        vector: Tensor,
        source: FlatLayout,
        out: Tensor,
        added: Mapping[str, Tensor] | None = None,
    ) -> Tensor:
        """Copies `vector` of the layout `source` into `out`, which has this layout.

        Tensors that `source` lacks come from `added`. Without `added`, their part of `out` is
        unchanged.
        """
        places = {slot.name: slot for slot in source.slots}
        for slot in self.slots:
            if (old := places.get(slot.name)) is not None:
                out[slot.begin : slot.end].copy_(vector[old.begin : old.end])
            elif added is not None:
                out[slot.begin : slot.end].view(slot.shape).copy_(real_view(added[slot.name]))
        return out

    def cut(self, fragments: int) -> list[ModelFragment]:
        """Partitions the vector into `fragments` ranges of similar size, or fewer for long rows."""
        if fragments < 1:
            raise ConfigurationError(f"fragments must be at least 1, got {fragments}")
        return self._cut_range(0, self.size, fragments)

    def split(self, fragment: ModelFragment, size: int) -> list[ModelFragment]:
        """Partitions a `fragment` into ranges that exceed `size` by at most one row."""
        return self._cut_range(fragment.begin, fragment.end, math.ceil(fragment.size / size))

    def _cut_range(self, first: int, last: int, count: int) -> list[ModelFragment]:
        boundaries = [first]
        for k in range(1, count):
            offset = self._nearest_row(first + round(k * (last - first) / count))
            if boundaries[-1] < offset < last:
                boundaries.append(offset)
        boundaries.append(last)
        return [
            ModelFragment(index, begin, end, rows=tuple(self.rows_within(begin, end)))
            for index, (begin, end) in enumerate(itertools.pairwise(boundaries))
        ]

    def _nearest_row(self, offset: int) -> int:
        slot = next((slot for slot in self.slots if offset < slot.end), self.slots[-1])
        row = slot.row_size
        return slot.begin + round((offset - slot.begin) / row) * row

    def rows_within(self, begin: int, end: int) -> Iterator[TensorRowRange]:
        """Yields each tensor's row range between two offsets, which must be row boundaries."""
        for slot in self.slots:
            first = max(begin, slot.begin)
            last = min(end, slot.end)
            if first >= last:
                continue
            row = slot.row_size
            yield TensorRowRange(
                slot,
                first_row=(first - slot.begin) // row,
                n_rows=(last - first) // row,
                is_whole=(first, last) == (slot.begin, slot.end),
                begin=first,
                end=last,
            )

    def state_dict(
        self, model: nn.Module, vector: Tensor | None, copies_frozen: bool = False
    ) -> dict[str, Tensor]:
        """Returns a copy of the model's state dict, with the averaged tensors from a flat `vector`.

        Without a `vector`, all values are the model's. Frozen parameters, which may be large, are
        copied only with `copies_frozen`. Otherwise they alias the model's and must not be modified.
        """
        layout = self if vector is None else self.of(vector)
        averaged = {memory_key(slot.tensor()): slot for slot in layout.slots}
        aliased = set()
        if not copies_frozen:
            aliased = set(map(memory_key, self.frozen.values())) - averaged.keys()

        copies: dict[Hashable, Tensor] = {}  # so that tied tensors stay tied
        state = {}
        for name, tensor in model.state_dict(keep_vars=True).items():
            if not isinstance(tensor, Tensor):
                continue
            key = memory_key(tensor)
            if key not in copies:
                values = tensor.detach()
                if key not in aliased:
                    values = values.clone()
                slot = averaged.get(key)
                if vector is not None and slot is not None and not slot.is_local:
                    values.copy_(slot.view_in(vector))
                copies[key] = values
            state[name] = copies[key]
        return state

    def names(self, model: nn.Module) -> dict[str, TensorSlot]:
        """Returns each averaged tensor's place in the flat vector by state dict key.

        Tied tensors have several keys.
        """
        averaged = {memory_key(slot.tensor()): slot for slot in self.slots}
        tensors = model.state_dict(keep_vars=True).items()
        keys = {name: memory_key(tensor) for name, tensor in tensors if isinstance(tensor, Tensor)}
        return {name: averaged[key] for name, key in keys.items() if key in averaged}

    def describe(self) -> list[tuple[str, list[int], str]]:
        """Returns the name, shape and dtype of every averaged tensor, in order.

        The result must be equal on all ranks.
        """
        return [(slot.name, list(slot.shape), common_dtype_name(slot.dtype)) for slot in self.slots]

    def content_digest(self) -> str:
        """Returns the SHA-256 of the averaged tensors, each in its dtype and logical order."""
        sha = hashlib.sha256()
        for slot in self.slots:
            # A copy, because `numpy` would make the tensor's storage unresizable.
            tensor = slot.tensor().detach()
            values = tensor.to("cpu", memory_format=torch.contiguous_format, copy=True)
            sha.update(values.view(-1).view(torch.uint8).numpy().data)
        return sha.hexdigest()


def local_names(model: nn.Module) -> set[str]:
    """Returns the names of the tensors that DistributedDataParallel would never synchronize."""
    names = set()
    for prefix, module in model.named_modules():
        for name in getattr(module, "_ddp_params_and_buffers_to_ignore", ()):
            names.add(f"{prefix}.{name}".lstrip("."))
    return names


def check_not_lazy(model: nn.Module) -> None:
    """Raises ConfigurationError if a lazy module has not created its tensors yet."""
    for name, tensor in itertools.chain(model.named_parameters(), model.named_buffers()):
        if is_lazy(tensor):
            raise ConfigurationError(f"{name!r} is lazy; run one forward pass before attach")


def _model_tensors(
    model: nn.Module, local: Container[str]
) -> tuple[list[_ModelTensor], list[_ModelTensor]]:
    """Returns the parameters and the buffers that can be averaged, except the `local` ones.

    Tied tensors come once, under their first name.
    """
    check_not_lazy(model)
    parameters = []
    buffers = []
    seen = set()
    for prefix, owner in model.named_modules():
        transient = owner._non_persistent_buffers_set
        persistent = {key: b for key, b in owner._buffers.items() if key not in transient}
        for key, tensor in [*owner._parameters.items(), *persistent.items()]:
            name = f"{prefix}.{key}" if prefix else key
            if tensor is None:
                continue
            if memory_key(tensor) in seen or name in local or not tensor.numel():
                continue
            seen.add(memory_key(tensor))
            if key not in persistent:
                parameters.append(_ModelTensor(name, owner, key, tensor))
            elif _can_average(tensor) and not is_singular_vector(owner, key):
                buffers.append(_ModelTensor(name, owner, key, tensor))
    return parameters, buffers


def is_singular_vector(owner: nn.Module, key: str) -> bool:
    """Returns whether a buffer is a vector of either of PyTorch's `spectral_norm` functions.

    The sign of such a vector is arbitrary, so its mean may vanish. Each rank derives its own vector
    from the weights.
    """
    weight_name, _, suffix = key.rpartition("_")
    # A module of shards has the whole names as its keys.
    is_parametrization = owner._buffers.keys() == {"_u", "_v"} or "parametrizations." in key
    has_hook = f"{weight_name}_orig" in owner._parameters
    return suffix in ("u", "v") and (is_parametrization or has_hook)


def _trained_parameters(
    parameters: list[_ModelTensor], optimized: Iterable[Tensor] | None
) -> list[_ModelTensor]:
    """Returns the `parameters` that require a gradient, and are `optimized` if that is given."""
    if optimized is None:
        return [p for p in parameters if p.tensor.requires_grad]
    keys = set(map(memory_key, optimized))
    candidates = [p for p in parameters if memory_key(p.tensor) in keys]
    trainable = [p for p in candidates if p.tensor.requires_grad]
    # Some loops freeze everything, and set requires_grad only during each backward pass.
    return trainable or candidates


def _check_parameters(parameters: list[_ModelTensor]) -> None:
    for name, _, _, tensor in parameters:
        if not (tensor.is_floating_point() or tensor.is_complex()):
            raise ConfigurationError(
                f"parameter {name!r} is {tensor.dtype}; only floating-point and complex parameters "
                "are averaged"
            )
        if type(tensor.data) is not Tensor:
            raise ConfigurationError(
                f"parameter {name!r} is a {type(tensor.data).__name__}, but lasgd averages plain "
                "tensors. `attach` needs the whole model on every rank. For a sharded model, use "
                "lasgd.fully_shard in place of `attach` (docs/how-to/sharded.md)"
            )


def describe_tensor(name: str, tensor: Tensor) -> tuple[str, list[int], str]:
    """Returns the name, shape and dtype of a tensor, for comparison across ranks."""
    return name, list(tensor.shape), common_dtype_name(tensor.dtype)


def real_view(tensor: Tensor) -> Tensor:
    """Returns a real tensor unchanged, or a complex tensor as a view with a last dimension of 2."""
    if tensor.is_complex():
        return torch.view_as_real(tensor.detach())
    return tensor


def memory_key(tensor: Tensor) -> Hashable:
    """Returns a key that is equal for tied tensors, whose elements are the same memory."""
    tensor = local_tensor(tensor)
    # Tensor subclasses and tensors without memory have no address that identifies them.
    if type(tensor.data) is not Tensor or tensor.data_ptr() == 0:
        return id(tensor)
    return tensor.data_ptr(), tensor.shape, tensor.stride(), tensor.dtype


def check_not_expanded(name: str, tensor: Tensor) -> None:
    """Raises ConfigurationError for an expanded tensor, in which elements share memory."""
    dimensions = zip(tensor.shape, tensor.stride(), strict=True)
    if any(size > 1 and stride == 0 for size, stride in dimensions):
        raise ConfigurationError(
            f"{name!r} {tuple(tensor.shape)} is expanded: several of its elements are the same "
            "memory, and cannot be averaged one by one. Store a copy (.clone()), or register it "
            "with persistent=False"
        )


def _check_no_overlap(tensors: list[_ModelTensor]) -> None:
    """Raises ConfigurationError if tensors share memory, which would be corrected twice."""
    end = 0
    previous_name = ""
    for name, _, _, tensor in sorted(tensors, key=lambda averaged: averaged.tensor.data_ptr()):
        check_not_expanded(name, tensor)
        begin = tensor.data_ptr()
        if begin < end:
            raise ConfigurationError(
                f"{previous_name!r} and {name!r} share a part of their memory, which would be "
                "averaged twice. Tie whole tensors, or give each its own memory"
            )
        dimensions = zip(tensor.shape, tensor.stride(), strict=True)
        last = sum((size - 1) * stride for size, stride in dimensions)
        if begin:  # a meta tensor has the address 0
            end = begin + (last + 1) * tensor.element_size()
            previous_name = name


def _common_device(tensors: list[_ModelTensor]) -> torch.device:
    devices = {tensor.device for _, _, _, tensor in tensors}
    if len(devices) > 1:
        raise ConfigurationError(
            f"the model's tensors are on {len(devices)} devices "
            f"({', '.join(sorted(map(str, devices)))}); lasgd needs one device per rank"
        )
    return devices.pop()


def _can_average(buffer: Tensor) -> bool:
    if not buffer.is_floating_point():
        return False
    return buffer.is_meta or not (buffer.detach().abs() > MAX_FINITE).any()
