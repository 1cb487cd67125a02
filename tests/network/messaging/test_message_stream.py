"""Two message streams over a simulated link with a rate, a delay and an unlimited buffer, in
virtual time.
"""

import heapq
import itertools
import math
import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from lasgd.network.messaging.congestion import (
    INITIAL_WINDOW_BYTES,
    MIN_WINDOW_BYTES,
    RecentRange,
)
from lasgd.network.messaging.message_stream import (
    Message,
    MessageStream,
    OutgoingMessage,
    Priority,
)


class Link:
    """Side 0 sends and side 1 receives. Their clocks differ by an hour."""

    def __init__(self, bytes_per_s: float = 1e6, delay_s: float = 0.05):
        self.streams, self.now_s = [MessageStream("b"), MessageStream("a")], 1000.0
        self.bytes_per_s, self.delay_s, self.is_lost = bytes_per_s, delay_s, lambda: False
        self.received: list[tuple[float, Message]] = []
        self.content_bytes, self.longest_queue_s, self.packets, self.probe_s = 0, 0.0, [0, 0], 0.25
        self._free_s = [0.0, 0.0]
        self._sent_s = [0.0, 0.0]
        self._packets = []
        self._order = itertools.count()

    def send(
        self, key: str, data: bytes, priority: Priority = Priority.NORMAL, channel: str = "c"
    ) -> None:
        self.streams[0].queues[priority].append(OutgoingMessage(channel, key, memoryview(data)))

    def run(self, seconds: float, until: float = math.inf) -> None:
        end_s = self.now_s + seconds
        while self.now_s < end_s and len(self.received) < until:
            for side, stream in enumerate(self.streams):
                is_due = self.now_s - self._sent_s[side] > self.probe_s
                for header, content in stream.packets(self.now_s + 3600 * side, False, is_due):
                    self._transmit(side, header, content)
            self.now_s = min(self.now_s + 0.05, self._packets[0][0] if self._packets else math.inf)
            while self._packets and self._packets[0][0] <= self.now_s:
                _, _, side, header, content = heapq.heappop(self._packets)
                if message := self.streams[side].receive(
                    header, [content], self.now_s + 3600 * side
                ):
                    self.received.append((self.now_s, message))

    def _transmit(self, side: int, header: bytes, content: bytes) -> None:
        self._sent_s[side], self.content_bytes = self.now_s, self.content_bytes + len(content)
        self.packets[side] += 1
        self._free_s[side] = (
            max(self.now_s, self._free_s[side]) + (len(header) + len(content)) / self.bytes_per_s
        )
        self.longest_queue_s = max(self.longest_queue_s, self._free_s[side] - self.now_s)
        if not self.is_lost():
            arrival_s = self._free_s[side] + self.delay_s
            heapq.heappush(self._packets, (arrival_s, next(self._order), 1 - side, header, content))


@settings(max_examples=25, deadline=None)
@given(
    st.lists(st.tuples(st.integers(0, 50_000), st.sampled_from(Priority)), max_size=8),
    st.integers(0, 1000),
)
def test_every_message_arrives_once_unchanged_and_in_the_order_of_its_queue_despite_packet_loss(
    plan, seed
):
    link, generator = Link(), random.Random(seed)
    link.is_lost = lambda: generator.random() < 0.15
    sent = [(str(priority), generator.randbytes(size)) for size, priority in plan]
    for (key, data), (_, priority) in zip(sent, plan, strict=True):
        link.send(key, data, priority)
    link.run(600, until=len(plan))
    link.run(10)
    received = [(message.key, bytes(message)) for _, message in link.received]
    assert sorted(received, key=lambda each: each[0]) == sorted(sent, key=lambda each: each[0])
    assert link.streams[0].is_idle


@pytest.mark.parametrize(
    "bytes_per_s, delay_s", [(6e4, 0.1), (6e5, 0.05), (5e6, 0.1), (1e6, 0.0001)]
)
def test_a_long_transfer_fills_the_link_and_not_its_buffer(bytes_per_s, delay_s):
    link = Link(bytes_per_s, delay_s)
    link.send("bulk", bytes(int(30 * bytes_per_s)))
    link.run(100, until=1)
    assert 30 < link.received[0][0] - 1000 < 34
    assert link.longest_queue_s < 1.3
    assert link.streams[0].bytes_per_s == pytest.approx(bytes_per_s, rel=0.15)


def test_a_transfer_with_a_limit_on_queueing_still_fills_the_link():
    link = Link(2.5e6, 0.025)
    link.streams[0].window.limit_queueing(0.04)
    link.send("bulk", bytes(25_000_000))
    link.run(12, until=1)
    assert link.received and link.longest_queue_s < 0.15


def test_a_paced_transfer_keeps_its_rate_in_short_bursts():
    stream = MessageStream("peer")
    stream.window.size_bytes = 1e7
    stream.max_bytes_per_s = 5e5
    stream.queues[Priority.NORMAL].append(OutgoingMessage("c", "k", memoryview(bytes(10**6))))
    sizes = []
    for tick in range(1000):
        packets = stream.packets(tick / 1000, is_receiving=False, is_probe=False)
        sizes.append(sum(len(content) for _, content in packets))
    assert sum(sizes) == pytest.approx(5e5, abs=10_000) and max(sizes) <= 10_000


def test_a_control_message_overtakes_bulk_data():
    link = Link(1e5)
    link.send("bulk", bytes(2_000_000))
    link.run(5)
    link.send("control", b"hello", Priority.CONTROL)
    link.run(1)
    assert [message.key for _, message in link.received] == ["control"]


def test_a_delay_that_other_traffic_adds_does_not_starve_the_sender():
    link = Link(1e5)
    link.send("bulk", bytes(8_000_000))
    link.run(5)
    link.delay_s += 1.0
    link.run(60)
    assert link.streams[0].window.size_bytes > 1e5 * 2 * link.delay_s


def test_a_receiver_that_does_not_answer_is_sent_one_window_once():
    link = Link()
    link.is_lost = lambda: True
    link.send("bulk", bytes(10_000_000))
    link.run(60)
    assert link.content_bytes == INITIAL_WINDOW_BYTES


def test_a_cancelled_message_is_never_delivered_in_part():
    link = Link(1e5)
    link.send("cancelled", bytes(1_000_000), channel="old")
    link.send("next", b"x" * 100_000)
    link.run(1)
    link.streams[0].cancel("old")
    link.run(30)
    assert [(message.key, bytes(message)) for _, message in link.received] == [
        ("next", b"x" * 100_000)
    ]


@pytest.mark.parametrize("side", [0, 1])
def test_messages_flow_again_after_one_side_has_forgotten_the_other(side):
    link = Link()
    link.send("first", b"1")
    link.run(2)
    link.streams[side] = MessageStream("again")
    link.send("second", b"2")
    link.run(2)
    assert [message.key for _, message in link.received] == ["first", "second"]


def test_a_recent_range_forgets_after_two_periods():
    recent = RecentRange(10.0)
    for now_s, sample, expected in [
        (0, 5, (5, 5)),
        (1, 1, (1, 5)),
        (11, 3, (1, 5)),
        (22, 2, (2, 3)),
    ]:
        recent.add(sample, now_s)
        assert (recent.min, recent.max) == expected


def test_short_messages_reveal_that_a_link_has_become_faster():
    link = Link(bytes_per_s=1e4)
    for link.bytes_per_s in (1e4, 1e6):
        for _ in range(100):
            link.send("part", bytes(500))
            link.run(0.3)
        assert link.streams[0].bytes_per_s > link.bytes_per_s / 10


def test_short_messages_are_acknowledged_by_the_next_message_in_the_other_direction():
    link = Link()
    link.probe_s = math.inf
    for _ in range(50):
        link.send("question", bytes(4000))
        link.run(0.3)
        link.streams[1].queues[Priority.NORMAL].append(
            OutgoingMessage("c", "answer", memoryview(bytes(4000)))
        )
        link.run(0.3)
        assert link.streams[0].is_idle
    assert link.packets == [50, 50]


def test_a_sender_that_waits_for_acknowledgements_asks_for_them():
    link = Link(1e5)
    link.probe_s = math.inf
    link.send("bulk", bytes(3_000_000))
    link.run(34, until=1)
    assert link.received
    link.send("short", b"1")
    link.run(1)
    assert not link.streams[0].is_idle
    link.streams[0].flush()
    link.run(1)
    assert link.streams[0].is_idle


@pytest.mark.parametrize("bytes_per_s", [2500, 16_000, 64_000])
def test_a_link_that_drops_to_a_tenth_and_recovers_is_full_again_within_seconds(bytes_per_s):
    link = Link(bytes_per_s)
    link.probe_s = 6.0
    link.send("bulk", bytes(int(300 * bytes_per_s)))
    link.run(30)
    link.bytes_per_s /= 10
    link.run(90)
    link.bytes_per_s = bytes_per_s
    link.run(3 + max(0.0, link._free_s[0] - link.now_s))  # queued packets keep the old rate
    before = link.content_bytes
    link.run(20)
    assert link.content_bytes - before > 0.85 * 20 * bytes_per_s
    link.run(60)  # the delays of the slow link are remembered for a while
    link.longest_queue_s = 0.0
    link.run(30)
    assert link.longest_queue_s < 1.3 + 4 * MIN_WINDOW_BYTES / bytes_per_s


def test_the_round_trip_is_measured_while_the_timestamps_wrap_around():
    link = Link()
    link.now_s = 2**31 * 1e-5 - 1
    link.run(2)
    round_trips = link.streams[0].window.round_trips
    assert (round_trips.min, round_trips.max) == pytest.approx((0.1, 0.1), rel=0.01)
