"""The kernel limits the connections of a messenger, whichever side has opened them."""

import socket
import time
from contextlib import closing

import pytest

from lasgd.network.messaging.messenger import Messenger
from lasgd.network.messaging.sockets import parse_address
from lasgd.system.tcp import limit_sending_rate
from messengers import SECRET


@pytest.mark.linux
def test_a_connection_is_limited_in_both_directions():
    def duration_s(sender: Messenger, receiver: Messenger) -> float:
        begin_s = time.perf_counter()
        sender.send(receiver.contact.name, "", "", bytes(10**6))
        assert receiver.wait_receive("", "", 60)
        return time.perf_counter() - begin_s

    with (
        closing(Messenger(SECRET, "127.0.0.1")) as client,
        closing(Messenger(SECRET, "127.0.0.1")) as server,
    ):
        client.add(server.contact)
        duration_s(client, server)
        limit_sending_rate([parse_address(server.contact.address)], 2e6)
        assert duration_s(client, server) > 0.2
        assert duration_s(server, client) > 0.2


@pytest.mark.linux
def test_a_connection_with_a_short_round_trip_cannot_send_a_burst():
    with socket.create_server(("127.0.0.1", 0)) as server:
        before = server.getsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF)
        with socket.create_connection(server.getsockname()) as client:
            accepted, _ = server.accept()
            with accepted:
                # On a busy machine, a single round trip could be a long one.
                for _ in range(20):
                    client.send(b"?")
                    accepted.send(accepted.recv(1))
                    client.recv(1)
                limit_sending_rate([server.getsockname()], 1e6)
                assert client.getsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF) <= 10_000
        # The round trip of a future connection is unknown.
        assert server.getsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF) == before
