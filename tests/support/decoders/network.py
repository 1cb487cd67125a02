"""Fuzz targets for packets, the store, the lighthouse and invitations.

No input reaches a socket.
"""

import base64
import binascii
import contextlib
import math
import re
import time
from collections.abc import Callable, Iterator, Sequence
from types import SimpleNamespace
from typing import Any
from unittest import mock

import msgspec

from decoders.target import (
    EndOfInput,
    Target,
    assert_printable,
    frames_of,
    message,
    messages_of,
    sequence,
)
from lasgd.elastic.lighthouse import client as lighthouse_client
from lasgd.elastic.lighthouse.membership_messages import allocate_rank
from lasgd.elastic.lighthouse.membership_service import MembershipService
from lasgd.elastic.membership.frozen_weights import decode_request
from lasgd.launcher.elastic.run_outcome import ElasticRegistry, ElasticReport, ElasticStatus
from lasgd.launcher.network.invitation import Invitation
from lasgd.network.messaging.key_value_service import RequestRejected
from lasgd.network.messaging.message_stream import (
    MAX_ROUND_TRIP_S,
    Message,
    MessageStream,
    OutgoingMessage,
    Priority,
)
from lasgd.network.messaging.messenger import Contact, Messenger
from lasgd.network.messaging.protocol import PROTOCOL_VERSION
from lasgd.network.messaging.relay import DATA, ENVELOPE, HELLO, NO_NAME, UNREACHABLE
from lasgd.network.messaging.secret import Secret
from lasgd.network.messaging.sockets import parse_address
from lasgd.network.messaging.store_client import SharedStore, StoreClient
from lasgd.network.messaging.store_server import (
    OK,
    REJECTED,
    REQUEST_HEADER,
    RequestDispatcher,
    join_frames,
)

SECRET = Secret("0123456789abcdef" * 4)
OWN, PEER = Contact("aa" * 8, "10.0.0.1:5000", "a"), Contact("bb" * 8, "[fd00::2]:5000", "b")
OWN_NAME, PEER_NAME = bytes.fromhex(OWN.name), bytes.fromhex(PEER.name)

Process = Iterator[Callable[[bytes], None]]


def assert_usable(address: str) -> None:
    """Checks what the functions that connect to an address require of it."""
    host, port = parse_address(address)
    assert host.isascii() and host.encode("idna") and 0 <= port < 2**16


@contextlib.contextmanager
def packets() -> Process:
    """Each message is a packet for a messenger, whose thread has ended so that the target can take
    its place.
    """
    messenger = Messenger(SECRET, "127.0.0.1")
    messenger.close()
    messenger.contact, messenger._is_closed, messenger._is_awake = OWN, False, True

    def process(data: bytes) -> None:
        messenger._peers, messenger._addresses, messenger._inbox = {}, {}, {}
        messenger.send(PEER.name, "channel", "key", bytes(100))
        for packet in messages_of(data):
            messenger._receive_packet(None, b"route", frames_of(packet), has_room=True)
            list(messenger._peers[PEER.name].stream.packets(time.monotonic(), False, False))
        for name in messenger._peers:
            link = messenger.link(name)
            assert 0 <= link.bytes_per_s < math.inf and link.max_round_trip_s <= MAX_ROUND_TRIP_S
        for address in messenger._addresses.values():
            assert_usable(address)
        assert all(
            len(bytes(each)) == each.size for queue in messenger._inbox.values() for each in queue
        )

    with messenger._changed:
        yield process


def packet_seeds() -> list[bytes]:
    with mock.patch("time.perf_counter_ns", return_value=1000):
        stream = MessageStream(OWN.name)
    for priority, content in (
        (Priority.CONTROL, b"status"),
        (Priority.NORMAL, b""),
        (Priority.NORMAL, bytes(2100)),
    ):
        stream.queues[priority].append(OutgoingMessage("channel", "key", memoryview(content)))
    stream.window.size_bytes = 2**12
    first, second, *others = (
        message(DATA + header, content) for header, content in stream.packets(1.0, True, True)
    )
    hello = ENVELOPE.pack(HELLO, PEER_NAME, OWN_NAME) + PEER.address.encode() + b"\0"
    unreachable = ENVELOPE.pack(UNREACHABLE, PEER_NAME, OWN_NAME)
    return [sequence(hello, first, second, unreachable), sequence(hello, first, second, *others)]


@contextlib.contextmanager
def store_requests() -> Process:
    """Each message is a request to the store or a packet for the relay."""

    def process(data: bytes) -> None:
        def send(frames: Sequence[bytes]) -> bool:
            assert sum(map(len, frames)) <= 2 * len(data) + 1000, (
                "a reply is larger than everything that was stored"
            )
            if join_frames(frames)[2:3] == [REJECTED] and len(frames[1]) == 16:
                # an unexpected exception
                assert not re.match(rb"\w*[eE]rror: ", frames[-1]), frames[-1]
            return True

        dispatcher = RequestDispatcher([], send)
        for index, request in enumerate(messages_of(data)):
            dispatcher.handle(b"route %d" % (index % 2), *frames_of(request))
        dispatcher.tick(0.0, has_disconnected=True)
        dispatcher.tick(math.inf, has_disconnected=True)

    yield process


def store_request_seeds() -> list[bytes]:
    conversations = [
        [(b"get", b"a"), (b"set", b"a", b"x" * 50)],
        [(b"claim", b"n", b"2"), (b"claim", b"n", b"3"), (b"check", b"n"), (b"count", b"")],
        [(b"add", b"n", b"2"), (b"swap", b"n", b"2", b"3"), (b"delete", b"n")],
    ]
    headers = [REQUEST_HEADER.pack(PEER_NAME + bytes([index]) * 8, 1000) for index in range(4)]
    seeds = [
        sequence(*(message(headers[i], *fields) for i, fields in enumerate(each)))
        for each in conversations
    ]
    hello, data = ENVELOPE.pack(HELLO, OWN_NAME, NO_NAME), ENVELOPE.pack(DATA, PEER_NAME, OWN_NAME)
    return [*seeds, sequence(data, hello, message(data + b"header", b"content"))]


@contextlib.contextmanager
def membership_requests() -> Process:
    """Each message is a request to a service of the lighthouse.

    One with an unknown operation lets ten seconds pass.
    """

    def process(data: bytes) -> None:
        now_s = 0.0
        membership = MembershipService(2, lambda: now_s, is_new=True)
        registry = ElasticRegistry(membership, 2, now_s=lambda: now_s)
        for request in messages_of(data):
            operation, *arguments = frames_of(request)
            name = operation.decode(errors="replace")
            services = [service for service in (membership, registry) if name in service.operations]
            for service in services:
                with contextlib.suppress(RequestRejected):
                    service.handle_request(name, arguments, lambda results: None)
            if not services:
                now_s += 10.0
                membership.tick(now_s)
                registry.tick(now_s)
        membership.tick(now_s)
        assert_printable(registry.status.summary)

    yield process


def membership_request_seeds() -> list[bytes]:
    def request(operation: bytes, rank: int, **fields: Any) -> bytes:
        return message(
            operation, {"name": (OWN, PEER)[rank].name, "rank": rank, "generation": ""} | fields
        )

    start = {
        "is_starting": True,
        "resumes": True,
        "machine": "m/2",
        "protocol": PROTOCOL_VERSION,
        "assigned": "",
    }
    first, second = (
        request(b"next_generation", rank, contact=(OWN, PEER)[rank], **start) for rank in range(2)
    )
    status = {
        "generation": "g",
        "has_model": True,
        "timeout_s": 25.0,
        "usual_timeout_s": 1.5,
        "max_rank": 1,
    }
    heartbeat = request(b"heartbeat", 0, heard=[1], **status)
    change = request(b"next_generation", 0, failed="g", **status)
    finished = message(
        b"machine",
        b"%d" % PROTOCOL_VERSION,
        msgspec.json.encode(
            ElasticReport(OWN.name, state="finished", exit_codes=[(0, 0), (2, None)], leader=0)
        ),
    )
    failed = message(
        b"machine",
        b"%d" % PROTOCOL_VERSION,
        msgspec.json.encode(ElasticReport(PEER.name, state="failed", reason="rank 1 has failed")),
    )
    return [
        sequence(
            failed,
            finished,
            message(b"script_state", 0),
            message(b"disconnected", OWN.name.encode()),
            b"wait",
        ),
        sequence(b"allocate_rank", first, second),
        sequence(heartbeat, second, b"wait", request(b"expel", 0, ranks=[1]), change),
        sequence(heartbeat, message(b"disconnected", OWN.name.encode()), b"wait", second),
        sequence(
            change, request(b"end", 0, is_ending=True, is_complete=True), request(b"leave", 0)
        ),
    ]


class _ScriptedClient(StoreClient):
    """A client whose replies are messages of the input."""

    replies: Iterator[bytes]

    def _acquire_connection(self) -> Any:
        return None

    def _release_connection(self, connection: Any) -> None:
        pass

    def _wait_reply(self, *_: Any) -> list[bytes]:
        if (reply := next(self.replies, None)) is None:
            raise EndOfInput
        return frames_of(reply) if reply else []


@contextlib.contextmanager
def store_replies() -> Process:
    """Each message is the reply to one operation of a `SharedStore`."""
    client = _ScriptedClient("127.0.0.1:9", SECRET)
    store = SharedStore(client)

    def process(data: bytes) -> None:
        client.replies = iter(messages_of(data))
        store.get("a")
        store.set("a", "b")
        store.claim("a", b"b")
        store.check(["a"])

    yield process


def store_reply_seeds() -> list[bytes]:
    return [sequence(message(OK, b"x"), OK, message(OK, b"b"), message(OK, 1))]


@contextlib.contextmanager
def lighthouse_replies() -> Process:
    """The messages are replies to a launcher that reports and reserves a rank, and to that rank
    when it starts.
    """
    client = _ScriptedClient("127.0.0.1:9", SECRET)

    def connect(peers: Any, timeout_s: float) -> None:
        assert peers.contacts[peers.rank].name == OWN.name

    with (
        mock.patch.object(
            lighthouse_client, "create_messenger", return_value=mock.Mock(contact=OWN)
        ),
        mock.patch.object(lighthouse_client.LighthouseRendezvous, "_send_heartbeats"),
    ):
        rendezvous = lighthouse_client.LighthouseRendezvous(client.address, SECRET, connect)
    rendezvous._client, rendezvous._closed = client, SimpleNamespace(is_set=bool, wait=bool)

    def process(data: bytes) -> None:
        client.replies = (message(OK, reply) for reply in messages_of(data))
        assert_printable(
            client.request_json("machine", timeout_s=0.0, schema=ElasticStatus).summary
        )
        allocate_rank(client)
        rendezvous.wait_initial(math.inf)
        for contact in rendezvous.contacts.values():
            assert len(bytes.fromhex(contact.name)) == 8
            assert_usable(contact.address or OWN.address)

    yield process


def lighthouse_reply_seeds() -> list[bytes]:
    allocation = {"has_ended": False, "rank": 1, "protocol": PROTOCOL_VERSION}
    assignment = {"generation": "g", "rank": 1, "members": [0, 1], "contacts": [PEER, OWN]}
    running = {"is_running": True, "rank": 1, "members": [0], "contacts": [PEER]}
    refusal = {
        "is_early": True,
        "is_lost": False,
        "is_complete": False,
        "protocol": PROTOCOL_VERSION,
    }
    status = msgspec.json.encode(ElasticStatus(PROTOCOL_VERSION, has_started=True, host_ranks=[0]))
    return [
        sequence(status, allocation, assignment),
        sequence(status, allocation, refusal, running),
    ]


@contextlib.contextmanager
def invitations() -> Process:
    """One message is an invitation.

    A second one is its content, to which the right checksum is added.
    """

    def process(data: bytes) -> None:
        text, *contents = messages_of(data)
        for content in contents[:1]:
            checksum = binascii.crc_hqx(content, 0xFFFF).to_bytes(2)
            text = base64.b32encode(content + checksum).rstrip(b"=")
        # the prefix rules out existing files
        invitation = Invitation.read("lasgd-" + text.decode(errors="replace"))
        assert_usable(invitation.address)
        assert "\0" not in invitation.secret.environment()["LASGD_SECRET"]

    yield process


def invitation_seeds() -> list[bytes]:
    complete = Invitation(OWN.address, SECRET).encode().removeprefix("lasgd-").encode()
    return [
        complete,
        sequence(1, b"\x01\x01a passphrase with spaces\0[fd00::1]:1"),
        sequence(1, b"\x01\x10" + b"x" * 16 + b"a.example:80"),
    ]


@contextlib.contextmanager
def requests_of_non_members() -> Process:
    """The message is a joining rank's request for frozen weights."""

    def process(data: bytes) -> None:
        payload, *_ = messages_of(data)
        request = decode_request(Message(PEER.name, "", "", len(payload), [payload]), OWN)
        assert_usable(request.contacts[1].address or OWN.address)

    yield process


def non_member_seeds() -> list[bytes]:
    return [sequence([[0, 3], [OWN, PEER], "cc" * 8])]


TARGETS = [
    Target("packets", packets, packet_seeds),
    Target("store_requests", store_requests, store_request_seeds),
    Target("store_replies", store_replies, store_reply_seeds),
    Target("membership_requests", membership_requests, membership_request_seeds),
    Target("lighthouse_replies", lighthouse_replies, lighthouse_reply_seeds),
    Target("invitations", invitations, invitation_seeds),
    Target("requests_of_non_members", requests_of_non_members, non_member_seeds),
]
