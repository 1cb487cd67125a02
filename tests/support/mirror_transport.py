"""A transport whose peers do exactly what this rank does, and so need no processes or memory."""

import time
from collections.abc import Sequence
from typing import Any, NoReturn

from torch import Tensor

from lasgd.network.transport.base import Segment


class MirrorTransport:
    """Gives one rank the work and the message sizes of a run with `world_size` equal ranks."""

    bytes_sent = 0

    def __init__(self, rank: int, world_size: int):
        self.rank = rank
        self.world_size = world_size

    def wait_all_reduce(
        self, header: Tensor, vector: Tensor, timeout_s: float
    ) -> tuple[float, float]:
        self._sum_header(header)
        vector.mul_(self.world_size)
        return time.perf_counter(), time.perf_counter()

    def wait_scatter_gather(
        self, header: Tensor, segments: Sequence[Segment], timeout_s: float
    ) -> float:
        """Each peer answers with the row that it was sent, because that is its mean."""
        self._sum_header(header)
        for segment in segments:
            for row in segment.incoming:
                row.zero_()
        for segment in segments:
            segment.reduce()
            for peer, row in enumerate(segment.gathered):
                if peer != self.rank:
                    row.copy_(segment.outgoing[peer])
        return time.perf_counter()

    def wait_exchange(self, topic: str, value: bytes, timeout_s: float) -> list[bytes]:
        return [value] * self.world_size

    def links(self) -> dict[int, Any]:
        return {}

    def _sum_header(self, header: Tensor) -> None:
        if header.dim() == 2 and len(header) == self.world_size:
            header.copy_(header[self.rank].clone())
        else:
            header.mul_(self.world_size)

    def _do_nothing(self, *_: Any) -> None:
        pass

    def _refuse(self, *_: Any) -> NoReturn:
        raise NotImplementedError("mirrored peers take part only in the rounds of lasgd")

    abort = leave = _do_nothing
    wait_all_to_all = wait_all_gather = wait_p2p = _refuse
