"""Fetches objects from the stores of other machines, and serves those of this machine.

The receiver asks for pieces, and the sender replies with those that it has. Each pair of machines
has one request in flight, so the memory does not depend on the size of a file.
"""

from __future__ import annotations

import contextlib
import math
import threading
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import Annotated

from msgspec import Meta, Struct

from lasgd.errors import MalformedMessageError
from lasgd.launcher.sync.listings import Digest, pack, unpack
from lasgd.launcher.sync.objects import RECEIVED, DamagedObjectError, ObjectStore
from lasgd.network.messaging.message_stream import Message, Priority
from lasgd.network.messaging.messenger import Messenger
from lasgd.network.messaging.protocol import Count
from lasgd.system.timeouts import POLL_INTERVAL_S, THREAD_TIMEOUT_S

CHANNEL = "objects"
MAX_OBJECTS_PER_REQUEST = 512
MIN_REPLY_BYTES = 2**15
MAX_REPLY_BYTES = 2**23
REPLY_S = 1.0
"""The size of the replies adapts to this duration, so that a new goal does not wait long."""
MAX_QUEUEING_S = 0.02
"""The delay that a transfer may add to the packets of the training."""
RETRY_INTERVAL_S = 0.2


class _Request(Struct):
    wanted: Annotated[list[tuple[Digest, Count]], Meta(max_length=MAX_OBJECTS_PER_REQUEST)]
    """Each object, with the offset from which on it is missing."""
    max_bytes: Annotated[int, Meta(ge=1, le=MAX_REPLY_BYTES)]
    yields: bool
    damaged: Annotated[list[Digest], Meta(max_length=MAX_OBJECTS_PER_REQUEST)]
    """The objects that have arrived with a wrong digest, which their sender should verify."""


_Reply = list[tuple[Digest, Count, bytes]]


@dataclass
class Goal:
    """A set of objects to fetch. After `Transfer.pursue`, only the fetching thread changes it."""

    missing: dict[str, int]
    """The size of each object, by its digest."""
    sources: Sequence[str]
    """The messengers to ask, in this order."""
    yields: bool = False
    """Whether the transfer leaves the link to the training."""
    reserve_bytes: int = 0
    """How much of the disk must stay free."""
    prefixes: dict[str, str] = field(default_factory=dict)
    """For some objects, an object of this machine with which they may begin."""
    received_bytes: int = 0
    error: OSError | MalformedMessageError | None = None
    ended: threading.Event = field(default_factory=threading.Event)
    """Set when the store has all objects, or there is an `error`."""


class Transfer:
    """Owns one thread that fetches and one that serves, until `close`."""

    def __init__(self, messenger: Messenger, store: ObjectStore):
        self._messenger = messenger
        self._store = store
        self._goal: Goal | None = None
        self._asked: set[str] = set()  # the sources whose replies are in flight
        self._max_bytes = MIN_REPLY_BYTES
        self._damaged: list[str] = []
        self._closed = threading.Event()
        self._threads = [
            threading.Thread(target=target, name="lasgd-transfer", daemon=True)
            for target in (self._fetch, self._serve)
        ]
        for thread in self._threads:
            thread.start()

    def pursue(self, goal: Goal | None) -> None:
        """Replaces the current goal. What has arrived of an object is kept for the next goal."""
        self._goal = goal

    def close(self) -> None:
        """Ends both threads."""
        self._goal = None
        self._closed.set()
        for thread in self._threads:
            thread.join(THREAD_TIMEOUT_S)

    def _serve(self) -> None:
        while not self._closed.is_set():
            if message := self._messenger.wait_receive(CHANNEL, "request", 4 * POLL_INTERVAL_S):
                reply = []
                with contextlib.suppress(MalformedMessageError):
                    reply = self._answer(message)
                self._messenger.send(message.source, CHANNEL, "reply", pack(reply))

    def _answer(self, message: Message) -> _Reply:
        request: _Request = unpack(bytes(message), "a machine", schema=_Request)
        max_queueing_s = MAX_QUEUEING_S if request.yields else math.inf
        self._messenger.limit_queueing(message.source, max_queueing_s)
        for digest in request.damaged:
            with contextlib.suppress(OSError):
                self._store.copy_out(digest, None)
        reply: _Reply = []
        remaining = request.max_bytes
        for digest, offset in request.wanted:
            with contextlib.suppress(OSError):  # this machine lacks the object
                reply.append((digest, offset, self._store.read(digest, offset, remaining)))
                remaining -= len(reply[-1][2])
            if remaining == 0:
                break
        return reply

    def _fetch(self) -> None:
        while not self._closed.wait(POLL_INTERVAL_S / 5):
            goal = self._goal
            if goal is None or goal.ended.is_set():
                continue
            try:
                self._wait_fetched(goal)
            except (OSError, MalformedMessageError) as error:
                goal.error = error
            if goal.error or not goal.missing:
                goal.ended.set()

    def _wait_fetched(self, goal: Goal) -> None:
        """Returns once `goal` is reached or replaced."""
        store = self._store
        goal.missing = store.find_missing(goal.missing)
        if goal.missing:
            needed = sum(size - store.received_bytes(key) for key, size in goal.missing.items())
            store.require_room(needed + goal.reserve_bytes)
        # A wrong guess fails the check of the digest, and then the whole object is fetched.
        for digest in goal.missing.keys() & goal.prefixes.keys():
            store.begin_with(digest, goal.prefixes[digest])
        while goal.missing and self._goal is goal:
            for source in goal.sources:
                self._wait_drained(goal, source)
            if goal.missing:
                time.sleep(RETRY_INTERVAL_S)  # a source may be fetching them itself

    def _wait_drained(self, goal: Goal, source: str) -> None:
        """Fetches all that `source` has of the missing objects, the small ones first."""
        queue = dict.fromkeys(sorted(goal.missing, key=goal.missing.__getitem__))
        while queue and self._goal is goal and not self._messenger.link(source).is_closed:
            batch = list(islice(queue, MAX_OBJECTS_PER_REQUEST))
            received = self._wait_batch(goal, source, batch)
            for digest in batch:
                if not received or digest not in goal.missing:
                    del queue[digest]

    def _wait_batch(self, goal: Goal, source: str, batch: Sequence[str]) -> bool:
        """Requests pieces of these objects, and returns whether any has arrived."""
        if source in self._asked:  # for an earlier goal
            self._wait_reply(goal, source)
        wanted = [(key, self._store.received_bytes(key)) for key in batch if key in goal.missing]
        request = _Request(wanted, self._max_bytes, goal.yields, self._damaged)
        self._damaged = []
        self._asked.add(source)
        self._messenger.send(source, CHANNEL, "request", pack(request), Priority.CONTROL)
        begin_s = time.perf_counter()
        reply = self._wait_reply(goal, source)
        if time.perf_counter() - begin_s > REPLY_S:
            self._max_bytes = max(MIN_REPLY_BYTES, self._max_bytes // 2)
        elif sum(len(content) for *_, content in reply) >= self._max_bytes:
            self._max_bytes = min(MAX_REPLY_BYTES, self._max_bytes * 2)
        return self._store_reply(goal, reply)

    def _wait_reply(self, goal: Goal, source: str) -> _Reply:
        while self._goal is goal and not self._messenger.link(source).is_closed:
            if message := self._messenger.wait_receive(CHANNEL, "reply", POLL_INTERVAL_S, source):
                self._asked.discard(source)
                return unpack(bytes(message), "a machine", schema=_Reply)
        if self._goal is goal:  # the reply may be lost with the connection
            self._asked.discard(source)
        return []

    def _store_reply(self, goal: Goal, reply: _Reply) -> bool:
        earlier_bytes = goal.received_bytes
        complete = set()
        try:
            for digest, offset, content in reply:
                size = goal.missing.get(digest)
                try:
                    if size is not None and self._store.receive(digest, size, offset, content):
                        complete.add(digest)
                    goal.received_bytes += len(content)
                except DamagedObjectError:
                    self._damaged.append(digest)
            self._store.commit(complete, RECEIVED)
        except FileNotFoundError:  # the program has deleted the folder, or the goal is obsolete
            self._store.create()
            return False
        for digest in complete:
            del goal.missing[digest]
        return bool(complete) or goal.received_bytes > earlier_bytes
