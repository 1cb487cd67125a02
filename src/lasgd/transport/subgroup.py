"""Some of a run's ranks, which average among themselves, under the numbers that they have in the whole run."""

from __future__ import annotations

from torch import Tensor

from lasgd.transport.gloo_transport import GlooTransport


class Peers:
    """See `lasgd.transport.base.Transport`. Passes every call on to a group whose ranks are numbered from 0 on."""

    def __init__(self, group: GlooTransport, members: tuple[int, ...]):
        """Takes over `group`, whose ranks have the numbers `members` in the run."""
        self._group, self.members, self.rank = group, members, members[group.rank]

    @property
    def world_size(self) -> int:
        """The number of members."""
        return len(self.members)

    @property
    def bytes_sent(self) -> int:
        """Payload bytes that this rank has sent to average vectors."""
        return self._group.bytes_sent

    def wait_all_reduce(self, header: Tensor, vector: Tensor, timeout_s: float) -> tuple[float, float]:
        """See Group."""
        return self._group.wait_all_reduce(header, vector, timeout_s)

    def wait_all_to_all(
        self, header: Tensor, pieces: Tensor, received: Tensor, timeout_s: float
    ) -> tuple[float, float]:
        """See SupportsAllToAll."""
        return self._group.wait_all_to_all(header, pieces, received, timeout_s)

    def wait_all_gather(self, piece: Tensor, received: Tensor, timeout_s: float) -> float:
        """See SupportsAllToAll."""
        return self._group.wait_all_gather(piece, received, timeout_s)

    def wait_broadcast(self, tensor: Tensor, source: int, timeout_s: float) -> None:
        """See Group."""
        self._group.wait_broadcast(tensor, self.members.index(source), timeout_s)

    def wait_exchange(self, topic: str, value: bytes, timeout_s: float) -> list[bytes]:
        """See Group."""
        return self._group.wait_exchange(topic, value, timeout_s)

    def leave(self, reason: str | None = None) -> None:
        """See Group."""
        self._group.leave(reason)
