"""What every P2PTransport must do. Subclass with a `make` and pytest collects the claims for it:

class TestMine(P2PContract):
    def make(self, world_size): return [rank 0's transport, rank 1's, ...]
"""

import contextlib
import threading
from collections.abc import Iterator

import pytest
import torch

from helpers import LIMIT_S
from lasgd.network.transport.base import P2PTransport

SHORT_S = 0.05


class P2PContract:
    """The claims."""

    def make(self, world_size: int) -> list[P2PTransport]:
        raise NotImplementedError

    @contextlib.contextmanager
    def transports(self, world_size: int) -> Iterator[list[P2PTransport]]:
        transports = self.make(world_size)
        try:
            yield transports
        finally:
            for p2p in transports:
                p2p.leave()

    @pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16])
    def test_a_message_arrives_as_it_was_when_it_was_sent(self, dtype):
        with self.transports(2) as (first, second):
            values = torch.arange(1001, dtype=dtype)
            first.send(1, 1, values, weight=0.25, tag=-7)
            values.zero_()
            message = second.wait_receive(1, 0, LIMIT_S)
        assert message is not None and message.values is not None
        assert torch.equal(message.values, torch.arange(1001, dtype=dtype))
        assert (message.source, message.weight, message.tag) == (0, 0.25, -7)

    def test_a_long_message_arrives_whole(self):
        with self.transports(2) as (first, second):
            values = torch.arange(700_001, dtype=torch.float32)
            first.send(1, 0, values, 1.0, 0)
            message = second.wait_receive(0, 0, LIMIT_S)
            assert message is not None and message.values is not None
            assert torch.equal(message.values, values)

    def test_what_arrives_is_the_receivers_to_change(self):
        with self.transports(1) as (p2p,):
            p2p.send(0, 0, torch.ones(3), 1.0, 0)
            message = p2p.wait_receive(0, 0, LIMIT_S)
            assert message is not None and message.values is not None
            assert torch.equal(message.values.mul_(2), torch.full((3,), 2.0))

    def test_messages_of_one_sender_arrive_in_their_order_whatever_their_size(self):
        with self.transports(2) as (first, second):
            for number in range(20):
                first.send(1, 0, torch.zeros(100_000 if number % 2 else 1), 1.0, number)
            messages = [second.wait_receive(0, None, LIMIT_S) for _ in range(20)]
        assert [message.tag for message in messages if message] == list(range(20))

    def test_a_message_of_another_peer_stays_queued(self):
        with self.transports(3) as (first, second, third):
            first.send(2, 0, None, 1.0, 10)
            second.send(2, 0, None, 1.0, 11)
            first.send(2, 0, None, 1.0, 12)
            asked = [third.wait_receive(0, peer, LIMIT_S) for peer in (1, 0, None)]
        assert [message.tag for message in asked if message] == [11, 10, 12]

    def test_channels_are_independent(self):
        with self.transports(2) as (first, second):
            first.send(1, 0, None, 1.0, 5)
            assert second.wait_receive(1, None, SHORT_S) is None
            message = second.wait_receive(0, None, LIMIT_S)
            assert message is not None and message.tag == 5

    def test_no_message_in_time_is_none(self):
        with self.transports(2) as (first, _):
            assert first.wait_receive(0, None, SHORT_S) is None
            assert first.wait_receive(0, 1, 0.0) is None

    def test_a_message_wakes_the_receiver(self):
        with self.transports(2) as (first, second):
            found = []
            waiting = threading.Thread(
                target=lambda: found.append(second.wait_receive(0, 0, LIMIT_S)), daemon=True
            )
            waiting.start()
            first.send(1, 0, None, 1.0, 3)
            waiting.join(LIMIT_S)
            assert [message.tag for message in found] == [3]

    def test_only_what_goes_to_others_counts_as_sent(self):
        with self.transports(2) as (first, _):
            first.send(0, 0, torch.zeros(1000), 1.0, 0)
            assert first.bytes_sent == 0
            first.send(1, 0, torch.zeros(1000), 1.0, 0)
            assert 4000 <= first.bytes_sent < 4100

    def test_leaving_twice_is_harmless_and_messages_after_it_go_nowhere(self):
        with self.transports(2) as (first, _):
            first.leave()
            first.send(1, 0, None, 1.0, 0)
            first.leave()
