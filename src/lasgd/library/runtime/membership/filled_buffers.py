"""Copies the constants that the first forward pass puts into buffers from one rank, as DDP does.

A buffer that is empty at `attach`, changes its shape or holds integers is not in the averaged
vector. If each rank filled it from its own first batch, the ranks would train different models.

    training thread   finds the buffers that change in the first step only, and hands over copies
    communicator      asks all ranks for a broadcast between two rounds, and hands over its result
    training thread   writes that result into the model
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from typing import NamedTuple

import torch
from torch import Tensor, nn

from lasgd.library.common.precision import common_dtype_name
from lasgd.library.communication.rendezvous.group import RankGroup
from lasgd.library.core.flat_layout import FlatLayout, memory_key
from lasgd.library.runtime.lifecycle.component import RuntimeComponent
from lasgd.library.runtime.membership.broadcast import MAX_RESIZED_ELEMENTS, Pieces, wait_copied

OBSERVED_STEPS = 4
"""A buffer that changes again within this many steps is a running statistic, which may differ."""


class BufferReport(NamedTuple):
    """What each rank sends before a broadcast."""

    is_agreed: bool  # whether its values are the result of an earlier broadcast
    shapes: dict[str, str]  # the shape and type of each buffer that it has filled


class FilledBuffers(RuntimeComponent):
    """Gives all ranks the values of the first rank that has filled such buffers.

    If the model has any, three step boundaries allocate memory and synchronize with the device.
    """

    def __init__(
        self,
        group: RankGroup,
        model: nn.Module,
        layout: FlatLayout,
        timeout_s: float,
        warn: Callable[[str], None],
    ):
        """`timeout_s` applies to each chunk of a broadcast."""
        self._group = group
        self._model = model
        self._layout = layout
        self._timeout_s = timeout_s
        self._warn = warn
        # Scalars are counters and extremes, of which a model may have hundreds.
        self._scalars = {name for name, buffer in model.named_buffers() if buffer.dim() == 0}
        self._steps = 0
        self._digests: dict[str, str] = {}  # the initial ones, and then those of filled buffers
        self._copies: dict[str, Tensor] = {}  # on the CPU; never modified after the hand-over
        self._agreed: dict[str, Tensor] = {}  # only the communicator uses it
        self._received: deque[dict[str, Tensor]] = deque()

    # Training thread

    def record_initial_values(self) -> None:
        """Records the buffers before the first forward pass."""
        self._digests = self._compute_digests()

    def step_done(self) -> None:
        """Observes the buffers in the first steps, and later applies the result of a broadcast."""
        self._steps += 1
        if self._steps == 1:
            self._digests = dict(self._compute_digests().items() - self._digests.items())
        elif self._steps == OBSERVED_STEPS and self._digests:
            constants = self._unchanged_buffers()
            self._copies = {name: buffer.to("cpu", copy=True) for name, buffer in constants}
        elif self._received:
            self._apply(self._received.popleft())

    @torch.inference_mode()  # because the buffer may have been created in that mode
    def _apply(self, values: dict[str, Tensor]) -> None:
        for name, buffer in self._unchanged_buffers():
            if name in values:
                buffer.copy_(values[name].reshape_as(buffer))
                self._digests[name] = Pieces([buffer]).summary

    def _compute_digests(self) -> dict[str, str]:
        return {name: Pieces([buffer]).summary for name, buffer in self._buffers()}

    def _unchanged_buffers(self) -> Iterator[tuple[str, Tensor]]:
        """Yields the filled buffers that the script has not changed since the first step."""
        for name, buffer in self._buffers():
            if name in self._digests and Pieces([buffer]).summary == self._digests[name]:
                yield name, buffer

    def _buffers(self) -> Iterator[tuple[str, Tensor]]:
        """Yields the persistent buffers that are neither averaged nor meant to be local."""
        layout = self._layout
        averaged = {memory_key(slot.tensor()) for slot in layout.slots if not slot.is_local}
        for prefix, owner in self._model.named_modules():
            for key, buffer in owner.named_buffers(recurse=False):
                name = f"{prefix}.{key}".lstrip(".")
                if name in self._scalars and buffer.dim() == 0:
                    continue
                is_local = name in layout.local or key in owner._non_persistent_buffers_set
                if not is_local and _can_copy(buffer) and memory_key(buffer) not in averaged:
                    # Unlike `detach`, this leaves a pending backward pass valid after a write.
                    yield name, buffer.data

    # Communicator thread

    @property
    def needs_broadcast(self) -> bool:
        """Whether this rank has filled buffers, and has not compared them with the others yet."""
        return bool(self._copies) and not self._agreed

    def discard_agreement(self) -> None:
        """Asks for another broadcast, because the others may have agreed without this rank."""
        if self._agreed:
            self._copies = self._agreed
            self._agreed = {}

    def wait_broadcast(self, report_timeout_s: float) -> None:
        """Makes the buffers equal on the ranks that have filled them by now.

        Collective. Raises PeerError.
        """
        group = self._group
        own = self._agreed or self._copies
        shapes = {}
        for name, values in own.items():
            shapes[name] = f"{list(values.shape)} {common_dtype_name(values.dtype)}"
        own_report = BufferReport(bool(self._agreed), shapes)
        rows = group.wait_gather("buffers", own_report, report_timeout_s, schema=BufferReport)
        reports = {rank: row for rank, row in zip(group.members, rows, strict=True) if row.shapes}
        if not reports:
            return

        # A slow or late rank must not replace the values with which the others have trained.
        source = max(reports, key=lambda rank: reports[rank].is_agreed)
        common = {}
        for name in sorted(own):
            reported = {report.shapes.get(name) for report in reports.values()}
            if reported == {shapes[name]}:
                common[name] = own[name].clone()
            elif None not in reported and not self._agreed:
                self._warn(
                    f"the first forward pass has given {name!r} another shape on each rank, so "
                    "the ranks train with different values. Fill it before lasgd.attach, or "
                    "register it with persistent=False if it is a cache"
                )
        wait_copied(group, Pieces(common.values()), source, "buffers", self._timeout_s)

        if common and not self._agreed:
            self._received.append(common)
        self._agreed = own | common


def _can_copy(buffer: Tensor) -> bool:
    if type(buffer) is not Tensor or buffer.layout is not torch.strided or buffer.is_quantized:
        return False
    is_expanded = 0 in buffer.stride()
    # Larger ones are mostly quantized weights, which would take seconds to hash.
    return 0 < buffer.numel() <= MAX_RESIZED_ELEMENTS and not is_expanded
