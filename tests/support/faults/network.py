"""An in-memory network with partitions, in place of the ZeroMQ sockets behind `Messenger` and
`StoreClient`.

As with the real ones, a stream keeps its order and loses nothing while both processes live. Data
that meets a partition waits until that has healed, and messages take the relay of the lighthouse if
the direct way is cut.
"""

import functools
import math
from collections import Counter, deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any

from faults.scheduler import Process, Scheduler, WaitQueue
from faults.virtual_modules import Event
from lasgd.network.messaging.authentication import DEAD_CONNECTION_S
from lasgd.network.messaging.key_value_service import KeyValueService, RequestRejected
from lasgd.network.messaging.message_stream import Message
from lasgd.network.messaging.messenger import KEEPALIVE_S, STALE_S, Contact, LinkStatus
from lasgd.network.messaging.relay import PROBE_AFTER_S
from lasgd.network.messaging.store_client import StoreClient, StoreRequestError
from lasgd.network.messaging.store_server import StoreService

TICK_S = 0.2
"""The interval of the lighthouse's periodic work."""
LOOPBACK_LATENCY_S = 1e-4


@dataclass
class _Stream:
    """The data that is on its way from one process to another."""

    in_flight: int = 0
    # at a partition, or at the receiver
    arrived: deque[Callable[[], None]] = field(default_factory=deque)
    free_s: float = 0.0  # when the sender has transmitted all that it has queued
    delivered_s: float = 0.0
    silent_since_s: float | None = None  # None while keepalives get through


class Network:
    """The links between machines, all with the same latency and bandwidth."""

    def __init__(self, scheduler: Scheduler, latency_s: float, bytes_per_s: float):
        self.scheduler, self.latency_s, self.bytes_per_s = scheduler, latency_s, bytes_per_s
        self.server: VirtualStoreServer | None = None
        self.messengers: dict[str, VirtualMessenger] = {}
        self.changed = WaitQueue(scheduler)
        """Notified when a server starts, and when a reply arrives."""
        self.closed_s: dict[Process, float] = {}
        """When others notice that the connections of a process are closed."""
        self._cuts: Counter[tuple[int, int]] = Counter()
        self._streams: dict[tuple[Process, Process], _Stream] = {}

    def cut(self, links: Iterable[tuple[int, int]]) -> None:
        """Stops all data from the first machine of each pair to the second one."""
        self._cuts.update(links)
        self.refresh()

    def heal(self, links: Iterable[tuple[int, int]]) -> None:
        self._cuts.subtract(links)
        self.refresh()

    def disconnect(self, process: Process, is_silent: bool = False) -> None:
        """Closes the connections of a process.

        If its machine has lost power, it `is_silent` and they time out.
        """
        delay_s = DEAD_CONNECTION_S if is_silent else self.latency_s
        self.closed_s.setdefault(process, self.scheduler.now_s + delay_s)
        self.refresh()

    def refresh(self) -> None:
        """Updates all streams after a link or a process has changed its state."""
        for (source, target), stream in list(self._streams.items()):
            self._advance(source, target, stream)
        self.changed.notify()

    def route(self, source: Process, target: Process) -> str:
        """Returns "direct", "relay" or "none"."""
        if not self._cuts[source.machine, target.machine]:
            return "direct"
        if self.server is None or not self.server.process.is_running:
            return "none"
        relay = self.server.process.machine
        return (
            "none"
            if self._cuts[source.machine, relay] or self._cuts[relay, target.machine]
            else "relay"
        )

    def is_closed(self, process: Process, observer: Process) -> bool:
        """Returns whether `observer` has noticed that the connections of `process` are closed."""
        closed_s = self.closed_s.get(process, math.inf)
        if self.route(process, observer) == "none":
            closed_s += DEAD_CONNECTION_S
        return self.scheduler.now_s >= closed_s

    def stream(self, source: Process, target: Process) -> _Stream:
        if (source, target) not in self._streams:
            self._streams[source, target] = _Stream()
            self._advance(source, target, self._streams[source, target])
        return self._streams[source, target]

    def transmit(
        self, source: Process, target: Process, n_bytes: int, deliver: Callable[[], None]
    ) -> None:
        """Calls `deliver` when the data has reached `target`."""
        if not source.is_alive:
            return
        now_s, stream = self.scheduler.now_s, self.stream(source, target)
        stream.free_s = max(stream.free_s, now_s) + 1e-7 + n_bytes / self.bytes_per_s
        stream.in_flight += 1

        def arrive() -> None:
            stream.in_flight -= 1
            stream.arrived.append(deliver)
            self._advance(source, target, stream)

        latency_s = LOOPBACK_LATENCY_S if source.machine == target.machine else self.latency_s
        self.scheduler.call_later(stream.free_s - now_s + latency_s, arrive)

    def _advance(self, source: Process, target: Process, stream: _Stream) -> None:
        now_s, has_route = self.scheduler.now_s, self.route(source, target) != "none"
        if has_route and source.is_running and source not in self.closed_s:
            stream.silent_since_s = None
        elif stream.silent_since_s is None:
            stream.silent_since_s = now_s
        if not has_route and not source.is_alive:
            stream.arrived.clear()  # nobody repeats it
        while has_route and stream.arrived:
            stream.delivered_s = now_s
            stream.arrived.popleft()()


class VirtualMessenger:
    """Has the public interface of `Messenger`."""

    max_keepalive_s = KEEPALIVE_S
    forgets_peers = True

    def __init__(self, network: Network):
        scheduler = network.scheduler
        self._network, self.process = network, scheduler.current.process
        host = self.host = f"10.0.0.{self.process.machine + 1}"
        self.contact = Contact(
            scheduler.random.randbytes(8).hex(), f"{host}:1", f"{self.process.machine:016x}"
        )
        network.messengers[self.contact.name] = self
        self._inbox: dict[tuple[str, str], list[Message]] = {}
        self._closed_channels: set[str] = set()
        self._is_closed = False
        self._changed = WaitQueue(scheduler)
        self._is_copied = Event(scheduler)
        self._is_copied.set()

    def add(self, contact: Contact) -> None:
        self._network.stream(self._network.messengers[contact.name].process, self.process)

    def answer_echoes(self) -> None:
        """Does nothing, because a virtual process has no GIL."""

    def limit_queueing(self, name: str, max_s: float) -> None:
        """Does nothing, because streams do not share their bandwidth."""

    def send(self, name: str, channel: str, key: str, data: Any, priority: int = 0) -> Event:
        content, peer = bytes(data), self._network.messengers[name]
        message = Message(self.contact.name, channel, key, len(content), [content])
        if not self._is_closed:
            self._network.transmit(
                self.process, peer.process, len(content), functools.partial(peer._deliver, message)
            )
        return self._is_copied

    def wait_receive(
        self, channel: str, key: str, timeout_s: float, source: str | None = None
    ) -> Message | None:
        def find() -> Message | None:
            for message in self._inbox.get((channel, key), ()):
                if source is None or source == message.source:
                    return message
            return None

        self._changed.wait_for(lambda: self._is_closed or find(), timeout_s)
        if (message := find()) is not None:
            self._inbox[channel, key].remove(message)
        return message

    def close_channel(self, channel: str) -> None:
        self._closed_channels.add(channel)
        self._inbox = {
            address: messages for address, messages in self._inbox.items() if address[0] != channel
        }

    def link(self, name: str) -> LinkStatus:
        network, peer = self._network, self._network.messengers[name].process
        now_s, round_trip_s = network.scheduler.now_s, 2 * network.latency_s
        incoming, outgoing = network.stream(peer, self.process), network.stream(self.process, peer)
        keepalive_s = (
            now_s - now_s % KEEPALIVE_S
            if incoming.silent_since_s is None
            else incoming.silent_since_s
        )
        silent_s = now_s - max(incoming.delivered_s, keepalive_s)
        stalled_s = now_s - max(
            incoming.delivered_s, outgoing.delivered_s if peer.is_running else 0.0
        )
        is_closed = network.is_closed(peer, self.process)
        route = "none" if is_closed else network.route(peer, self.process)
        return LinkStatus(
            route, round_trip_s, network.bytes_per_s, silent_s, is_closed, stalled_s, round_trip_s
        )

    def close(self, flush: bool = True) -> None:
        streams = [
            self._network.stream(self.process, peer.process)
            for peer in self._network.messengers.values()
        ]
        deadline_s = self._network.scheduler.now_s + (KEEPALIVE_S + STALE_S) * flush
        while self._network.scheduler.now_s < deadline_s and any(
            each.in_flight or each.arrived for each in streams
        ):
            self._network.scheduler.block(TICK_S)
        self._is_closed = True
        self._changed.notify()
        self._network.disconnect(self.process)

    def _deliver(self, message: Message) -> None:
        if not self._is_closed and message.channel not in self._closed_channels:
            self._inbox.setdefault((message.channel, message.key), []).append(message)
            self._changed.notify()


class VirtualStoreServer:
    """Hosts the real key-value and membership services on a thread of `process`."""

    def __init__(self, network: Network, process: Process, membership: StoreService):
        self._network, self.process, self._membership = network, process, membership
        self._services = (KeyValueService(), membership)
        self._requests: deque[Callable[[], None]] = deque()
        self._changed = WaitQueue(network.scheduler)
        self._clients: dict[str, Process] = {}
        network.server = self
        network.scheduler.spawn(process, "store", self._serve)
        network.refresh()

    def submit(
        self,
        client: Process,
        name: str,
        operation: str,
        arguments: Sequence[bytes],
        reply: Callable,
    ) -> None:
        """Queues a request that has arrived.

        `reply` gets the results, or the exception that rejects the request.
        """

        def respond(results: list[bytes] | Exception) -> None:
            self._network.transmit(self.process, client, 0, functools.partial(reply, results))

        def handle() -> None:
            service = next(each for each in self._services if operation in each.operations)
            try:
                service.handle_request(operation, list(arguments), respond)
            except RequestRejected as error:
                respond(StoreRequestError(f"the store rejected {operation!r}: {error}"))
            if name:
                self._clients[name] = client
                self._report("alive", name)

        self._requests.append(handle)
        self._changed.notify()

    def _report(self, event: str, name: str) -> None:
        self._membership.handle_request(event, [name.encode()], lambda results: None)

    def _serve(self) -> None:
        scheduler, tick_s = self._network.scheduler, 0.0
        while True:
            if self._changed.wait_for(lambda: self._requests, tick_s - scheduler.now_s):
                self._requests.popleft()()
            if scheduler.now_s < tick_s:
                continue
            tick_s = scheduler.now_s + TICK_S
            for name, client in list(self._clients.items()):
                is_probed = (
                    scheduler.now_s > self._network.closed_s.get(client, math.inf) + PROBE_AFTER_S
                )
                if is_probed and self._network.is_closed(client, self.process):
                    del self._clients[name]
                    self._report("disconnected", name)
            for service in self._services:
                service.tick(scheduler.now_s)


class VirtualStoreClient(StoreClient):
    """A `StoreClient` without sockets."""

    def __init__(self, network: Network, address: str, secret: object, name: str = ""):
        self._network, self.address, self._name = network, address, name
        self._process, self._is_closed = network.scheduler.current.process, False

    def request(self, operation: str, *arguments: bytes, timeout_s: float) -> list[bytes]:
        network, replies = self._network, []
        deadline_s = network.scheduler.now_s + timeout_s
        asked: VirtualStoreServer | None = None

        def reply(results: list[bytes] | Exception) -> None:
            replies.append(results)
            network.changed.notify()

        def is_ready() -> bool:
            return bool(replies) or self._is_closed or network.server is not asked

        while (
            network.changed.wait_for(is_ready, deadline_s - network.scheduler.now_s)
            and not self._is_closed
        ):
            if replies and isinstance(replies[0], Exception):
                raise replies[0]
            if replies:
                return replies[0]
            asked = network.server  # a restarted server gets the request again
            submit = functools.partial(
                asked.submit, self._process, self._name, operation, arguments, reply
            )
            network.transmit(self._process, asked.process, 0, submit)
        raise TimeoutError(
            f"{operation}: the store at {self.address} did not answer within {timeout_s:g} s"
        )

    def close(self) -> None:
        self._is_closed = True
        self._network.changed.notify()
