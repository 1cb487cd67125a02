"""The two safe states, in which all ranks have one gradient and one model."""

from __future__ import annotations

from collections.abc import Iterable

from torch import Tensor

from lasgd.averaging.compression.stochastic import StochasticCodec
from lasgd.ddp.ranks.grid import Grid
from lasgd.ddp.states.contract import State
from lasgd.ddp.states.equalizing import wait_mean
from lasgd.ddp.states.gradient_exchange import Exchanges


class ExactState(State):
    """The gradients have DDP's bits. DDP and FSDP2 reduce them without `submit`."""

    kind = "exact"

    def submit(self, gradients: Iterable[Tensor], grid: Grid | None) -> None:
        """Replaces `gradients` with their mean over the column of a `grid`, or over all ranks."""
        wait_mean(gradients, grid, keeps_dtype=True)

    def wait(self) -> None:
        """Returns at once, because `submit` blocks."""


class CompressedState(State):
    """The gradients are rounded stochastically between the machines."""

    kind = "compressed"

    def __init__(self, codec: StochasticCodec, exchanges: Exchanges):
        self._codec = codec
        self._exchanges = exchanges

    def submit(self, gradients: Iterable[Tensor], grid: Grid | None) -> None:
        """Begins to replace `gradients` with their mean over the machines.

        Without a `grid`, only a node's leader calls it, with the mean gradients of its node.
        """
        self._exchanges.submit(gradients, self._codec, grid)

    def wait(self) -> None:
        """Waits until all submitted gradients hold their mean. Raises PeerError."""
        self._exchanges.wait()


SafeState = ExactState | CompressedState
