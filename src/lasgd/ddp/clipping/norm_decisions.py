"""Gives all ranks one gradient norm if the program decides by it, as when it skips a step on NaN.

Under DDP, all ranks then skip together. A rank that skipped alone would count other steps, and call
other collectives. A decision needs the norm as a Python value before the step, so programs that
only log it afterwards do not wait for it.
"""

from __future__ import annotations

import functools
import math
import struct
import time
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from typing import Any

from torch import GradScaler, Tensor

from lasgd.ddp.ranks.cluster import Cluster
from lasgd.ddp.ranks.grid import Grid
from lasgd.ddp.ranks.lockstep import Lockstep
from lasgd.ddp.ranks.reports import Status
from lasgd.network.messaging.message_stream import Priority
from lasgd.network.messaging.protocol import require
from lasgd.system.replacements import NORM_READS
from lasgd.system.threads import TrainingThread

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

    def __init__(self, thread: TrainingThread) -> None:
        self._thread = thread
        self.has_read = False
        """The result of the latest probe."""
        self._due = 0.0
        self._is_watching = False

    def begin(self, passes: int) -> None:
        """Watches the reads until `end`, if a probe is due after so many `passes`."""
        if self._is_watching or passes < self._due:
            return
        self._due = PROBE_GROWTH * passes
        self.has_read = False
        self._is_watching = True
        for name in NORM_READS.names["Tensor"]:
            NORM_READS.wrap(Tensor, name, functools.partial(self._ending, has_read=True))
        # A GradScaler reads its overflows, which the machines have shared already.
        NORM_READS.wrap(GradScaler, "step", functools.partial(self._ending, has_read=False))

    def _ending(self, original: Callable, has_read: bool) -> Callable:
        def call(*args: Any, **kwargs: Any) -> Any:
            if self._is_watching and self._thread.is_calling:
                self.has_read = has_read
                self.end()
            return original(*args, **kwargs)

        return call

    def end(self) -> None:
        """Stops watching."""
        if self._is_watching:
            self._is_watching = False
            NORM_READS.undo()


class NormExchange:
    """Exchanges the machines' norms. It is no collective, because a rank may leave one out."""

    def __init__(
        self,
        cluster: Cluster,
        lockstep: Lockstep,
        say: Callable[[str], None],
        thread: TrainingThread,
    ):
        self._cluster = cluster
        self._lockstep = lockstep
        self._say = say
        self._probe = ReadProbe(thread)
        self._is_needed = False  # whether the latest probe of any machine has found a read
        self._has_explained = False
        self._passes = 0
        self._count = 0  # of the norms since that pass
        self._misses = Counter[int]()

    def add_pass(self, status: Status) -> Status:
        """Counts a pass, and returns its `status` with the result of the latest probe."""
        self._passes += 1
        self._count = 0
        return status._replace(reads_norm=self._probe.has_read)

    def follow(self, statuses: Mapping[int, Status]) -> None:
        """Begins or ends the exchange, by the statuses of one pass."""
        self._is_needed = any(status.reads_norm for status in statuses.values())

    def end_probe(self) -> None:
        """Notes that the program has come to its step or its next forward pass."""
        self._probe.end()

    def wait_shared(
        self, norm: Tensor, grid: Grid | None, step_s: float | None, timing: AbstractContextManager
    ) -> float:
        """Replaces a `norm` with the machines' common one if needed, and returns the factor.

        `step_s` is None while the steps are exact. A wait happens within `timing`.
        """
        self._count += 1
        is_taken_by_all = self._count <= MAX_NORMS and self._misses[self._count] < MAX_MISSES
        factor = 1.0
        if self._is_needed and is_taken_by_all and step_s is not None:
            if not self._has_explained:
                self._has_explained = True
                self._say(WAITS_FOR_NORMS)
            own = norm.item()
            with timing:
                common = self._wait_common(own, grid, step_s)
            norm.fill_(common)
            # The shards of a model must be clipped alike, but each has a part of the norm.
            if own and not grid:
                factor = common / own
        self._probe.begin(self._passes)
        return factor

    def _wait_common(self, own: float, grid: Grid | None, step_s: float) -> float:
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
