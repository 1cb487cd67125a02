"""Makes the mean meet the masks and clamps that a program applies after every step.

The rounds average weights that were copied before such a write, and compress them. So a mean has
small values in place of zeros, and may exceed a bound. One rank that pauses therefore sends the
range and the zeros of each such tensor, at one bit per element.
"""

from __future__ import annotations

import math
from collections.abc import Container

import msgspec
import numpy as np
import torch
from torch import Tensor

from lasgd.averaging.tensors.flat_layout import FlatLayout, ModelFragment
from lasgd.network.messaging.protocol import malformed, require

SENDER = "a rank that pauses"
WHAT = "its masks and bounds"


class _Bounds(msgspec.Struct, array_like=True):
    lowest: float
    highest: float
    zeros: bytes  # empty if there are none


def read_bounds(layout: FlatLayout, names: Container[str]) -> bytes:
    """Returns the bounds of the named tensors, or nothing. It synchronizes a GPU."""
    bounds = {}
    for index, slot in enumerate(layout.slots):
        if slot.name not in names or not slot.shape.numel():
            continue
        values = slot.values().detach()
        extremes = torch.stack(values.aminmax())
        if extremes.isfinite().all():
            is_zero = (values == 0).cpu().numpy()
            zeros = np.packbits(is_zero).tobytes() if is_zero.any() else b""
            bounds[index] = _Bounds(*extremes.tolist(), zeros=zeros)
    return msgspec.msgpack.encode(bounds) if bounds else b""


class MasksAndBounds:
    """Applies a result of `read_bounds`, which may be another rank's."""

    def __init__(self, layout: FlatLayout, content: bytes, skipped: Container[int]):
        """The slots with the `skipped` indices are left as they are. Raises PeerError."""
        try:
            found = msgspec.msgpack.decode(content, type=dict[int, _Bounds]) if content else {}
        except msgspec.DecodeError as error:
            raise malformed(SENDER, WHAT, str(error)) from None
        self._bounds: dict[str, _Bounds] = {}
        for index, slot in enumerate(layout.slots):
            if index in found and index not in skipped:
                self._bounds[slot.name] = own = found[index]
                fits = len(own.zeros) in (0, math.ceil(slot.shape.numel() / 8))
                require(fits, SENDER, WHAT, f"{slot.name} has another size")

    def apply(self, fragment: ModelFragment) -> None:
        """Gives a fragment of the model the ranges and the zeros."""
        for rows in fragment.rows:
            if own := self._bounds.get(rows.slot.name):
                values = rows.live().clamp_(own.lowest, own.highest)
                if own.zeros:
                    zeros = _unpack(own.zeros, rows.begin - rows.slot.begin, values.numel())
                    values.masked_fill_(zeros.view(rows.shape).to(values.device), 0)


def _unpack(bits: bytes, first: int, count: int) -> Tensor:
    offset, skipped = divmod(first, 8)
    unpacked = np.unpackbits(np.frombuffer(bits, np.uint8, offset=offset), count=skipped + count)
    return torch.from_numpy(unpacked[skipped:]).bool()
