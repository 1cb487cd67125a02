"""The views of a fragment whose residual is in host memory, while the model is on a GPU.

The training thread moves the residual through a staging buffer on the GPU, one part after the
other. That buffer is all the GPU memory that averaging takes.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from functools import cached_property
from typing import NamedTuple

import torch
from torch import Tensor

from lasgd.library.common import devices
from lasgd.library.core.tensors.flat_layout import FlatLayout, ModelFragment, Section, TensorSlot
from lasgd.library.core.tensors.fragment_views import FragmentViews

MIN_PARTS = 4
MAX_PART_SIZE = 1 << 24
"""A part has about this fraction of the model's elements, or this many if that is fewer."""


class DeviceStaging:
    """The staging buffer of one layout. The training thread allocates it on its first use."""

    def __init__(self, layout: FlatLayout):
        self.layout = layout
        self.part_size = min(MAX_PART_SIZE, math.ceil(layout.size / MIN_PARTS))
        """The size of a part, before its boundaries are moved to those of rows."""
        self._capacity = min(layout.size, self.part_size + max(s.row_size for s in layout.slots))

    @cached_property
    def residual(self) -> Tensor:
        """Memory for the residual of one part."""
        return self._allocate(self._capacity)

    @cached_property
    def floors(self) -> Tensor:
        """Memory for the floors of the buffers in one part."""
        buffers = [slot for slot in self.layout.slots if slot.section is Section.BUFFER]
        buffer_size = sum(slot.end - slot.begin for slot in buffers)
        return self._allocate(min(self._capacity, buffer_size))

    @torch.inference_mode(False)
    def _allocate(self, size: int) -> Tensor:
        return torch.empty(size, dtype=self.layout.dtype, device=self.layout.device)


class _Part(NamedTuple):
    """A range of a fragment, in the staging buffer and on the host."""

    staged: FragmentViews
    residual: Tensor
    floors: Tensor


class OffloadedViews(FragmentViews):
    """Like `FragmentViews`, with a residual, floors and a send buffer on the host."""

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
        """The training thread creates these, because no other may use MPS."""
        staging = self._staging
        parts = []
        first_floor = 0
        for piece in staging.layout.split(self.fragment, staging.part_size):
            offset = piece.begin - self.fragment.begin
            residual = self.residual[offset : offset + piece.size]
            floors = self.floors[first_floor : first_floor + piece.buffer_size]
            first_floor += piece.buffer_size
            on_device = staging.residual[: piece.size]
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
