"""The point-to-point contract for the scripted and ZeroMQ transports, and the messages that ZeroMQ's rejects."""

from __future__ import annotations

import threading

import pytest
import torch
import zmq

from helpers import LIMIT_S, raise_any, wait_all
from lasgd.errors import PeerError
from lasgd.network.authentication import configure_client
from lasgd.network.secret import Secret
from lasgd.transport import zmq_p2p
from lasgd.transport.scripted import ScriptedNetwork
from lasgd.transport.zmq_p2p import _HEADER, ZmqP2PTransport
from p2p_contract import SHORT_S, P2PContract


def zmq_transports(world_size: int) -> list[ZmqP2PTransport]:
    endpoints: dict[int, bytes] = {}
    barrier = threading.Barrier(world_size)

    def exchange(rank: int, own: bytes) -> list[bytes]:
        endpoints[rank] = own
        barrier.wait(LIMIT_S)
        return [endpoints[r] for r in range(world_size)]

    return raise_any(
        wait_all(
            [
                lambda rank=rank: ZmqP2PTransport(rank, world_size, "127.0.0.1", lambda own: exchange(rank, own))
                for rank in range(world_size)
            ]
        )
    )


class TestScripted(P2PContract):
    def make(self, world_size):
        network = ScriptedNetwork(world_size, deliver_at_once=True)
        return [network.group(rank).wait_p2p(LIMIT_S) for rank in range(world_size)]


class TestZmq(P2PContract):
    def make(self, world_size):
        return list(zmq_transports(world_size))


def test_messages_from_an_unauthenticated_client_are_dropped():
    first, second = zmq_transports(2)
    endpoint = second._endpoints[1]
    message = [_HEADER.pack(0, 1, 1.0, 0, 0.0, 16), torch.ones(4).numpy().tobytes()]
    with zmq.Context() as context, context.socket(zmq.PUSH) as plain, context.socket(zmq.PUSH) as guessing:
        configure_client(guessing, Secret("a guess that is long enough"))
        for attacker in (plain, guessing):
            attacker.setsockopt(zmq.LINGER, 0)
            attacker.connect(f"tcp://127.0.0.1:{endpoint.ports[0]}")
            attacker.send_multipart(message)
        assert second.wait_receive(0, None, 4 * SHORT_S) is None
        first.send(1, 0, None, 1.0, 1)
        received = second.wait_receive(0, None, LIMIT_S)
        assert received is not None and received.tag == 1
    for p2p in (first, second):
        p2p.leave()


@pytest.mark.parametrize(
    "frames",
    [
        [b""],
        [b"nonsense"],
        [_HEADER.pack(7, 1, 1.0, 0, 0.0, 4), bytes(4)],  # from a rank that does not exist
        [_HEADER.pack(0, 9, 1.0, 0, 0.0, 4), bytes(4)],  # of no known type
        [_HEADER.pack(0, 1, 1.0, 0, 0.0, 8), bytes(4)],  # shorter than it says
        [_HEADER.pack(0, 1, 1.0, 0, 0.0, 2**62), bytes(4)],
        [_HEADER.pack(0, 1, 1.0, 0, 0.0, 3), bytes(3)],  # three quarters of a number
        [_HEADER.pack(0, 0, 1.0, 0, 0.0, 4), bytes(4)],  # values that are none
        [_HEADER.pack(0, 1, float("nan"), 0, 0.0, 4), bytes(4)],
    ],
    ids=range(9),
)
def test_a_malformed_message_is_dropped_also_if_it_comes_from_a_rank(frames):
    first, second = zmq_transports(2)
    first.send(1, 0, None, 1.0, 1)
    first._socket_to(1, 0).send_multipart(frames)
    first.send(1, 0, None, 1.0, 2)
    received = [second.wait_receive(0, None, LIMIT_S) for _ in range(2)]
    assert [message.tag for message in received if message] == [1, 2]
    for p2p in (first, second):
        p2p.leave()


def test_unread_messages_are_an_error_before_they_fill_the_memory(monkeypatch):
    monkeypatch.setattr(zmq_p2p, "MAX_QUEUED_MESSAGES", 2)
    first, second = zmq_transports(2)
    with pytest.raises(PeerError, match="rank 0: rank 1 has not read the last 2 messages"):
        for number in range(2000):
            first.send(1, 0, torch.zeros(100_000), 1.0, number)
    for p2p in (first, second):
        p2p.leave()


def test_an_unusable_address_is_named():
    with pytest.raises(PeerError, match=r"rank 3: cannot listen on 203\.0\.113\.7 .*GLOO_SOCKET_IFNAME"):
        ZmqP2PTransport(3, 4, "203.0.113.7", lambda own: [own])
