"""Chooses between the two safe states, exact and compressed, and remembers why. It has no I/O."""

from __future__ import annotations

from lasgd.averaging.compression.stochastic import CODECS, StochasticCodec, bits_per_element
from lasgd.ddp.choice.bits import BitsChoice, read_bits
from lasgd.ddp.ranks.handshake import AllReduceCost


class SafeChoice:
    """Knows whether the gradients are exact or compressed while a run is not averaged."""

    def __init__(self) -> None:
        self._chosen_bits = read_bits()
        self._gradient_bytes = 0
        self._element_bits = 32.0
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
    def wire_bits(self) -> float:
        """The size of a compressed element, or 0 while the gradients are exact."""
        return bits_per_element(codec) if (codec := self.codec) else 0.0

    def add_estimate(self, gradient_bytes: int, element_bits: float, forward_s: float) -> None:
        """Notes the dense gradients of an iteration. The numbers must be equal on all ranks."""
        self._gradient_bytes = gradient_bytes
        self._element_bits = element_bits
        self.choice.compute_s = self.choice.compute_s or forward_s

    def force(self, is_link_fast: bool) -> bool:
        """Compresses, and returns whether that begins now.

        The bits depend on no step's duration, so that two runs give the same result.
        """
        if self.codec:
            return False
        default_bits = max(CODECS) if is_link_fast else min(CODECS)
        self.choice.bits = self._chosen_bits or default_bits
        return True

    def choose(
        self, cost: AllReduceCost, wait_s: float, is_waiting: bool, needs_exact: bool
    ) -> bool:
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
            transfer_s = self._gradient_bytes / cost.bytes_per_s
            wait_s = max(0.0, wait_s - cost.latency_s) if wait_s else transfer_s
            # The link may have become slower since it was probed.
            choice.begin(max(transfer_s, wait_s), wait_s, self._element_bits)
        self._has_averaged = False
        return choice.bits != earlier

    def begin_averaging(self) -> None:
        """Stops compressing, until the next `choose`."""
        self.choice.bits = 0
        self._has_averaged = True
