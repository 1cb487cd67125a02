"""Views of one fragment in the model, the residual (unapplied corrections) and the send buffer, and their copies."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from itertools import compress
from typing import NamedTuple

import torch
from torch import Tensor

from lasgd.library.core.flat_layout import ModelFragment, TensorCategory, TensorRowRange


class ForeachGroup(NamedTuple):
    """Model tensors that one `torch._foreach_*` call handles together, with matching views of the flat buffers."""

    section: TensorCategory
    rows: list[TensorRowRange]
    sent: list[Tensor]
    residual: list[Tensor]
    # the same memory as `residual`, unless that is offloaded to the host
    device_residual: list[Tensor]
    floors: list[Tensor]  # for `add_to_buffers`; empty for parameters

    def tensors(self) -> list[Tensor]:
        """Returns views of the model's tensors in this group.

        Only the training thread may access them.
        """
        return [rows.live() for rows in self.rows]

    def views_in(self, tensors: Mapping[str, Tensor]) -> list[Tensor]:
        """Returns the views of this group in `tensors`, which have the names and shapes of the model's."""
        return [rows.view(tensors[rows.slot.name]) for rows in self.rows]


class FragmentViews:
    """Views of one fragment in the model, the unapplied corrections and the send buffer."""

    def __init__(
        self,
        fragment: ModelFragment,
        residual: Tensor,
        floors: Tensor,
        send_buffer: Tensor,
        device_buffer: Tensor | None = None,
    ):
        """Builds the views.

        A `residual` (unapplied corrections) on the host is applied through `device_buffer`.

        `floors` has one element for each element of the model's buffers, which come last in the
        flat vector.
        """
        self.fragment = fragment
        self.residual = residual[fragment.begin : fragment.end]
        self.sent = send_buffer[: fragment.size]
        self._device_residual = (
            self.residual if device_buffer is None else device_buffer[: fragment.size]
        )
        sizes = {
            s: sum(rows.end - rows.begin for rows in fragment.rows if rows.slot.section is s)
            for s in TensorCategory
        }
        self._exact_end = sizes[TensorCategory.EXACT]
        self.parameter_end = end = fragment.size - sizes[TensorCategory.BUFFER]
        self.has_low_precision = self._exact_end < end
        self.residual_parameters, self.residual_buffers = self.residual[:end], self.residual[end:]
        self.sent_parameters, self.sent_buffers = self.sent[:end], self.sent[end:]
        first_floor = max(0, fragment.begin - (residual.numel() - floors.numel()))
        self.floors = floors[first_floor : first_floor + fragment.size - end]

        # On CUDA, `_foreach_copy_` mishandled mixed destination dtypes (pytorch#173531), and one
        # channels_last tensor makes a whole foreach call fall back to one kernel per tensor.
        grouped: dict[object, list[TensorRowRange]] = {}
        for rows in fragment.rows:
            grouped.setdefault(
                (rows.slot.section, rows.slot.dtype, rows.slot.is_contiguous), []
            ).append(rows)
        self.groups = [self._create_group(rows) for rows in grouped.values()]
        self.parameter_groups = [
            group for group in self.groups if group.section is not TensorCategory.BUFFER
        ]
        self.buffer_groups = [
            group for group in self.groups if group.section is TensorCategory.BUFFER
        ]

    def _create_group(self, ranges: list[TensorRowRange]) -> ForeachGroup:
        def views(flat: Tensor, offset: int = self.fragment.begin) -> list[Tensor]:
            return [
                flat[rows.begin - offset : rows.end - offset].view(rows.shape) for rows in ranges
            ]

        section = ranges[0].slot.section
        residual = views(self.residual)
        on_device = (
            residual if self._device_residual is self.residual else views(self._device_residual)
        )
        floors = []
        if section is TensorCategory.BUFFER:
            floors = views(self.floors, self.fragment.begin + self.parameter_end)
        return ForeachGroup(section, ranges, views(self.sent), residual, on_device, floors)

    @cached_property
    def scratch_floors(self) -> Tensor:
        """Memory for a copy of the floors beside the send buffer, which only the communicator may use."""
        return torch.empty_like(self.sent_buffers)

    def read_model(self, groups: Sequence[ForeachGroup]) -> None:
        """Copies the model's tensors in `groups` into the send buffer. Training thread only."""
        for group in groups:
            torch._foreach_copy_(group.sent, group.tensors())

    def set_floors(self, mean: Tensor) -> None:
        """Derives the lower bounds for `add_to_buffers` from the `mean` of the fragment's buffers."""
        is_offloaded = self.floors.device != mean.device
        floors = mean / 2 if is_offloaded else torch.mul(mean, 0.5, out=self.floors)
        torch.threshold_(floors, -torch.finfo(floors.dtype).tiny, -math.inf)
        if is_offloaded:
            self.floors.copy_(floors)

    def write_model(self, *, replace: bool, skips: Callable[[Tensor], bool] | None = None) -> bool:
        """Adds the pending update r to the model's tensors x in place, or overwrites them with it.

        Low-precision parameters leave their rounding error in r:  x <- round(x + r) ; r <- (x + r)
        - round(x + r). Parameters that `skips` selects leave all of r. Returns whether r holds such
        a remainder. If not, r is not zeroed.
        """
        skipped = skips and {rows.slot for rows in self.fragment.rows if skips(rows.slot.tensor())}
        is_offloaded = self._device_residual is not self.residual
        if is_offloaded:
            self._device_residual.copy_(self.residual, non_blocking=True)
        for group in self.groups:
            tensors = group.tensors()
            residuals = group.device_residual
            floors = group.floors
            if skipped:
                is_free = [rows.slot not in skipped for rows in group.rows]
                tensors, residuals, floors = (
                    list(compress(each, is_free)) for each in (tensors, residuals, floors)
                )
            if not tensors:
                continue
            if replace:
                torch._foreach_copy_(tensors, residuals)
            elif group.section is TensorCategory.BUFFER:
                add_to_buffers(tensors, residuals, floors)
            elif group.section is TensorCategory.EXACT:
                torch._foreach_add_(tensors, residuals)
                if skipped:
                    torch._foreach_zero_(residuals)
            else:
                torch._foreach_add_(residuals, tensors)
                torch._foreach_copy_(tensors, residuals)
                torch._foreach_sub_(residuals, tensors)
        if self.buffer_groups:
            # The floors now depend on x, which may hold NaN, and a correction without buffers does
            # not renew them.
            self.floors.fill_(-math.inf)
        has_remainder = bool(skipped) or (self.has_low_precision and not replace)
        if has_remainder:
            self._device_residual[self.parameter_end :].zero_()
        if has_remainder and not skipped:
            self._device_residual[: self._exact_end].zero_()
        if has_remainder and is_offloaded:
            self.residual.copy_(self._device_residual, non_blocking=True)
        return has_remainder


def add_to_buffers(buffers: list[Tensor], corrections: list[Tensor], floors: list[Tensor]) -> None:
    """Corrects `buffers` in place, but does not lower them below their `floors`, which it overwrites.

        x <- max(x + r, min(x, floor))

    The floor of an element is half of its mean, unless that is negative. Without it, a running
    variance that has fallen since the snapshot could become negative.
    """
    torch._foreach_minimum_(floors, buffers)
    torch._foreach_add_(buffers, corrections)
    torch._foreach_maximum_(buffers, floors)
