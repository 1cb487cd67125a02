"""Point-to-point messages on emulated links, with a fake clock."""

import pytest
import torch

from lasgd.lab.emulation.cluster.network_model import MESSAGE_HEADER_BYTES
from lasgd.lab.emulation.cluster.spec import Link
from lasgd.lab.emulation.delayed_transport import DelayedP2PTransport, EmulatedLink
from lasgd.network.transport.base import P2PMessage

SIZE = 1000
BYTES = 4 * SIZE + MESSAGE_HEADER_BYTES
RATE = 1e4
SECONDS = BYTES / RATE


class FakeNetwork:
    """Connects mails without delay; who waits lets time pass."""

    def __init__(self):
        self.now_s = 100.0
        self.channels: dict[tuple[int, int], list[P2PMessage]] = {}

    def clock(self) -> float:
        return self.now_s


class FakeP2PTransport:
    bytes_sent = 0

    def __init__(self, network: FakeNetwork, rank: int):
        self.network, self.rank = network, rank

    def send(self, peer, channel, values, weight, note, due_s=0.0):
        self.network.channels.setdefault((peer, channel), []).append(
            P2PMessage(self.rank, values, weight, note, due_s)
        )

    def wait_receive(self, channel, peer, timeout_s):
        found = self.network.channels.get((self.rank, channel), [])
        if found:
            return found.pop(0)
        self.network.now_s += timeout_s
        return None

    def leave(self):
        pass


def make_transports(world_size=3, latency_s=0.0):
    network = FakeNetwork()
    emulated = EmulatedLink(Link(RATE, RATE, latency_s), world_size)
    return network, [
        DelayedP2PTransport(FakeP2PTransport(network, r), r, emulated, network.clock)
        for r in range(world_size)
    ]


def arrival_s(network, p2p, peer=None) -> float:
    assert p2p.wait_receive(0, peer, 1e6) is not None
    return network.now_s - 100.0


def test_a_message_takes_its_bytes_through_the_link_and_the_latency():
    network, (first, second, _) = make_transports(latency_s=0.5)
    first.send(1, 0, torch.zeros(SIZE), 1.0, 0)
    assert arrival_s(network, second) == pytest.approx(SECONDS + 0.5)


def test_messages_of_a_rank_leave_one_after_the_other():
    network, (first, second, third) = make_transports()
    first.send(1, 0, torch.zeros(SIZE), 1.0, 0)
    first.send(2, 0, torch.zeros(SIZE), 1.0, 0)
    assert arrival_s(network, second) == pytest.approx(SECONDS)
    assert arrival_s(network, third) == pytest.approx(2 * SECONDS)


def test_messages_to_one_rank_come_in_one_after_the_other():
    network, (first, second, third) = make_transports()
    first.send(2, 0, torch.zeros(SIZE), 1.0, 0)
    second.send(2, 0, torch.zeros(SIZE), 1.0, 0)
    assert arrival_s(network, third, peer=0) == pytest.approx(SECONDS)
    assert arrival_s(network, third, peer=1) == pytest.approx(2 * SECONDS)


def test_a_message_that_no_rank_asked_for_has_arrived_meanwhile():
    network, (first, second, _) = make_transports()
    first.send(1, 0, torch.zeros(SIZE), 1.0, 0)
    network.now_s += 10
    assert arrival_s(network, second) == pytest.approx(10)


def test_a_timeout_ends_the_waiting_and_not_the_message():
    network, (first, second, _) = make_transports()
    first.send(1, 0, torch.zeros(SIZE), 1.0, 0)
    assert second.wait_receive(0, None, SECONDS / 4) is None
    assert network.now_s - 100.0 == pytest.approx(SECONDS / 4)
    assert arrival_s(network, second) == pytest.approx(SECONDS)


def test_a_message_to_oneself_costs_nothing():
    network, (first, *_) = make_transports(latency_s=0.5)
    first.send(0, 0, torch.zeros(SIZE), 1.0, 0)
    assert arrival_s(network, first) == 0.0
