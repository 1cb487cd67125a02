"""The lighthouse's records of the training processes, and of their signs of life."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from lasgd.elastic.lighthouse.lease import MIN_EVICTION_S
from lasgd.elastic.lighthouse.membership_messages import MAX_RANKS, RankStatus
from lasgd.network.messaging.key_value_service import ReplyCallback, RequestRejected

MAX_PAUSE_S = 90.0
"""A rank stays a member for this long while one of its threads holds the GIL, as a garbage
collection or a long call of a library may. Averaging waits for it, and training continues."""

MAX_TICK_INTERVAL_S = 0.3
"""A longer time between two ticks means that the server itself was suspended or overloaded."""


@dataclass(eq=False)
class RegisteredProcess:
    """The server's record of one registered training process."""

    rank: int  # -1 until one is assigned
    last_seen_s: float
    generation: str = ""  # the latest generation that the process was assigned to, if any
    timeout_s: float = 0.0  # the eviction timeout that it has derived from its delays
    paused_s: float = -math.inf  # when it was last known to be running, although it was silent
    contact: Sequence[str] = ()  # of its messenger
    has_model: bool = False
    is_ending: bool = False  # it knows that training has finished
    is_complete: bool = False  # it knows that all members have the final average
    answer: ReplyCallback | None = None  # set while it waits for the next generation
    requested_s: float = 0.0  # when it began to wait
    is_starting: bool = False  # it does not know yet whether training has begun
    resumes: bool = False  # its script resumes from checkpoints
    machine: str = ""  # "ID/NUMBER OF RANKS" if a launcher has started it

    @property
    def is_waiting(self) -> bool:
        """Whether the process has requested the next generation and has no reply yet."""
        return self.answer is not None

    @property
    def can_restart_run(self) -> bool:
        """Whether the process is starting, and will load a checkpoint."""
        return self.is_starting and self.resumes


class ProcessTable(dict[str, RegisteredProcess]):
    """The registered processes, by the names of their messengers."""

    def __init__(self, now_s: float):
        super().__init__()
        self._last_tick_s = now_s

    @property
    def has_model(self) -> bool:
        """Whether any process has the run's model, which means that training has begun."""
        return any(process.has_model for process in self.values())

    def contacts_with_model(self) -> dict[int, Sequence[str]]:
        """Returns the contacts of the processes that have the model, by ascending rank."""
        processes = [process for process in self.values() if process.has_model]
        return dict(sorted((process.rank, process.contact) for process in processes))

    def record_status(self, status: RankStatus, now_s: float) -> RegisteredProcess:
        """Updates the record of the sender, registering it if necessary, and returns it."""
        process = self.get(status.name) or self._register(status, now_s)
        process.last_seen_s = now_s
        process.timeout_s = status.timeout_s
        # Only `next_generation` carries the contact. The name alone is enough to use the relay.
        process.contact = status.contact or process.contact or (status.name,)
        process.has_model = status.has_model
        process.is_complete = status.is_complete
        process.is_ending = status.is_ending
        process.machine = status.machine

        # The traffic that the sender has received from other ranks is a sign of life too.
        heard = set(status.heard)
        for other in self.values():
            # Closed connections take precedence: the sender may have heard the rank just before.
            if other.rank in heard and other.last_seen_s != -math.inf:
                other.last_seen_s = now_s
        return process

    def _register(self, status: RankStatus, now_s: float) -> RegisteredProcess:
        if len(self) >= MAX_RANKS:
            raise RequestRejected(f"{MAX_RANKS:,} ranks are registered already")
        rank = status.rank
        if any(other.rank == rank for other in self.values()):
            rank = -1  # the process gets a free rank with its first generation
        self[status.name] = RegisteredProcess(rank, now_s, status.generation)
        return self[status.name]

    def record_relay_event(self, event: str, name: str, now_s: float) -> float:
        """Records that the relay has found the process `name` alive, paused or disconnected.

        Returns the seconds of silence after which the relay should test the process, or 0 if the
        process is not registered.
        """
        process = self.get(name)
        if process is None:
            return 0
        if event == "alive":
            process.last_seen_s = now_s
        elif event == "disconnected":
            process.last_seen_s = -math.inf  # the next tick evicts it, whatever its timeout
        else:
            process.paused_s = now_s
        return max(MIN_EVICTION_S, process.timeout_s) / 2

    def find_silent(self, now_s: float, min_timeout_s: float) -> list[str]:
        """Returns the names of the processes that have been silent too long. Call it every tick."""
        # The time in which the server could not read heartbeats does not count as silence.
        pause_s = max(0.0, now_s - self._last_tick_s - MAX_TICK_INTERVAL_S)
        self._last_tick_s = now_s
        silent = []
        for name, process in self.items():
            process.last_seen_s = min(now_s, process.last_seen_s + pause_s)
            timeout_s = max(min_timeout_s, process.timeout_s)
            if now_s - process.paused_s < timeout_s:
                timeout_s = MAX_PAUSE_S
            if now_s - process.last_seen_s > timeout_s:
                silent.append(name)
        return silent
