"""Gives all ranks one gradient norm if the program decides by it, as when it skips a step on NaN.

Under DDP, all ranks then skip together. A rank that skipped alone would count other steps, and call
other collectives. A decision needs the norm as a Python value before the step, so programs that
only log it afterwards do not wait for it.
"""

import math
import struct
import threading
import time
from collections.abc import Callable
from typing import Any

from torch import Tensor

from lasgd.ddp.checks.lockstep import LEAD
from lasgd.ddp.ranks.cluster import Cluster
from lasgd.network.messaging.message_stream import Priority
from lasgd.network.messaging.protocol import require

READS = ("__bool__", "__float__", "item", "numpy", "tolist")
CHANNEL = "norms"
NETWORK_S = 2.0
"""A norm is awaited for this long, beyond the steps by which its rank may be behind."""
_NORM = struct.Struct("<d")

WAITS_FOR_NORMS = (
    "the program reads a value between clip_grad_norm_ and its step, so each step waits for the "
    "norms of the other machines. If it only logs the norm, read it after the step"
)


class ReadProbe:
    """Finds out whether the program reads any tensor between its clipping and its step."""

    def __init__(self) -> None:
        self.has_read = False
        self._clippings = 0
        self._replaced: list[str] = []

    def begin(self) -> None:
        """Watches the reads from the first, second, fourth, ... clipping on, until `end`."""
        self._clippings += 1
        if self.has_read or self._replaced or self._clippings.bit_count() > 1:
            return
        # Each is inherited from a class of C++, unless another library has replaced it.
        self._replaced = [name for name in READS if name not in vars(Tensor)]
        for name in self._replaced:
            setattr(Tensor, name, self._noting(getattr(Tensor, name)))

    def _noting(self, original: Callable) -> Callable:
        thread = threading.get_ident()

        def read(*args: Any, **kwargs: Any) -> Any:
            if threading.get_ident() == thread:
                self.has_read = True
                self.end()
            return original(*args, **kwargs)

        return read

    def end(self) -> None:
        """Stops watching."""
        while self._replaced:
            delattr(Tensor, self._replaced.pop())


def wait_common_norm(cluster: Cluster, grid: Any, own: float, passes: int, step_s: float) -> float:
    """Returns the root mean square of all machines' norms, or of a `Grid`'s column, at one pass.

    This is no collective, because a rank may have left out its clipping. If a norm does not arrive
    in time, the result is the `own` one.
    """
    peers = cluster.peers
    names = [contact.name for contact in peers.contacts]
    sources = grid.ranks if grid else cluster.leaders
    targets = grid.ranks if grid else range(peers.world_size)
    if cluster.rank in sources:
        for rank in targets:
            peers.messenger.send(
                names[rank], CHANNEL, str(passes), _NORM.pack(own), Priority.CONTROL
            )

    deadline_s = time.perf_counter() + LEAD * step_s + NETWORK_S
    norms = []
    for rank in sources:
        remaining_s = max(0.0, deadline_s - time.perf_counter())
        message = peers.messenger.wait_receive(CHANNEL, str(passes), remaining_s, names[rank])
        if message is None:
            return own
        require(message.size == _NORM.size, f"rank {rank}", "its norm", "it has another size")
        norms += _NORM.unpack(bytes(message))
    return math.hypot(*norms) / math.sqrt(len(norms))
