"""Messengers on loopback around one relay, for the tests of the encrypted transport."""

import contextlib
import sys
from collections.abc import Iterator

from lasgd.network.messaging.messenger import Messenger
from lasgd.network.messaging.secret import Secret
from lasgd.network.messaging.store_server import StoreServer
from lasgd.network.transport.peers import Peers

SECRET = Secret.generate()
UNREACHABLE = "127.0.0.1:1"
"""An announced address that refuses connections, as that of a host behind NAT does."""


@contextlib.contextmanager
def messengers(count: int, is_relayed: bool = False) -> Iterator[list[Messenger]]:
    with StoreServer("127.0.0.1", 0, SECRET) as server, contextlib.ExitStack() as stack:
        announced = UNREACHABLE if is_relayed else ""
        created = [
            Messenger(SECRET, "127.0.0.1", server.address, announced=announced)
            for _ in range(count)
        ]
        for messenger in created:
            stack.callback(messenger.close, flush=False)
        yield created


def peers_of(created: list[Messenger], owns_messenger: bool = False) -> list[Peers]:
    contacts = [messenger.contact for messenger in created]
    return [Peers(each, contacts, "run", owns_messenger=owns_messenger) for each in created]


def skip_gloo_on_windows() -> None:
    if sys.platform == "win32":
        import pytest

        pytest.skip("Gloo is unreliable on Windows")


def local_peers(count: int) -> list[Peers]:
    """Returns ranks that connect directly, and close their messengers when they leave."""
    skip_gloo_on_windows()
    return peers_of([Messenger(SECRET, "127.0.0.1") for _ in range(count)], owns_messenger=True)
