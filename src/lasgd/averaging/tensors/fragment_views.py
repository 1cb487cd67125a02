"""Views of one fragment in the model, the residual and the send buffer, and copies among them.

`FragmentViews` serves a residual on the model's device, and `OffloadedViews` a residual in host
memory while the model is on a GPU.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Container, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import compress
from typing import NamedTuple

import torch
from torch import Tensor

from lasgd.averaging.tensors.flat_layout import (
    FlatLayout,
    MemoryWatch,
    ModelFragment,
    Section,
    TensorRowRange,
    TensorSlot,
)
from lasgd.system import devices

MEAN_TOLERANCE = 1e-6
"""The rounding error of a float32 mean of equal values."""


@dataclass(eq=False)
class ForeachGroup:
    """The tensors of one `torch._foreach_*` call, with their views of the flat buffers."""

    section: Section
    rows: list[TensorRowRange]
    sent: list[Tensor]
    residual: list[Tensor]
    floors: list[Tensor]  # for `add_to_buffers`; empty for parameters

    def __post_init__(self) -> None:
        self._watch = MemoryWatch([rows.slot for rows in self.rows])
        self._tensors: list[Tensor] = []

    def tensors(self) -> list[Tensor]:
        """Returns views of the model's tensors in this group.

        Only the training thread may access them.
        """
        if self._watch.has_changed():
            with torch.inference_mode(False):
                self._tensors = [rows.live() for rows in self.rows]
            self._watch.record()
        return self._tensors

    def views_in(self, tensors: Mapping[str, Tensor]) -> list[Tensor]:
        """Returns this group's views of `tensors`, which are named and shaped like the model's."""
        return [rows.view(tensors[rows.slot.name]) for rows in self.rows]


class FragmentViews:
    """Views of one fragment in the model, the residual and the send buffer."""

    def __init__(
        self, fragment: ModelFragment, residual: Tensor, floors: Tensor, send_buffer: Tensor
    ):
        """Builds the views from the fragment's own part of the `residual` and the `floors`.

        The floors are the lower bounds of `add_to_buffers`, one for each element of the fragment's
        buffers.
        """
        self.fragment = fragment
        self.residual = residual
        self.floors = floors
        self.sent = send_buffer[: fragment.size]

        # A fragment holds parameters and then buffers.
        self.parameter_end = fragment.size - fragment.buffer_size
        sections = {rows.slot.section for rows in fragment.rows}
        self.has_low_precision = Section.LOW_PRECISION in sections
        self.residual_parameters = self.residual[: self.parameter_end]
        self.residual_buffers = self.residual[self.parameter_end :]
        self.sent_parameters = self.sent[: self.parameter_end]
        self.sent_buffers = self.sent[self.parameter_end :]

        # On CUDA, `_foreach_copy_` mishandled mixed destination dtypes (pytorch#173531), and one
        # channels_last tensor makes a whole foreach call fall back to one kernel per tensor.
        grouped: dict[object, list[TensorRowRange]] = {}
        for rows in fragment.rows:
            key = (rows.slot.section, rows.slot.dtype, rows.slot.is_contiguous)
            grouped.setdefault(key, []).append(rows)
        self.groups = [self._create_group(rows) for rows in grouped.values()]
        self.parameter_groups = [
            group for group in self.groups if group.section is not Section.BUFFER
        ]
        self.buffer_groups = [group for group in self.groups if group.section is Section.BUFFER]
        buffers = [rows.slot for group in self.buffer_groups for rows in group.rows]
        self._may_have_masks = not all(slot.is_statistic for slot in buffers)

    def _create_group(self, ranges: list[TensorRowRange]) -> ForeachGroup:
        def views(flat: Tensor, offset: int = self.fragment.begin) -> list[Tensor]:
            return [
                flat[rows.begin - offset : rows.end - offset].view(rows.shape) for rows in ranges
            ]

        section = ranges[0].slot.section
        floors = []
        if section is Section.BUFFER:
            floors = views(self.floors, self.fragment.begin + self.parameter_end)
        return ForeachGroup(section, ranges, views(self.sent), views(self.residual), floors)

    @cached_property
    def scratch_floors(self) -> Tensor:
        """Memory for a copy of the floors, on the send buffer's device. Communicator only."""
        return torch.empty_like(self.sent_buffers)

    def zero_residual(self, names: Container[str]) -> None:
        """Zeroes the residual of the named tensors."""
        for group in self.groups:
            for rows, residual in zip(group.rows, group.residual, strict=True):
                if rows.slot.name in names:
                    residual.zero_()

    def round_ones(self, mean: Tensor) -> None:
        """Removes the rounding error from a weighted `mean` of ones in the buffers, in place.

        Pruning compares its masks with 1.
        """
        if self._may_have_masks:
            buffers = mean[self.parameter_end :]
            buffers.masked_fill_((buffers - 1).abs_() < MEAN_TOLERANCE, 1.0)

    def read_model(self, groups: Sequence[ForeachGroup]) -> None:
        """Copies the model's tensors in `groups` into the send buffer. Training thread only."""
        for group in groups:
            torch._foreach_copy_(group.sent, group.tensors())

    def copy_model(self, copies: Mapping[str, Tensor] | None) -> None:
        """Copies the model's tensors into `copies`, or else into the residual. Training thread."""
        for group in self.groups:
            targets = group.residual if copies is None else group.views_in(copies)
            torch._foreach_copy_(targets, group.tensors())

    def set_floors(self, mean: Tensor) -> None:
        """Derives the floors for `add_to_buffers` from the `mean` of the fragment's buffers."""
        torch.mul(mean, 0.5, out=self.floors)
        # An element with a negative mean is not a variance, so it gets no floor.
        torch.threshold_(self.floors, -torch.finfo(self.floors.dtype).tiny, -math.inf)

    def replace_buffers(self) -> None:
        """Overwrites only the model's buffers with their part of the residual."""
        for group in self.buffer_groups:
            _write_group(group, replace=True, skipped=None)

    def write_model(self, *, replace: bool, skips: Callable[[Tensor], bool] | None = None) -> bool:
        """Adds the residual r to the model's tensors x in place, or overwrites them with it.

        Low-precision parameters leave their rounding error in r, and the parameters that `skips`
        selects leave all of r. Returns whether r holds such a remainder. If not, r is not zeroed.
        """
        skipped = None
        if skips is not None:
            skipped = {rows.slot for rows in self.fragment.rows if skips(rows.slot.tensor())}
        has_rounding_error = self.has_low_precision and not replace
        keeps_remainder = bool(skipped) or has_rounding_error
        self.apply_residual(replace, skipped, keeps_remainder)
        return keeps_remainder

    def apply_residual(
        self, replace: bool, skipped: set[TensorSlot] | None, keeps_remainder: bool
    ) -> None:
        """Implements `write_model`."""
        for group in self.groups:
            _write_group(group, replace, skipped)
        if self.buffer_groups:
            # The floors now depend on x, which may hold NaN, and a correction without buffers does
            # not renew them.
            self.floors.fill_(-math.inf)

        if not keeps_remainder:
            return
        # The residual stays in use, so the parts that have been applied must be zero.
        self.residual_buffers.zero_()
        if not skipped:
            for group in self.parameter_groups:
                if group.section is Section.EXACT:
                    torch._foreach_zero_(group.residual)


def _write_group(group: ForeachGroup, replace: bool, skipped: set[TensorSlot] | None) -> None:
    """Applies the residual to one group's tensors, except the `skipped` ones."""
    tensors = group.tensors()
    residuals = group.residual
    floors = group.floors
    if skipped:
        is_written = [rows.slot not in skipped for rows in group.rows]
        tensors = list(compress(tensors, is_written))
        residuals = list(compress(residuals, is_written))
        floors = list(compress(floors, is_written))
    if not tensors:
        return

    if replace:
        torch._foreach_copy_(tensors, residuals)
    elif group.section is Section.BUFFER:
        add_to_buffers(tensors, residuals, floors)
    elif group.section is Section.EXACT:
        torch._foreach_add_(tensors, residuals)
        if skipped:
            # Skipped tensors lie in between, so the caller cannot zero this group as a whole.
            torch._foreach_zero_(residuals)
    else:
        # x <- round(x + r) ; r <- (x + r) - round(x + r)
        torch._foreach_add_(residuals, tensors)
        torch._foreach_copy_(tensors, residuals)
        torch._foreach_sub_(residuals, tensors)


def add_to_buffers(buffers: list[Tensor], corrections: list[Tensor], floors: list[Tensor]) -> None:
    """Corrects `buffers` in place, but not to below their `floors`, which it overwrites.

        x <- max(x + r, min(x, floor))

    The floor of an element is half of its mean, unless that is negative. Without it, a running
    variance that has fallen since the snapshot could become negative.
    """
    torch._foreach_minimum_(floors, buffers)
    torch._foreach_add_(buffers, corrections)
    torch._foreach_maximum_(buffers, floors)


# Offloading to the host


MIN_PARTS = 4
MAX_PART_SIZE = 1 << 24
"""An offloaded residual is moved in parts of about 1 / MIN_PARTS of the model's elements, or of
MAX_PART_SIZE elements if that is fewer."""


class DeviceStaging:
    """The GPU staging buffer of one layout. The training thread allocates it on its first use."""

    def __init__(self, layout: FlatLayout):
        self.layout = layout
        self.part_size = min(MAX_PART_SIZE, math.ceil(layout.size / MIN_PARTS))
        """The size of a part, before its boundaries are aligned with rows."""
        self._row_size = max(slot.row_size for slot in layout.slots)

    @cached_property
    def residual(self) -> Tensor:
        """Memory for the residual of one part. The parts shrink until the GPU has room for one."""
        while True:
            try:
                return self._allocate(min(self.layout.size, self.part_size + self._row_size))
            except RuntimeError as error:
                if not devices.is_out_of_memory(error) or self.part_size <= self._row_size:
                    raise
            self.part_size //= 2

    @cached_property
    def floors(self) -> Tensor:
        """Memory for the floors of the buffers in one part."""
        buffers = [slot for slot in self.layout.slots if slot.section is Section.BUFFER]
        buffer_size = sum(slot.end - slot.begin for slot in buffers)
        return self._allocate(min(len(self.residual), buffer_size))

    @torch.inference_mode(False)
    def _allocate(self, size: int) -> Tensor:
        return torch.empty(size, dtype=self.layout.dtype, device=self.layout.device)


class _Part(NamedTuple):
    """A range of a fragment, in the staging buffer and on the host."""

    staged: FragmentViews
    residual: Tensor
    floors: Tensor


class OffloadedViews(FragmentViews):
    """The views of a fragment whose residual, floors and send buffer are in host memory.

    The training thread moves the residual through a staging buffer on the GPU, one part after the
    other. That buffer is all the GPU memory that averaging takes.
    """

    def __init__(
        self,
        fragment: ModelFragment,
        residual: Tensor,
        floors: Tensor,
        send_buffer: Tensor,
        staging: DeviceStaging,
    ):
        super().__init__(fragment, residual, floors, send_buffer)
        self._staging = staging
        self._is_asynchronous = devices.has_streams(staging.layout.device)

    @cached_property
    def _parts(self) -> list[_Part]:
        """The fragment's parts. The training thread creates them, because only it may use MPS."""
        staging = self._staging
        memory = staging.residual  # which determines the size of the parts
        parts = []
        first_floor = 0
        for piece in staging.layout.split(self.fragment, staging.part_size):
            offset = piece.begin - self.fragment.begin
            residual = self.residual[offset : offset + piece.size]
            floors = self.floors[first_floor : first_floor + piece.buffer_size]
            first_floor += piece.buffer_size
            on_device = memory[: piece.size]
            # Nothing is sent from the staging buffer, so it may stand in for the send buffer.
            staged = FragmentViews(piece, on_device, staging.floors[: len(floors)], on_device)
            parts.append(_Part(staged, residual, floors))
        return parts

    def copy_model(self, copies: Mapping[str, Tensor] | None) -> None:
        """Copies the model's tensors to the host, into `copies` or else into the residual."""
        if copies is not None:
            for group in self.groups:
                for target, tensor in zip(group.views_in(copies), group.tensors(), strict=True):
                    self._transfer(tensor, target)
            return
        for part in self._parts:
            part.staged.copy_model(None)
            self._transfer(part.staged.residual, part.residual)

    def replace_buffers(self) -> None:
        """Overwrites only the model's buffers with their part of the residual."""
        for part in self._parts:
            if part.staged.buffer_groups:
                part.staged.residual.copy_(part.residual)
                part.staged.replace_buffers()

    def apply_residual(
        self, replace: bool, skipped: set[TensorSlot] | None, keeps_remainder: bool
    ) -> None:
        """Implements `write_model`."""
        for part in self._parts:
            self._transfer(part.residual, part.staged.residual)
            self._transfer(part.floors, part.staged.floors)
            part.staged.apply_residual(replace, skipped, keeps_remainder)
            self._transfer(part.staged.floors, part.floors)
            if keeps_remainder:
                self._transfer(part.staged.residual, part.residual)

    def _transfer(self, source: Tensor, target: Tensor) -> None:
        if source.numel():
            target.copy_(source, non_blocking=self._is_asynchronous)
