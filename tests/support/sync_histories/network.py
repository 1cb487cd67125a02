"""Stands in for the messenger and the transfer, so that nothing waits for a clock."""

from __future__ import annotations

import threading
from collections import defaultdict, deque

from lasgd.errors import PeerError
from lasgd.launcher.sync.fetching import Goal
from lasgd.launcher.sync.objects import RECEIVED, DamagedObjectError, ObjectStore
from lasgd.network.messaging.messenger import Contact, LinkStatus


class Network:
    def __init__(self) -> None:
        self.changed = threading.Condition()
        self.inboxes: dict[tuple[str, ...], deque[bytes]] = defaultdict(deque)
        self.transfers: dict[str, Transfer] = {}
        self.messages = 0
        self.departed: set[str] = set()
        """The machines that send nothing more in the current agreement."""

    def depart(self, name: str) -> None:
        with self.changed:
            self.departed.add(name)
            self.changed.notify_all()


class Messenger:
    def __init__(self, network: Network, *_: object):
        self.network = network
        self.contact = Contact(f"{len(network.transfers):016x}", "127.0.0.1:1", "", "")

    def send(self, name: str, channel: str, key: str, content: bytes, *_: object) -> None:
        with self.network.changed:
            self.network.inboxes[name, channel, key, self.contact.name].append(content)
            self.network.messages += 1
            self.network.changed.notify_all()

    def wait_receive(self, channel: str, key: str, timeout_s: float, source: str) -> bytes | None:
        network = self.network
        with network.changed:
            inbox = network.inboxes[self.contact.name, channel, key, source]
            if timeout_s:
                network.changed.wait_for(lambda: inbox or source in network.departed)
                if not inbox:
                    raise PeerError("a machine is lost")
            return inbox.popleft() if inbox else None

    def link(self, name: str) -> LinkStatus:
        return LinkStatus()

    def _ignore(self, *_: object) -> None:
        pass

    add = close = close_channel = _ignore


class Transfer:
    """Fetches only when it is told to, except in an agreement."""

    def __init__(self, messenger: Messenger, store: ObjectStore):
        self.store = store
        self._network = messenger.network
        self._network.transfers[messenger.contact.name] = self
        self._goal: Goal | None = None

    def pursue(self, goal: Goal | None) -> None:
        self._goal = goal
        if goal and threading.current_thread() is not threading.main_thread():
            self.fetch()
            assert goal.ended.is_set(), "no machine has the files of the agreed version"

    def fetch(self) -> None:
        if not (goal := self._goal):
            return
        for digest, size in self.store.find_missing(goal.missing).items():
            for source in (self._network.transfers[name].store for name in goal.sources):
                if source.has(digest, size) and not self.store.has(digest, size):
                    self.store.create()
                    if digest in goal.prefixes:
                        self.store.begin_with(digest, goal.prefixes[digest])
                    self._copy(source, digest, size)
        if not self.store.find_missing(goal.missing):
            goal.ended.set()

    def _copy(self, source: ObjectStore, digest: str, size: int) -> None:
        for _ in range(2):  # the beginning may be wrong
            offset = self.store.received_bytes(digest)
            try:
                self.store.receive(digest, size, offset, source.read(digest, offset))
            except DamagedObjectError:
                continue
            return self.store.commit([digest], RECEIVED)

    def close(self) -> None:
        self._goal = None
