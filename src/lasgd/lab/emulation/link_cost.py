"""How long collectives and messages take on an emulated link."""

from __future__ import annotations

from dataclasses import dataclass

from lasgd.transport import cost


@dataclass(frozen=True, kw_only=True)
class EmulatedLink:
    """The links of `world_size` ranks, described by how long a round takes, by their speed, or by both.

    With both, the longer time counts. Raises ValueError if a size, a time or a bandwidth is not positive.
    """

    world_size: int
    vector_bytes: int
    """Size of the whole vector."""
    round_s: float | None = None
    """Seconds for an all-reduce of the whole vector; a part takes its share, and the header nothing."""
    bandwidth_bytes_per_s: float | None = None
    """Speed of every rank's link, each way; then headers cost time too."""
    latency_s: float = 0.0
    """Seconds that a message is on its way; needs a bandwidth."""

    def __post_init__(self) -> None:
        for name in ("vector_bytes", "round_s", "bandwidth_bytes_per_s"):
            value = getattr(self, name)
            if value is not None and not value > 0:
                raise ValueError(f"{name} is {value}; expected more than 0")
        if self.latency_s < 0 or (self.latency_s and self.bandwidth_bytes_per_s is None):
            raise ValueError(
                f"latency_s is {self.latency_s}; expected 0 or more, and more than 0 only with a bandwidth"
            )

    def all_reduce_s(self, n_bytes: int, header_bytes: int) -> float:
        """Seconds for an all-reduce of `n_bytes` of the vector, with its header."""
        seconds = self._share_of_round_s(n_bytes)
        if self.bandwidth_bytes_per_s is not None:
            link = self.world_size, self.latency_s, self.bandwidth_bytes_per_s
            seconds = max(seconds, cost.ring_all_reduce_s(header_bytes + n_bytes, *link))
        return seconds

    def pieces_s(self, n_bytes: int, header_bytes: int) -> float:
        """Seconds for an all-to-all or an all-gather whose pieces are `n_bytes` together, with its header.

        With `round_s` it takes half as long as an all-reduce of as many bytes.
        """
        seconds = self._share_of_round_s(n_bytes) / 2
        if self.bandwidth_bytes_per_s is not None:
            link_s = cost.pieces_s(n_bytes, self.world_size, self.latency_s, self.bandwidth_bytes_per_s)
            link_s += cost.ring_all_reduce_s(
                header_bytes, self.world_size, latency_s=0.0, bandwidth_bytes_per_s=self.bandwidth_bytes_per_s
            )
            seconds = max(seconds, link_s)
        return seconds

    def message_s(self, n_bytes: int) -> float:
        """Seconds for which a message of `n_bytes` occupies a link, without the latency.

        With `round_s`, the link is as fast as a ring all-reduce would need it.
        """
        seconds = 0.0
        if self.world_size > 1:
            seconds = self._share_of_round_s(n_bytes) * self.world_size / (2 * (self.world_size - 1))
        if self.bandwidth_bytes_per_s is not None:
            seconds = max(seconds, n_bytes / self.bandwidth_bytes_per_s)
        return seconds

    def broadcast_s(self, n_bytes: int) -> float:
        """Seconds for a broadcast; 0 without a bandwidth."""
        if self.bandwidth_bytes_per_s is None:
            return 0.0
        return cost.broadcast_s(n_bytes, self.world_size, self.latency_s, self.bandwidth_bytes_per_s)

    def _share_of_round_s(self, n_bytes: int) -> float:
        return 0.0 if self.round_s is None else self.round_s * n_bytes / self.vector_bytes
