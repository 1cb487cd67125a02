"""What the encrypted transport does beyond the contract, and when it is chosen."""

import time

import pytest
import torch

from helpers import LIMIT_S, raise_any, slow, wait_all
from lasgd.errors import ConfigurationError, PeerError
from lasgd.network.messaging import message_stream
from lasgd.network.messaging.congestion import CongestionWindow
from lasgd.network.messaging.messenger import Contact
from lasgd.network.messaging.sockets import listen, parse_address
from lasgd.network.transport import selection
from lasgd.network.transport.base import Segment
from lasgd.network.transport.peers import Peers
from lasgd.network.transport.selection import TransportSelector, create_messenger
from lasgd.network.transport.zeromq import ZmqTransport
from messengers import SECRET, UNREACHABLE, messengers, peers_of


def transports(created) -> list[ZmqTransport]:
    return [ZmqTransport(peers) for peers in peers_of(created)]


def all_reduce(transport, vector: torch.Tensor, timeout_s: float = LIMIT_S) -> torch.Tensor:
    transport.wait_all_reduce(
        torch.zeros(transport.world_size, 1, dtype=torch.float64), vector, timeout_s
    )
    return vector


@pytest.mark.parametrize("size", [2, 100_003, slow(3 * 2**22)])
def test_every_element_is_summed_once_however_it_is_segmented(size):
    with messengers(3) as created:
        calls = [
            lambda t=t: all_reduce(t, torch.arange(size) % 1001 * (t.rank + 1.0))
            for t in transports(created)
        ]
        assert all(
            torch.equal(total, torch.arange(size) % 1001 * 6.0)
            for total in raise_any(wait_all(calls))
        )


@pytest.mark.slow
def test_a_transfer_may_take_longer_than_its_timeout_while_data_moves(monkeypatch):
    allowed_s = [0.0]

    def allows(window, in_flight_bytes: int, now_s: float) -> bool:  # ten chunks per second
        if is_due := now_s > allowed_s[0]:
            allowed_s[0] = now_s + 0.1
        return is_due

    monkeypatch.setattr(message_stream, "MAX_CHUNK_BYTES", 2**11)
    with messengers(2) as created:
        pair, tensors = transports(created), [torch.ones(15_000), torch.zeros(15_000)]
        created[0]._peers[created[1].contact.name].stream.window.allows = allows.__get__(
            CongestionWindow()
        )
        begin_s = time.perf_counter()
        rows = [[tensor, torch.zeros(0)] for tensor in tensors]
        calls = [lambda t=t: t.wait_all_gather(rows[0][t.rank], rows[t.rank], 1.5) for t in pair]
        raise_any(wait_all(calls))
        assert time.perf_counter() - begin_s > 2.5 and tensors[1].all()


@pytest.mark.parametrize("is_relayed", [False, True])
@pytest.mark.slow
def test_a_closed_connection_fails_a_round_long_before_its_timeout(is_relayed):
    with messengers(2, is_relayed) as created:
        pair = transports(created)
        raise_any(wait_all([lambda t=t: all_reduce(t, torch.ones(3)) for t in pair]))
        created[1].close(flush=False)
        with pytest.raises(PeerError, match=r"Silent: rank 1\. See"):
            all_reduce(pair[0], torch.ones(3), timeout_s=100)


def test_vectors_of_different_sizes_are_an_error_and_not_a_sum():
    with messengers(2) as created:
        errors = wait_all(
            [lambda t=t: all_reduce(t, torch.ones(4 + 4 * t.rank)) for t in transports(created)]
        )
        assert all(
            isinstance(error, PeerError) and "were expected" in str(error) for error in errors
        )


@pytest.mark.parametrize(
    "sent, expected", [(0, 1), (1, 0), (2**13, 2**13 - 1), (2**13 - 1, 2**13), (2**14, 2**13)]
)
def test_a_row_of_the_wrong_length_is_an_error_that_names_its_sender(sent, expected):
    def call(transport) -> None:
        sizes = (sent, 0, 0, 0) if transport.rank else (0, 0, 0, expected)
        rows = [torch.zeros(size, dtype=torch.uint8) for size in sizes]
        segment = Segment(rows[:2], rows[2:], lambda: None, [rows[1]] * 2)
        transport.wait_scatter_gather(torch.zeros(2, 1), [segment], LIMIT_S)

    with messengers(2) as created:
        errors = wait_all([lambda t=t: call(t) for t in transports(created)])
    assert all(isinstance(error, PeerError) and "rank 1 has sent" in str(error) for error in errors)


def test_successive_status_headers_arrive_bit_for_bit():
    generator = torch.Generator().manual_seed(0)
    tables = [
        torch.randint(2**62, (3, width), generator=generator) for width in (25, 25, 1, 25, 25)
    ]
    tables[-1][:, 1:] = tables[-2][:, 1:]

    def call(transport) -> None:
        for table in tables:
            header = (table * (torch.arange(3) == transport.rank)[:, None]).view(torch.float64)
            transport.wait_all_reduce(header, torch.ones(3), LIMIT_S)
            assert torch.equal(header.view(torch.int64), table)

    with messengers(3) as created:
        raise_any(wait_all([lambda t=t: call(t) for t in transports(created)]))


@pytest.mark.parametrize(
    "names, hosts, in_cluster, is_reachable, expected",
    [
        (("auto", "auto"), "aa", (False, False), True, "Gloo, not encrypted, on loopback"),
        (("auto", "auto"), "ab", (True, True), True, "Gloo, not encrypted, at 127.0.0.1"),
        (("auto", "auto"), "ab", (True, False), True, "ZeroMQ, encrypted"),
        (("auto", "auto"), "ab", (True, True), False, "ZeroMQ, encrypted"),
        (("gloo", "gloo"), "ab", (False, False), False, "ZeroMQ, encrypted and authenticated, be"),
        (("gloo", "zeromq"), "aa", (True, True), True, "ZeroMQ, encrypted"),
    ],
)
@pytest.mark.posix
def test_a_run_is_encrypted_unless_all_ranks_vote_for_gloo(
    monkeypatch, caplog, names, hosts, in_cluster, is_reachable, expected
):
    monkeypatch.setattr(selection, "_logged", set())

    def train(rank: int) -> float:
        peers = Peers(created[rank], contacts, "run", is_in_cluster=in_cluster[rank])
        transport = TransportSelector(names[rank])(peers, LIMIT_S)
        total = all_reduce(transport, torch.ones(1)).item()
        transport.leave()
        return total

    with messengers(2) as created:
        contacts = [
            messenger.contact._replace(host=host, gloo_build="Linux 2.9")
            for messenger, host in zip(created, hosts, strict=True)
        ]
        if not is_reachable:
            contacts[1] = contacts[1]._replace(address=UNREACHABLE)
        results = wait_all([lambda: train(0), lambda: train(1)])
    assert results == [2.0, 2.0] and f"transport: {expected}" in caplog.text


@pytest.mark.parametrize(
    "systems",
    [
        ("Linux 2.9", "Windows 2.9"),
        ("Windows 2.9", "Windows 2.9"),
        ("macOS 2.9", "macOS 2.9"),
        ("Linux 2.9", "Linux 2.6"),
        ("Linux 2.9", ""),
    ],
)
def test_only_linux_ranks_with_one_release_of_gloo_choose_it(systems):
    with messengers(2) as created:
        contacts = [
            messenger.contact._replace(gloo_build=system)
            for messenger, system in zip(created, systems, strict=True)
        ]
        arguments = (Peers(created[0], contacts, "run"), LIMIT_S)
        assert isinstance(TransportSelector()(*arguments), ZmqTransport)
        if systems[0] != systems[1]:
            with pytest.raises(ConfigurationError, match="needs the same operating system"):
                TransportSelector("gloo")(*arguments)


@pytest.mark.slow
def test_a_collective_fails_when_its_silent_peer_is_forgotten(monkeypatch):
    """That happens at once on a machine whose monotonic clock has counted a long sleep."""
    monkeypatch.setattr("lasgd.network.messaging.messenger.FORGET_S", 1.5)
    with messengers(1) as [own]:
        peers = Peers(own, [own.contact, Contact("ab" * 8)], "run")
        with pytest.raises(PeerError, match="Silent: rank 1"):
            peers.wait_exchange("topic", b"", 10 * LIMIT_S)


def test_a_rank_takes_the_next_free_mapped_port_and_announces_its_public_address(monkeypatch):
    with listen("127.0.0.1", 0) as taken:
        monkeypatch.setenv("LASGD_PEER_PORT", str(taken.getsockname()[1]))
        monkeypatch.setenv("LASGD_PEER_ADDRESS", "203.0.113.7:4000")
        messenger = create_messenger("127.0.0.1:1", SECRET)
        messenger.close()
    host, port = parse_address(messenger.contact.address)
    assert host == "203.0.113.7" and 4000 < port < 4064
    monkeypatch.setenv("LASGD_PEER_PORT", "http")
    with pytest.raises(ConfigurationError, match="LASGD_PEER_PORT should be a number"):
        create_messenger("127.0.0.1:1", SECRET)
