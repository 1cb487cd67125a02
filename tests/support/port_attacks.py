"""Attacks of a client without the secret on the ports of a run."""

import contextlib
import itertools
import os
import random
import socket
import struct
import time
from collections import deque
from collections.abc import Callable, Sequence

import zmq

from lasgd.network.messaging.authentication import configure_client
from lasgd.network.messaging.relay import DATA, ENVELOPE
from lasgd.network.messaging.secret import Secret
from lasgd.network.messaging.store_server import REQUEST_HEADER

GREETING = b"\xff" + bytes(8) + b"\x7f\x03\x00CURVE" + bytes(47)
"""The first bytes of a ZeroMQ CURVE handshake."""
WAIT_S = 0.05
FLOOD_CONNECTIONS = 900
"""The connections that a flood holds open, which fit within the usual limit of 1,024 file
descriptors."""

Address = tuple[str, int]


def raw_attack(*chunks: bytes, pause_s: float = 0.0) -> Callable[[Address], bool]:
    """Returns an attack that sends `chunks` over TCP and reports whether ZeroMQ accepted it with
    READY.
    """

    def attempt(endpoint: Address) -> bool:
        response = b""
        with (
            contextlib.suppress(OSError),
            socket.create_connection(endpoint, timeout=WAIT_S) as connection,
        ):
            for chunk in chunks:
                connection.sendall(chunk)
                time.sleep(pause_s)
            while more := connection.recv(4096):
                response += more
        return b"READY" in response

    return attempt


def zeromq_attack(secret: Secret | None) -> Callable[[Address], bool]:
    """Returns an attack that attempts a ZeroMQ write with `secret` and reports whether the
    handshake succeeded.
    """

    def attempt(endpoint: Address) -> bool:
        with zmq.Context() as context, context.socket(zmq.DEALER) as dealer:
            dealer.setsockopt(zmq.LINGER, 0)
            if secret is not None:
                configure_client(dealer, secret)
            events = dealer.get_monitor_socket(zmq.EVENT_HANDSHAKE_SUCCEEDED)
            dealer.connect(f"tcp://{endpoint[0]}:{endpoint[1]}")
            dealer.send_multipart(
                [REQUEST_HEADER.pack(os.urandom(16), 1000), b"set", b"attacker", b"was here"]
            )
            is_accepted = bool(events.poll(int(1000 * WAIT_S)))
            dealer.disable_monitor()
            events.close(0)
            return is_accepted

    return attempt


def relay_attack(secret: Secret | None) -> Callable[[Address], bool]:
    """Returns an attack that sends a packet for another process with `secret` and reports whether
    anything replied.
    """

    def attempt(endpoint: Address) -> bool:
        with zmq.Context() as context, context.socket(zmq.DEALER) as dealer:
            dealer.setsockopt(zmq.LINGER, 0)
            if secret is not None:
                configure_client(dealer, secret)
            dealer.connect(f"tcp://{endpoint[0]}:{endpoint[1]}")
            dealer.send_multipart(
                [ENVELOPE.pack(DATA, os.urandom(8), os.urandom(8)), os.urandom(1000)]
            )
            return bool(dealer.poll(int(1000 * WAIT_S)))

    return attempt


ATTEMPTS: dict[str, Callable[[Address], bool]] = {
    "scans the port": raw_attack(),
    "sends random bytes": raw_attack(os.urandom(4096)),
    "truncates the handshake": raw_attack(GREETING[:30]),
    "announces an exabyte": raw_attack(GREETING, b"\x06" + struct.pack(">Q", 2**60), b"x" * 65536),
    "sends slowly": raw_attack(*(GREETING[i : i + 1] for i in range(5)), pause_s=0.02),
    "impersonates a Gloo rank": raw_attack(
        struct.pack("q", 0), struct.pack("6Q", 112, 0, 0, 0, 64, 0) + bytes(64)
    ),
    "writes without a key": zeromq_attack(None),
    "writes with a wrong key": zeromq_attack(Secret("a guess that is long enough")),
    "uses the relay without a key": relay_attack(None),
    "uses the relay with a wrong key": relay_attack(Secret("a guess that is long enough")),
}


def flood(endpoints: Sequence[Address], seconds: float, watch: Callable[[], None]) -> int:
    """Opens connections as fast as possible, calls `watch` after every hundred, and returns how
    many it has opened.

    They are idle, stop within the handshake or send random bytes, and come from the ranks' address
    and seven others.
    """
    held, choices, end_s = deque[socket.socket](), random.Random(0), time.monotonic() + seconds
    payloads = (b"", GREETING, os.urandom(4096))
    for count in itertools.count():
        if time.monotonic() > end_s:
            break
        held.append(connection := socket.socket())
        connection.setblocking(False)
        # frees the port at once
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        with contextlib.suppress(OSError):
            connection.bind((f"127.0.0.{choices.randint(1, 8)}", 0))
            connection.connect_ex(choices.choice(endpoints))
            connection.send(choices.choice(payloads))
        if len(held) > FLOOD_CONNECTIONS:
            held.popleft().close()
        if count % 100 == 0:
            watch()
    for connection in held:
        connection.close()
    return count
