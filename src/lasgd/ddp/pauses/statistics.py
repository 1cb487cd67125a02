"""The buffers that must fit a rank's weights, and so are made equal only in a pause.

Running statistics become their mean. The vectors of spectral normalization have an arbitrary sign,
so they are those of one rank. They travel in float64, in which equal values keep their bits.
"""

from __future__ import annotations

from collections.abc import Iterable

import torch
from torch import Tensor, nn

from lasgd.averaging.tensors.flat_layout import is_singular_vector
from lasgd.ddp.checks.unaveraged import read_buffer


class RunningStatistics:
    """Reads and writes those buffers of some models as one vector."""

    def __init__(self, models: Iterable[nn.Module]):
        modules = dict.fromkeys(module for model in models for module in model.modules())
        places = [(module, key) for module in modules for key in module._buffers]
        places = [place for place in places if read_buffer(*place).is_floating_point()]
        averaged = [place for place in places if hasattr(place[0], "track_running_stats")]
        vectors = [place for place in places if is_singular_vector(*place)]
        # A module's dict of buffers does not keep the module itself alive.
        self._places = [(module._buffers, key) for module, key in averaged + vectors]
        self._sizes = [read_buffer(*place).numel() for place in averaged + vectors]
        self._averaged_size = sum(self._sizes[: len(averaged)])

    def _find(self) -> list[tuple[Tensor | None, int]]:
        """Returns each buffer with its size, and None for one that the program has replaced."""
        found = []
        for (buffers, key), size in zip(self._places, self._sizes, strict=True):
            buffer = buffers.get(key)
            fits = buffer is not None and buffer.numel() == size and not buffer.is_inference()
            found.append((buffer if fits else None, size))
        return found

    def read(self) -> bytes:
        """Returns this rank's values, or nothing if there are none."""
        found = [(buffer, size) for buffer, size in self._find() if size]
        buffers = [buffer.detach().flatten() for buffer, _ in found if buffer is not None]
        if not buffers or len(buffers) < len(found):
            return b""
        return torch.cat(buffers).cpu().double().numpy().tobytes()

    def share(self, own: bytes, ranks: int, is_first: bool) -> Tensor:
        """Returns this rank's term of the sum over so many `ranks`. Thread-safe."""
        size = sum(self._sizes)
        if len(own) != 8 * size:
            return torch.zeros(size, dtype=torch.float64, device="cpu")
        values = torch.frombuffer(bytearray(own), dtype=torch.float64)
        values[: self._averaged_size] /= ranks
        if not is_first:
            values[self._averaged_size :] = 0
        return values

    def write(self, content: bytes) -> None:
        """Overwrites the buffers, unless the `content` is empty."""
        if not content or len(content) != 8 * sum(self._sizes):
            return
        parts = torch.frombuffer(bytearray(content), dtype=torch.float64).split(self._sizes)
        for (buffer, _), part in zip(self._find(), parts, strict=True):
            if buffer is not None:
                buffer.data.copy_(part.to(buffer.dtype).view(buffer.shape))
