"""The point-to-point contract for the scripted and ZeroMQ transports, and the messages that
ZeroMQ's rejects.
"""

import pytest
import torch

from helpers import LIMIT_S
from lasgd.errors import PeerError
from lasgd.network.transport import p2p as zmq_p2p
from lasgd.network.transport.p2p import _HEADER, ZmqP2PTransport
from messengers import messengers, peers_of
from p2p_contract import P2PContract
from scripted_network import ScriptedNetwork


@pytest.fixture
def zmq_transports():
    with messengers(4) as created:
        yield lambda world_size: list(map(ZmqP2PTransport, peers_of(created[:world_size])))


class TestScripted(P2PContract):
    def make(self, world_size):
        network = ScriptedNetwork(world_size, deliver_at_once=True)
        return [network.group(rank).wait_p2p(LIMIT_S) for rank in range(world_size)]


class TestZmq(P2PContract):
    @pytest.fixture(autouse=True)
    def network(self, zmq_transports):
        self.make = zmq_transports


@pytest.mark.parametrize(
    "content",
    [
        b"",
        b"nonsense",
        _HEADER.pack(9, 1.0, 0, 0.0) + bytes(4),  # of no known type
        _HEADER.pack(1, 1.0, 0, 0.0) + bytes(3),  # three quarters of a number
        _HEADER.pack(0, 1.0, 0, 0.0) + bytes(4),  # values that are none
        _HEADER.pack(1, float("nan"), 0, 0.0) + bytes(4),
    ],
    ids=range(6),
)
def test_a_malformed_message_is_dropped_also_if_it_comes_from_a_rank(zmq_transports, content):
    first, second = zmq_transports(2)
    first.send(1, 0, None, 1.0, 1)
    first._messenger.send(second._messenger.contact.name, "run p2p", "0", content)
    first.send(1, 0, None, 1.0, 2)
    received = [second.wait_receive(0, None, LIMIT_S) for _ in range(2)]
    assert [message.tag for message in received if message] == [1, 2]
    for p2p in (first, second):
        p2p.leave()


def test_messages_for_a_rank_that_is_gone_are_an_error_before_they_fill_the_memory(
    zmq_transports, monkeypatch
):
    monkeypatch.setattr(zmq_p2p, "MAX_QUEUED_MESSAGES", 2)
    first, second = zmq_transports(2)
    second._messenger.close(flush=False)
    with pytest.raises(PeerError, match="rank 0: rank 1 has not read the last 2 messages"):
        for number in range(3):
            first.send(1, 0, torch.zeros(100_000), 1.0, number)
    first.leave()
