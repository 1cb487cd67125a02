"""Connection floods against an authenticated server, and errors on the authentication thread."""

import contextlib
import socket
import subprocess
import sys

import pytest

from helpers import LIMIT_S
from lasgd.network.messaging import authentication, sockets
from lasgd.network.messaging.secret import Secret
from lasgd.network.messaging.store_client import StoreClient
from lasgd.network.messaging.store_server import StoreServer
from lasgd.system import tcp

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="blocking connections needs Linux")

SECRET = Secret.generate()


@pytest.fixture
def server(monkeypatch):
    monkeypatch.setattr(authentication, "HANDSHAKE_TIMEOUT_S", 600.0)
    monkeypatch.setattr(authentication, "MAX_PENDING_PER_SOURCE", 4)
    monkeypatch.setattr(authentication, "MAX_PENDING_HANDSHAKES", 8)
    with StoreServer("127.0.0.1", 0, SECRET) as server:
        yield server


def flood(server: StoreServer, source: str, stack: contextlib.ExitStack) -> int:
    """Opens idle connections from `source` until the server drops one, and returns how many it
    accepted.
    """
    for count in range(500):
        try:
            connection = socket.create_connection(
                sockets.parse_address(server.address), 0.05, (source, 0)
            )
            # If blocking begins between the SYN and the ACK, only the client is connected.
            stack.enter_context(connection).settimeout(LIMIT_S)
            connection.recv(1)  # ZeroMQ's greeting
        except TimeoutError:
            return count
    pytest.fail("the flood was not limited")


def connect(server: StoreServer) -> contextlib.closing[StoreClient]:
    client = StoreClient(server.address, SECRET)
    assert client.request("check", b"key", timeout_s=LIMIT_S) == [b"0"]
    return contextlib.closing(client)


def test_a_flood_from_one_address_does_not_block_other_addresses(server):
    with contextlib.ExitStack() as stack:
        assert flood(server, "127.0.0.2", stack) >= 4
        stack.enter_context(connect(server))


def test_a_flood_from_many_addresses_loses_its_oldest_connections_and_blocks_no_member(server):
    address = sockets.parse_address(server.address)
    with connect(server) as client, contextlib.ExitStack() as stack:
        idle = []
        for index in range(30):
            connection = socket.create_connection(address, LIMIT_S, (f"127.0.0.{10 + index}", 0))
            idle.append(stack.enter_context(connection))
            connection.recv(1)  # ZeroMQ's greeting
        while idle[0].recv(100):  # until the server has closed it
            pass
        stack.enter_context(connect(server))
        assert client.request("check", b"key", timeout_s=LIMIT_S) == [b"0"]


def test_authenticated_connections_do_not_count_towards_the_limit(server):
    with contextlib.ExitStack() as stack:
        for _ in range(10):
            stack.enter_context(connect(server))


def test_an_error_on_the_authentication_thread_is_logged_once_and_clients_can_still_connect(
    server, monkeypatch, caplog
):
    monkeypatch.setattr(authentication, "parse_monitor_message", lambda frames: 1 / 0)
    with connect(server), connect(server):
        assert caplog.text.count("the authentication thread continues after an error") == 1


def test_ipv6_sources_are_matched_by_their_full_address():
    try:
        listener = sockets.listen("::1", 0)
    except OSError:
        pytest.skip("IPv6 is not available")
    with listener:
        tcp.block_connections(listener, "::2")
        tcp.block_connections(listener, "1::1")
        socket.create_connection(listener.getsockname()[:2], LIMIT_S).close()
        tcp.block_connections(listener, "::1")
        with pytest.raises(TimeoutError):
            socket.create_connection(listener.getsockname()[:2], 0.05)


@pytest.mark.processes
def test_connections_can_be_blocked_without_privileges():
    script = (
        "import os, socket; from lasgd.network.messaging import sockets; "
        "from lasgd.system import tcp; listener = "
        "sockets.listen('127.0.0.1', 0);os.getuid() or os.setuid(65534); "
        "tcp.block_connections(listener); client = socket.socket();client.settimeout(0.2); "
        "client.connect(listener.getsockname())"
    )
    result = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, timeout=LIMIT_S
    )
    assert result.stderr.endswith("TimeoutError: timed out\n")
