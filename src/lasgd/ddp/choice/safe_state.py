"""The steps of a run that is not averaged, in which all ranks have one gradient and one model."""

from __future__ import annotations

from collections.abc import Iterable

from torch import Tensor

from lasgd.averaging.compression.stochastic import CODECS, StochasticCodec, bits_per_element
from lasgd.ddp.checks.lockstep import Lockstep
from lasgd.ddp.choice.bits import BitsChoice, read_bits
from lasgd.ddp.choice.gradient_exchange import GradientExchange
from lasgd.ddp.choice.reduction import Reduction
from lasgd.ddp.ranks.cluster import Cluster


class SafeState:
    """Knows whether the gradients are exact or compressed, and exchanges the compressed ones."""

    def __init__(self, cluster: Cluster, lockstep: Lockstep):
        self._cluster = cluster
        self._lockstep = lockstep
        self._chosen_bits = read_bits()
        self._exchanges: dict[str, GradientExchange] = {}
        self.gradient_bytes = 0
        """The dense gradients of an iteration. The number must be equal on all ranks."""
        self.element_bits = 32.0
        self._has_averaged = False
        self.reset()

    def reset(self) -> None:
        """Returns to exact gradients, and forgets the measurements."""
        self.choice = BitsChoice([self._chosen_bits] if self._chosen_bits else tuple(CODECS))

    @property
    def codec(self) -> StochasticCodec | None:
        """The codec of the gradients, or None while they are exact."""
        return CODECS.get(self.choice.bits)

    @property
    def bytes_sent(self) -> int:
        """The compressed gradients that this rank has sent. Thread-safe."""
        return sum(each.bytes_sent for each in list(self._exchanges.values()))

    @property
    def wire_bits(self) -> float:
        """The size of a compressed element, or 0 while the gradients are exact."""
        return bits_per_element(codec) if (codec := self.codec) else 0.0

    def force(self) -> bool:
        """Compresses, and returns whether that begins now.

        The bits depend on no step's duration, so that two runs give the same result.
        """
        if self.codec:
            return False
        default_bits = max(CODECS) if self._cluster.is_fast else min(CODECS)
        self.choice.bits = self._chosen_bits or default_bits
        return True

    def choose(self, wait_s: float, is_waiting: bool, needs_exact: bool) -> bool:
        """Compresses as much as the link needs, and returns whether the bits have changed.

        An exact iteration waits for `wait_s`, which is 0 if unknown. `is_waiting` says that the
        current iterations wait long.
        """
        choice = self.choice
        earlier = choice.bits
        if needs_exact:
            choice.bits = 0
        elif earlier:
            choice.follow(is_waiting)
        elif is_waiting or self._has_averaged:
            cost = self._cluster.cost
            transfer_s = self.gradient_bytes / cost.bytes_per_s
            wait_s = max(0.0, wait_s - cost.latency_s) if wait_s else transfer_s
            # The link may have become slower since it was probed.
            choice.begin(max(transfer_s, wait_s), wait_s, self.element_bits)
        self._has_averaged = False
        return choice.bits != earlier

    def begin_averaging(self) -> None:
        """Stops compressing, until the next `choose`."""
        self.choice.bits = 0
        self._has_averaged = True

    def submit(self, reduction: Reduction, gradients: Iterable[Tensor], weight: float) -> None:
        """Like `GradientExchange.submit`, among a sharded model's column, or else the leaders."""
        assert self.codec is not None
        name = "shards" if reduction.grid else "gradients"
        if name not in self._exchanges:
            ranks = reduction.grid.ranks if reduction.grid else self._cluster.leaders
            peers = self._cluster.peers
            self._exchanges[name] = GradientExchange(peers, ranks, name, self._lockstep)
        self._exchanges[name].submit(gradients, self.codec, weight)

    def wait(self) -> None:
        """Waits until all submitted gradients hold their sum. Raises PeerError."""
        for exchange in self._exchanges.values():
            exchange.wait()
