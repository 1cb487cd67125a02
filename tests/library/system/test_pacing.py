"""The kernel limits the connections of a messenger, whichever side has opened them."""

from __future__ import annotations

import time
from contextlib import closing

import pytest

from lasgd.library.communication.network.messenger import Messenger
from lasgd.library.communication.network.sockets import parse_address
from lasgd.library.system.pacing import limit_sending_rate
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
