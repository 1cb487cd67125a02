"""Tests that a store and a rank reject the attacks of a client without the secret, and that a
successful attack would be detected.
"""

import contextlib
import sys

import pytest

from helpers import LIMIT_S
from lasgd.network.messaging.messenger import Messenger
from lasgd.network.messaging.secret import Secret
from lasgd.network.messaging.sockets import parse_address
from lasgd.network.messaging.store_server import StoreServer
from messengers import UNREACHABLE
from port_attacks import ATTEMPTS, flood, relay_attack, zeromq_attack

SECRET = Secret("correct horse battery staple")


@pytest.mark.parametrize("what", ATTEMPTS)
def test_an_unauthenticated_client_is_rejected(what):
    with (
        StoreServer("127.0.0.1", 0, SECRET) as server,
        contextlib.closing(Messenger(SECRET, "127.0.0.1")) as rank,
    ):
        assert not ATTEMPTS[what](parse_address(server.address))
        assert not ATTEMPTS[what](parse_address(rank.contact.address))


def test_a_client_with_the_secret_is_accepted(monkeypatch):
    monkeypatch.setattr("port_attacks.WAIT_S", 10.0)
    with StoreServer("127.0.0.1", 0, SECRET) as server:
        host, _, number = server.address.partition(":")
        assert zeromq_attack(SECRET)((host, int(number)))
        assert relay_attack(SECRET)((host, int(number)))


@pytest.mark.skipif(
    sys.platform != "linux", reason="the flood comes from several loopback addresses"
)
@pytest.mark.slow
def test_a_flood_of_the_relay_does_not_close_the_connections_of_ranks(monkeypatch):
    monkeypatch.setattr("port_attacks.FLOOD_CONNECTIONS", 300)
    with StoreServer("127.0.0.1", 0, SECRET) as server, contextlib.ExitStack() as stack:
        sender, receiver = (
            Messenger(SECRET, "127.0.0.1", server.address, announced=UNREACHABLE) for _ in range(2)
        )
        stack.callback(sender.close, flush=False)
        stack.callback(receiver.close, flush=False)

        def check_delivery() -> None:
            sender.send(receiver.contact.name, "channel", "key", b"still here")
            assert receiver.wait_receive("channel", "key", LIMIT_S) is not None
            assert not sender.link(receiver.contact.name).is_closed

        check_delivery()
        flood([parse_address(server.address)], 1.0, check_delivery)
        check_delivery()
