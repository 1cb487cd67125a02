"""Messages between a fixed set of ranks, on which both transports are built.

The messages carry the short exchanges and the failure notices of every run, and the tensors unless
the ranks choose Gloo. A rank that fails or leaves sends a notice to all others, so that they need
not wait for a timeout. Timeouts count the time in which no data has moved.
"""

from __future__ import annotations

import itertools
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import torch
from torch import Tensor

from lasgd.errors import PeerError, format_ranks
from lasgd.network.messaging.message_stream import Message, Priority
from lasgd.network.messaging.messenger import KEEPALIVE_S, Contact, LinkStatus, Messenger
from lasgd.network.messaging.protocol import decode_text

POLL_INTERVAL_S = 0.1
TIMEOUT_ROUND_TRIPS = 10
"""A timeout is extended by this many of the longest recent round trips, for TCP's retransmissions.
"""
RECONNECT_S = 1.0
"""The time in which a peer whose connections are closed may reconnect. Like a timeout, it is
extended by `TIMEOUT_ROUND_TRIPS` round trips."""
NOTICE_TIMEOUT_S = 2.0
"""How long a rank waits for the notices of the other ranks, to explain a failure or before it shuts
down the relay that it hosts."""
MAX_NOTICE_LENGTH = 500

_LEFT = "left: "
_REPORTS = "reports: "


class Peers:
    """One rank's encrypted connections to the other ranks, which are opened in the background.

    One thread sends and receives at a time. Any thread may ask for the state, abort and leave.
    """

    def __init__(
        self,
        messenger: Messenger,
        contacts: Sequence[Contact],
        channel: str,
        *,
        owns_messenger: bool = False,
        hosts_relay: bool = False,
        is_in_cluster: bool = False,
    ):
        """Begins to connect to the other ranks.

        Args:
            messenger: The messenger of this process.
            contacts: The contacts of all ranks, in rank order.
            channel: A name that is equal on all ranks, and otherwise unused on the `messenger`.
            owns_messenger: Whether `leave` closes the `messenger`.
            hosts_relay: Whether the relay runs in this process, so that `leave` waits briefly.
            is_in_cluster: Whether the run is static, and this rank has a fast link to its store.
        """
        self.messenger = messenger
        self.contacts = contacts
        self.channel = channel
        self.is_in_cluster = is_in_cluster
        self._names = [contact.name for contact in contacts]
        self.rank = self._names.index(messenger.contact.name)
        self.world_size = len(contacts)
        self.others = [(self.rank + step) % self.world_size for step in range(1, self.world_size)]
        """The other ranks, starting after this rank, so that not all send to one rank first."""
        self._owns_messenger = owns_messenger
        self._hosts_relay = hosts_relay
        # The ranks that have left, each with a sentence that explains its failure, or "".
        self._departed: dict[int, str] = {}
        self._sending: list[tuple[int, threading.Event]] = []
        self._operation = ""
        self._timeout_s = 0.0
        self._created_s = time.perf_counter()
        self._is_aborted = self._has_failed = self._has_left = False
        for contact in contacts:
            messenger.add(contact)

    def subgroup(self, ranks: Sequence[int], name: str) -> Peers:
        """Returns the `Peers` of a subset of the ranks. Leave the subgroup before this group."""
        contacts = [self.contacts[rank] for rank in ranks]
        channel = f"{self.channel} {name}"
        return Peers(self.messenger, contacts, channel, is_in_cluster=self.is_in_cluster)

    @property
    def is_local(self) -> bool:
        """Whether all ranks share a loopback interface."""
        return len({contact.host for contact in self.contacts}) == 1

    def links(self) -> dict[int, LinkStatus]:
        """Returns the route, the round trip and the rate of the link to each other rank."""
        return {peer: self.messenger.link(self._names[peer]) for peer in sorted(self.others)}

    # Messages

    def begin(self, operation: str, timeout_s: float) -> None:
        """Sets the timeout of the following waits, and the operation that their errors name."""
        self._operation = operation
        self._timeout_s = timeout_s

    def send(
        self,
        peers: Iterable[int],
        key: str,
        messages: Iterable,
        priority: Priority = Priority.NORMAL,
    ) -> None:
        """Queues byte buffers, which must not change until `wait_sent`. Raises PeerError."""
        if self._has_left or self._has_failed:
            raise PeerError(f"{self._operation}: this rank has left the group")
        for content, peer in itertools.product(messages, peers):
            is_copied = self.messenger.send(self._names[peer], self.channel, key, content, priority)
            self._sending.append((peer, is_copied))

    def wait_message(self, peer: int, key: str) -> Message:
        """Returns the next message of `peer` with this key. Raises PeerError."""

        def receive(timeout_s: float) -> Message | None:
            return self.messenger.wait_receive(self.channel, key, timeout_s, self._names[peer])

        return self._wait(peer, receive)

    def wait_sent(self) -> float:
        """Waits until the messenger has copied all outgoing messages. Returns the current time."""
        while self._sending:
            peer, is_copied = self._sending.pop()
            self._wait(peer, is_copied.wait)
        if self._has_left:  # which cancels the sending
            raise PeerError(f"{self._operation}: this rank has left the group")
        return time.perf_counter()

    def wait_exchange(self, topic: str, value: bytes, timeout_s: float) -> list[bytes]:
        """Implements `Transport.wait_exchange`."""
        self.begin(topic, timeout_s)
        self.publish(topic, value)
        values = [value] * self.world_size
        for peer in sorted(self.others):
            values[peer] = bytes(self.wait_message(peer, f"topic {topic}"))
        self.wait_sent()
        return values

    def publish(self, topic: str, value: bytes) -> None:
        """Contributes `value` to the other ranks' `wait_exchange` on `topic`, without waiting."""
        self.send(self.others, f"topic {topic}", [value], Priority.CONTROL)

    def _wait[T](self, peer: int, poll: Callable[[float], T | None]) -> T:
        """Returns the first true result of `poll(seconds)`, which depends on `peer`."""
        begin_s = time.perf_counter()
        while not (result := poll(POLL_INTERVAL_S)):
            if self._has_left:
                raise PeerError(f"{self._operation}: this rank has left the group")
            # The failure of any rank ends the collective. An orderly departure ends it only if
            # that rank is the awaited peer, because it may just have finished first.
            has_failed = self.has_failure() or peer in self._departed
            links = self.links()
            elapsed_s = time.perf_counter() - begin_s
            link = links[peer]
            longest_round_trip_s = max(other.max_round_trip_s for other in links.values())
            extension_s = TIMEOUT_ROUND_TRIPS * longest_round_trip_s
            # On a slow link, the peer reports its progress less often.
            limit_s = self._timeout_s + extension_s + link.keepalive_s - KEEPALIVE_S
            is_late = min(elapsed_s, link.stalled_s) > limit_s
            if is_late or has_failed or self._is_closed(link, extension_s):
                diagnosis = self._diagnose(peer, links, is_late)
                # The result may have arrived just before a departure.
                if result := poll(0.0):
                    return result
                raise self.failure(f" not finished after {elapsed_s:.1f} s. {diagnosis}")
        return result

    def _is_closed(self, link: LinkStatus, extension_s: float) -> bool:
        """Returns whether the peer's connections are closed, and it has had time to reconnect."""
        if not (self.messenger.forgets_peers or link.has_exited):
            return False  # an outage closes connections too, and only the timeout limits it
        # The messenger outlives a generation, so silence in earlier generations does not count.
        closed_s = min(link.silent_s, time.perf_counter() - self._created_s)
        return link.is_closed and closed_s > RECONNECT_S + extension_s

    # Failures

    def has_failure(self) -> bool:
        """Returns whether another rank is known to have failed."""
        self._read_notices(0.0)
        return self._is_aborted or any(self._departed.copy().values())

    def failure(self, details: str) -> PeerError:
        """Tells the other ranks that the current operation has failed, and returns the error."""
        error = PeerError(f"{self._operation}{details}")
        self._send_notices(f"{_REPORTS}{error}")
        return error

    def wait_diagnosis(self, problem: str) -> str:
        """Reports a failure of Gloo, and returns a sentence on which ranks are its likely cause."""
        # Every rank that waits in the same collective answers with a report. The other ranks have
        # left or are silent.
        self._send_notices(f"{_REPORTS}{problem}")
        deadline_s = time.perf_counter() + NOTICE_TIMEOUT_S
        while True:
            self._read_notices(POLL_INTERVAL_S / 10)
            notices = self._departed.copy()
            for rank, notice in notices.items():
                if not notice.startswith(_REPORTS):
                    return f"Rank {rank} {notice or 'has left the group.'}"
            silent = {rank: link for rank, link in self.links().items() if rank not in notices}
            lost = [rank for rank, link in silent.items() if link.is_closed]
            if lost or not silent or self._is_aborted or time.perf_counter() > deadline_s:
                heard = format_ranks(sorted([self.rank, *notices]))
                return f"Last heard from {heard}; silent: {format_ranks(lost or list(silent))}."

    def _diagnose(self, awaited: int, links: dict[int, LinkStatus], is_late: bool) -> str:
        """Returns the sentences of an error message that say which ranks are the likely cause."""
        notices = self._departed.copy()
        failures = [f"Rank {rank} {notice}" for rank, notice in notices.items() if notice]
        if failures:
            return " ".join(failures)
        if awaited in notices:
            return f"Rank {awaited} has left the group."
        # The awaited rank may itself be waiting for a lost rank.
        lost = []
        for rank, link in links.items():
            if link.is_closed or link.silent_s > 2 * link.keepalive_s:
                lost.append(rank)
        advice = "See"
        if is_late:
            advice = f"Raise timeout_s (now {self._timeout_s:g}) if the rank is only slow; see"
        return (
            f"Silent: {format_ranks(lost or [awaited])}. {advice} "
            "docs/how-to/troubleshooting.md#silent-rank"
        )

    def abort(self) -> None:
        """Makes a blocked collective raise PeerError at its next poll."""
        self._is_aborted = True

    def leave(self, reason: str | None = None) -> None:
        """Tells the other ranks that this one has left. Their errors quote `reason`. Idempotent."""
        if self._has_left:
            return
        self._has_left = True
        self._send_notices(f"{_LEFT}{reason}." if reason else "")
        # The relay exits with this process, and the other ranks may still need it.
        deadline_s = time.perf_counter() + NOTICE_TIMEOUT_S
        while (
            self._hosts_relay
            and len(self._departed) < len(self.others)
            and time.perf_counter() < deadline_s
        ):
            self._read_notices(POLL_INTERVAL_S)
        self.messenger.close_channel(self._notice_channel(self.rank))
        if self._owns_messenger:
            self.messenger.close()

    def _send_notices(self, sentence: str) -> None:
        if self._has_failed:
            return
        self._has_failed = True
        # Notices have their own channels, since closing a channel discards its queued messages.
        self.messenger.close_channel(self.channel)
        content = sentence[:MAX_NOTICE_LENGTH].encode()
        for peer in self.others:
            channel = self._notice_channel(peer)
            self.messenger.send(self._names[peer], channel, "", content, Priority.CONTROL)

    def _read_notices(self, timeout_s: float) -> None:
        channel = self._notice_channel(self.rank)
        while message := self.messenger.wait_receive(channel, "", timeout_s):
            timeout_s = 0.0
            if message.source in self._names:
                rank = self._names.index(message.source)
                self._departed[rank] = decode_text(bytes(message))

    def _notice_channel(self, receiver: int) -> str:
        # One channel per receiver lets a rank close its channel and still send its last notices.
        return f"{self.channel} notices for {receiver}"


def ring_bytes_sent(n_bytes: int, world_size: int) -> int:
    """Returns the bytes that each rank sends in a ring all-reduce: 2 (n-1)/n of `n_bytes`."""
    return 2 * (world_size - 1) * n_bytes // world_size


def total_bytes(rows: Iterable[Any]) -> int:
    """Returns the combined size of the tensors `rows`."""
    return sum(row.nbytes for row in rows)


def as_bytes(tensor: Tensor) -> memoryview:
    """Returns a writable view of the bytes of a contiguous CPU tensor."""
    if not tensor.numel():
        return memoryview(bytearray())
    return tensor.detach().view(-1).view(torch.uint8).numpy().data
