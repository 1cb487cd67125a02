"""Gives all ranks one gradient norm if the program decides by it, as when it skips a step on NaN.

Under DDP, all ranks then skip together. A rank that skipped alone would count other steps, and call
other collectives. A decision needs the norm as a Python value before the step, so programs that
only log it afterwards do not wait for it.
"""

import math
import struct
import threading
import time
from collections import Counter
from collections.abc import Callable
from typing import Any

from torch import Tensor

from lasgd.ddp.checks.lockstep import Lockstep
from lasgd.ddp.ranks.cluster import Cluster
from lasgd.network.messaging.message_stream import Priority
from lasgd.network.messaging.protocol import require

READS = ("__bool__", "__float__", "item", "numpy", "tolist")
PROBE_GROWTH = 1.25
"""The passes between two probes grow, because Python stops caching the attributes of a class that
has been changed a thousand times."""

MAX_NORMS = 4
"""Only this many norms after a pass are exchanged. A loop over the parameters takes hundreds."""
MAX_MISSES = 2
"""After so many timeouts in a row, a norm counts as one that the other machines do not take."""
NETWORK_S = 2.0
"""A rank that has begun its backward pass is awaited for two steps, and for this long."""
CHANNEL = "norms"
_NORM = struct.Struct("<d")

WAITS_FOR_NORMS = (
    "the program reads a value between taking the gradient's norm and its step, so each step waits "
    "for the norms of the other machines. If it only logs the norm, read it after the step"
)


class ReadProbe:
    """Finds out whether the program reads any tensor between taking a norm and its step."""

    def __init__(self) -> None:
        self.has_read = False
        """The result of the latest probe."""
        self._due = 0.0
        self._replaced: list[str] = []

    def begin(self, passes: int) -> None:
        """Watches the reads until `end`, if a probe is due after so many `passes`."""
        if self._replaced or passes < self._due:
            return
        self._due = PROBE_GROWTH * passes
        self.has_read = False
        # Each is inherited from a class of C++, unless another library has replaced it.
        originals = {name: getattr(Tensor, name) for name in READS if name not in vars(Tensor)}
        self._replaced = list(originals)
        for name, original in originals.items():
            setattr(Tensor, name, self._noting(original))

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


class NormExchange:
    """Exchanges the machines' norms. It is no collective, because a rank may leave one out."""

    def __init__(self, cluster: Cluster, lockstep: Lockstep):
        self.is_needed = False
        """Whether the latest probe of any machine has found a read."""
        self._cluster = cluster
        self._lockstep = lockstep
        self._passes = 0
        self._count = 0  # of the norms since that pass
        self._misses = Counter[int]()

    def add_norm(self, passes: int) -> bool:
        """Counts a norm that follows so many `passes`, and returns whether to exchange it."""
        self._count = self._count + 1 if passes == self._passes else 1
        self._passes = passes
        is_taken_by_all = self._count <= MAX_NORMS and self._misses[self._count] < MAX_MISSES
        return self.is_needed and is_taken_by_all

    def wait_common(self, own: float, grid: Any, step_s: float) -> float:
        """Returns the root mean square over the machines, or the `own` norm after a timeout."""
        cluster = self._cluster
        messenger = cluster.peers.messenger
        names = [contact.name for contact in cluster.peers.contacts]
        sources = grid.ranks if grid else cluster.leaders
        targets = grid.ranks if grid else range(len(names))
        key = f"{self._passes} {self._count}"
        if cluster.rank in sources:
            for rank in targets:
                messenger.send(names[rank], CHANNEL, key, _NORM.pack(own), Priority.CONTROL)

        self._lockstep.wait_caught_up()
        deadline_s = time.perf_counter() + 2 * step_s + NETWORK_S
        norms = []
        for rank in sources:
            remaining_s = max(0.0, deadline_s - time.perf_counter())
            message = messenger.wait_receive(CHANNEL, key, remaining_s, names[rank])
            if message is None:
                self._misses[self._count] += 1
                return own
            require(message.size == _NORM.size, f"rank {rank}", "its norm", "it has another size")
            norms += _NORM.unpack(bytes(message))
        del self._misses[self._count]
        return math.hypot(*norms) / math.sqrt(len(norms))
