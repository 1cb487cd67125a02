"""Views of one fragment in the model, in the residual and in the buffer of a round."""

from __future__ import annotations

import math
from collections.abc import Mapping

import torch
from torch import Tensor

from lasgd.core.layout import Fragment, Section, TensorSlot
from lasgd.errors import ConfigurationError, counted


class FragmentViews:
    """One fragment's views, sorted by section of the vector. Owns no memory."""

    def __init__(self, fragment: Fragment, residual: Tensor, buffer: Tensor, shown: Tensor | None = None):
        """`shown` is there where `residual` lies in another memory than the model; see `bring`."""
        self.fragment = fragment
        self.residual = residual[fragment.begin : fragment.end]
        self.sent = buffer[: fragment.size]
        self.rows = {s: [p for p in fragment.rows if p.place.section is s] for s in Section}
        self.parameter_end = sum(p.end - p.begin for s in (Section.EXACT, Section.LOW_PRECISION) for p in self.rows[s])
        self.exact_end = sum(p.end - p.begin for p in self.rows[Section.EXACT])
        self.has_buffers = self.parameter_end < fragment.size
        self.residual_parameters, self.residual_buffers = self._split(self.residual)
        self.sent_parameters, self.sent_buffers = self._split(self.sent)
        self.residual_views = {s: self._views(residual, 0, s) for s in Section}
        self.sent_views = {s: self._views(buffer, fragment.begin, s) for s in Section}
        self._is_apart = shown is not None
        self.shown = self.residual if shown is None else shown[: fragment.size]
        """The residual on the model's device, after `bring`."""
        self.shown_views = (
            self.residual_views if shown is None else {s: self._views(shown, fragment.begin, s) for s in Section}
        )

    def _views(self, flat: Tensor, shift: int, section: Section) -> list[Tensor]:
        return [flat[p.begin - shift : p.end - shift].view(p.live().shape) for p in self.rows[section]]

    def _split(self, values: Tensor) -> tuple[Tensor, Tensor]:
        return values[: self.parameter_end], values[self.parameter_end :]

    def bring(self) -> None:
        """Copies the residual into `shown`, where that is another memory. The host does not wait for the copy."""
        if self._is_apart:
            self.shown.copy_(self.residual, non_blocking=True)

    def take_back(self) -> None:
        """Copies `shown` back into the residual."""
        if self._is_apart:
            self.residual.copy_(self.shown, non_blocking=True)

    def live(self, section: Section) -> list[Tensor]:
        """Returns views of the model's own tensors."""
        return [rows.live() for rows in self.rows[section]]

    def copy_parts(
        self, into: dict[Section, list[Tensor]], sections=tuple(Section), *, own: Mapping[TensorSlot, Tensor]
    ):
        """Copies the model's tensors, or `own` ones where they stand for these, into views of buffer or residual."""
        try:
            for section in sections:
                if self.rows[section]:
                    tensors = [rows.of(own[rows.place]) for rows in self.rows[section]] if own else self.live(section)
                    torch._foreach_copy_(into[section], tensors)
        except RuntimeError:
            self._check_shapes()
            raise

    def _check_shapes(self) -> None:
        """Raises ConfigurationError if a tensor's shape is not the one for which the vector has room."""
        for section, all_rows in self.rows.items():
            for rows, view in zip(all_rows, self.sent_views[section], strict=True):
                place, shape = rows.place, tuple(rows.place.tensor().shape)
                size = place.end - place.begin
                if math.prod(shape) != size or shape[1:] != view.shape[1:]:
                    raise ConfigurationError(
                        f"{place.name!r} has changed its shape since lasgd.attach was called, from "
                        f"{counted(size, 'element')} to {shape}, and cannot be averaged any more. Some layers, such as "
                        "those of quantization-aware training, settle their shapes in the first forward pass: run one "
                        "before attach"
                    )

    def show_parts(self, out_of: dict[Section, list[Tensor]], sections=tuple(Section)) -> None:
        """Copies views of `shown` or of the residual into the model's tensors, in place."""
        for section in sections:
            if self.rows[section]:
                torch._foreach_copy_(self.live(section), out_of[section])
