"""DDP's gradient all-reduces on emulated links."""

from __future__ import annotations

import pytest
import torch

from lasgd.errors import ConfigurationError, PeerError
from lasgd.lab.emulation.cluster.spec import Link
from lasgd.lab.emulation.delayed_transport import DelayedTransport, EmulatedLink
from lasgd.network.transport.cost import ring_all_reduce_s
from scripted_network import ScriptedNetwork
from virtual_clock import VirtualClock

RING_S = ring_all_reduce_s(4000, 4, 0.01, 1000.0)  # of 1000 float32


class FakeGradientGroup:
    """All members have joined a collective when the clock shows `joins_s` of it; nothing else takes
    time.
    """

    set_timeout = failure = check_peers = leave = None

    def __init__(self, clock: VirtualClock) -> None:
        self.clock = clock
        self.joins_s: list[float] = []
        self.begun: list[tuple[int, bool]] = []
        self.error: PeerError | None = None

    def start_all_reduce(self, tensor, timeout_s, is_payload=True):
        self.begun.append((tensor.nbytes, is_payload))
        return (len(self.begun) - 1) // 2

    def wait_all_reduce(self, started) -> None:
        if self.error is not None:
            raise self.error
        if started < len(self.joins_s):
            self.clock.now_s = max(self.clock.now_s, self.joins_s[started])


class FakeTransport:
    """Four members, this one rank 1, with a gradient group."""

    rank, address, bytes_sent, world_size = 1, "127.0.0.1", 0, 4
    publish = abort = links = None

    def __init__(self, clock: VirtualClock) -> None:
        self.clock, self.gradient_group = clock, FakeGradientGroup(clock)

    def wait_all_reduce(self, header, vector, timeout_s):
        return self.clock.now_s, self.clock.now_s

    def wait_exchange(self, topic, value, timeout_s): ...

    def leave(self, reason=None): ...

    def wait_gradient_group(self, timeout_s):
        return self.gradient_group


def link():
    clock = VirtualClock()
    inner = FakeTransport(clock)
    link = EmulatedLink(Link(1000.0, 1000.0, 0.01), 4)
    group = DelayedTransport(inner, link, clock, clock.sleep)  # pyright: ignore
    return group, group.wait_gradient_group(9.0), inner.gradient_group, clock


def test_a_bucket_takes_the_rings_time_and_a_marker_that_counts_as_nothing_sent():
    _, gradient_group, inner, clock = link()
    gradient_group.wait_all_reduce(gradient_group.start_all_reduce(torch.zeros(1000), 60.0))
    assert clock() - 50.0 == pytest.approx(RING_S)
    assert inner.begun == [(4, False), (4000, True)]


def test_buckets_follow_each_other_on_the_link():
    _, gradient_group, _, clock = link()
    first = gradient_group.start_all_reduce(torch.zeros(1000), 60.0)
    second = gradient_group.start_all_reduce(torch.zeros(1000), 60.0)
    gradient_group.wait_all_reduce(first)
    assert clock() - 50.0 == pytest.approx(RING_S)
    gradient_group.wait_all_reduce(second)
    assert clock() - 50.0 == pytest.approx(2 * RING_S)


def test_a_bucket_that_the_last_member_joins_late_takes_its_time_from_then_on():
    _, gradient_group, inner, clock = link()
    inner.joins_s = [50.5, 80.0]
    started = [gradient_group.start_all_reduce(torch.zeros(1000), 60.0) for _ in range(2)]
    for one in started:
        gradient_group.wait_all_reduce(one)
    assert clock() == pytest.approx(80.0 + RING_S)


def test_a_bucket_longer_than_the_timeout_ends_at_the_timeout_with_a_peer_error():
    _, gradient_group, _, clock = link()
    with pytest.raises(
        PeerError, match=r"gradients of 0.004 MB not finished after 2.0 s on the emulated link"
    ):
        gradient_group.wait_all_reduce(gradient_group.start_all_reduce(torch.zeros(1000), 2.0))
    assert clock() - 50.0 == pytest.approx(2.0)


def test_an_error_of_the_wrapped_gradient_group_comes_at_once():
    _, gradient_group, inner, clock = link()
    inner.error = PeerError("rank 2 is lost")
    with pytest.raises(PeerError, match="rank 2 is lost"):
        gradient_group.wait_all_reduce(gradient_group.start_all_reduce(torch.zeros(1000), 60.0))
    assert clock() == 50.0


def test_a_broadcast_of_buffers_takes_the_links_time():
    _, gradient_group, _, clock = link()
    gradient_group.wait_emulated_broadcast(4000)
    assert clock() - 50.0 == pytest.approx(2 * 0.01 + 4.0)


def test_a_group_without_a_gradient_group_has_none_on_slow_links_either():
    link = EmulatedLink(Link(1.0, 1.0), 1)
    group = DelayedTransport(ScriptedNetwork(1, deliver_at_once=True).group(0), link)
    with pytest.raises(ConfigurationError, match="needs a transport with a process group"):
        group.wait_gradient_group(1.0)
