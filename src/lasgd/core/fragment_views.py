"""Views of one model slice in the model, the residual (unapplied corrections) and the send buffer, and their copies."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from itertools import compress
from types import MappingProxyType
from typing import NamedTuple

import torch
from torch import Tensor

from lasgd.core.flat_layout import ModelFragment, TensorCategory, TensorRowRange
from lasgd.errors import ConfigurationError, format_count

SavedWeights = Mapping[str, Tensor]
"""Copies of the training weights by name, to read while the model temporarily holds other weights; else empty."""


class ForeachGroup(NamedTuple):
    """Model tensors that one `torch._foreach_*` call handles together, with matching views of the flat buffers."""

    section: TensorCategory
    rows: list[TensorRowRange]
    sent: list[Tensor]
    residual: list[Tensor]
    device_residual: list[Tensor]  # the same memory as `residual`, unless that is offloaded to the host

    def tensors(self, saved: SavedWeights = MappingProxyType({})) -> list[Tensor]:
        """Returns views of the model's tensors in this group, or of their `saved` copies if there are any."""
        return [rows.view(saved[rows.slot.name]) if rows.slot.name in saved else rows.live() for rows in self.rows]


class FragmentViews:
    """Views of one model slice in the model, the unapplied corrections and the send buffer. Owns no memory."""

    def __init__(
        self, fragment: ModelFragment, residual: Tensor, send_buffer: Tensor, device_buffer: Tensor | None = None
    ):
        """Builds the views. A `residual` (unapplied corrections) on the host is applied through `device_buffer`."""
        self.fragment = fragment
        self.residual = residual[fragment.begin : fragment.end]
        self.sent = send_buffer[: fragment.size]
        self._device_residual = self.residual if device_buffer is None else device_buffer[: fragment.size]
        sizes = {
            s: sum(rows.end - rows.begin for rows in fragment.rows if rows.slot.section is s) for s in TensorCategory
        }
        self._exact_end = sizes[TensorCategory.EXACT]
        self.parameter_end = end = fragment.size - sizes[TensorCategory.BUFFER]
        self.has_low_precision = self._exact_end < end
        self.residual_parameters, self.residual_buffers = self.residual[:end], self.residual[end:]
        self.sent_parameters, self.sent_buffers = self.sent[:end], self.sent[end:]

        # On CUDA, `_foreach_copy_` mishandled mixed destination dtypes (pytorch#173531), and one channels_last tensor
        # makes a whole foreach call fall back to one kernel per tensor.
        grouped: dict[object, list[TensorRowRange]] = {}
        for rows in fragment.rows:
            tensor = rows.live()
            grouped.setdefault((rows.slot.section, tensor.dtype, tensor.is_contiguous()), []).append(rows)
        self.groups = [self._create_group(rows) for rows in grouped.values()]
        self.parameter_groups = [group for group in self.groups if group.section is not TensorCategory.BUFFER]
        self.buffer_groups = [group for group in self.groups if group.section is TensorCategory.BUFFER]

    def _create_group(self, ranges: list[TensorRowRange]) -> ForeachGroup:
        def views(flat: Tensor) -> list[Tensor]:
            offset = self.fragment.begin
            return [flat[rows.begin - offset : rows.end - offset].view(rows.live().shape) for rows in ranges]

        residual = views(self.residual)
        on_device = residual if self._device_residual is self.residual else views(self._device_residual)
        return ForeachGroup(ranges[0].slot.section, ranges, views(self.sent), residual, on_device)

    def read_model(self, groups: Sequence[ForeachGroup], saved: SavedWeights, *, into_residual: bool = False) -> None:
        """Copies the model's tensors in `groups`, or `saved` copies, into the send or the pending-update buffer."""
        for group in groups:
            try:
                torch._foreach_copy_(group.residual if into_residual else group.sent, group.tensors(saved))
            except RuntimeError:
                _check_shapes(group)
                raise

    def write_model(self, *, replace: bool, buffers: bool, skips: Callable[[Tensor], bool] | None = None) -> bool:
        """Adds the pending update r to the parameters x in place, or overwrites them. Overwrites `buffers` if asked to.

        Low-precision parameters leave their rounding error in r:  x <- round(x + r) ; r <- (x + r) - round(x + r).
        Tensors that `skips` selects leave all of r. Returns whether r holds such a remainder. If not, r is not zeroed.
        """
        skipped = skips and {rows.slot for rows in self.fragment.rows if skips(rows.slot.tensor())}
        is_offloaded = self._device_residual is not self.residual
        if is_offloaded:
            self._device_residual.copy_(self.residual, non_blocking=True)
        for group in self.groups if buffers else self.parameter_groups:
            tensors, residuals = group.tensors(), group.device_residual
            if skipped:
                is_free = [rows.slot not in skipped for rows in group.rows]
                tensors, residuals = list(compress(tensors, is_free)), list(compress(residuals, is_free))
            if not tensors:
                continue
            if replace or group.section is TensorCategory.BUFFER:
                torch._foreach_copy_(tensors, residuals)
            elif group.section is TensorCategory.EXACT:
                torch._foreach_add_(tensors, residuals)
                if skipped:
                    torch._foreach_zero_(residuals)
            else:
                torch._foreach_add_(residuals, tensors)
                torch._foreach_copy_(tensors, residuals)
                torch._foreach_sub_(residuals, tensors)
        has_remainder = bool(skipped) or (self.has_low_precision and not replace)
        if has_remainder and not skipped:
            self._device_residual[: self._exact_end].zero_()
        if has_remainder and is_offloaded:
            self.residual.copy_(self._device_residual, non_blocking=True)
        return has_remainder


def _check_shapes(group: ForeachGroup) -> None:
    """Raises ConfigurationError if a model tensor no longer has the shape that it had at `attach`."""
    for rows, view in zip(group.rows, group.sent, strict=True):
        size, shape = rows.slot.end - rows.slot.begin, tuple(rows.slot.tensor().shape)
        if math.prod(shape) != size or shape[1:] != view.shape[1:]:
            raise ConfigurationError(
                f"{rows.slot.name!r} has changed its shape since lasgd.attach was called, from "
                f"{format_count(size, 'element')} to {shape}, and cannot be averaged any more. Some layers, as in "
                "quantization-aware training, set their shapes in the first forward pass: run one before attach"
            )
