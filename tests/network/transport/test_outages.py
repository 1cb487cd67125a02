"""A fixed group waits through an outage that closes its connections, but not after an exit."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from helpers import LIMIT_S
from lasgd.errors import PeerError
from lasgd.network.messaging import messenger
from lasgd.network.messaging.messenger import Messenger
from lasgd.network.messaging.sockets import parse_address
from lasgd.network.messaging.store_server import StoreServer
from lasgd.network.transport import peers
from messengers import SECRET, UNREACHABLE, messengers, peers_of
from training_runs import wait_until

SHORT_OUTAGE_S = 0.2


@pytest.fixture(autouse=True)
def no_time_to_reconnect(monkeypatch):
    monkeypatch.setattr(peers, "RECONNECT_S", 0.0)
    monkeypatch.setattr(peers, "TIMEOUT_ROUND_TRIPS", 0)


def connect(first: Messenger, second: Messenger) -> list[peers.Peers]:
    first.forgets_peers = second.forgets_peers = False
    pair = peers_of([first, second])
    pair[1].publish("connected", b"")
    pair[0].wait_exchange("connected", b"", LIMIT_S)
    return pair


def wait_silent(first: Messenger, second: Messenger, duration_s: float) -> None:
    wait_until(lambda: first.link(second.contact.name).silent_s > duration_s, "the link is silent")


def test_an_exchange_outlasts_an_outage_that_closes_all_connections(monkeypatch):
    monkeypatch.setattr(messenger, "OUTAGE_S", SHORT_OUTAGE_S)
    server = StoreServer("127.0.0.1", 0, SECRET)
    first, second = (
        Messenger(SECRET, "127.0.0.1", server.address, announced=UNREACHABLE) for _ in range(2)
    )
    pair = connect(first, second)
    with ThreadPoolExecutor() as pool:
        with second._changed:  # which keeps it from answering
            exchange = pool.submit(pair[0].wait_exchange, "topic", b"0", LIMIT_S)
            wait_silent(first, second, SHORT_OUTAGE_S)
            server.close()
            wait_until(lambda: pair[0].links()[1].is_closed, "the connections are closed")
            wait_silent(first, second, pair[0].links()[1].silent_s + 2 * peers.POLL_INTERVAL_S)
        with StoreServer(*parse_address(server.address), SECRET):
            pair[1].publish("topic", b"1")
            assert exchange.result() == [b"0", b"1"]
    first.close(flush=False), second.close(flush=False)


@pytest.mark.slow
def test_an_exit_still_fails_an_exchange_before_its_timeout():
    with messengers(2) as (first, second):
        pair = connect(first, second)
        second.close(flush=False)
        with pytest.raises(PeerError, match=r"Silent: rank 1\. See"):
            pair[0].wait_exchange("topic", b"", LIMIT_S)


@pytest.mark.slow
def test_a_connection_that_closes_after_a_delayed_packet_is_no_exit_yet(monkeypatch):
    monkeypatch.setattr(messenger, "RECOVERY_S", 10 * LIMIT_S)
    with messengers(2) as (first, second):
        pair = connect(first, second)
        record = first._peers[second.contact.name]
        with first._changed:
            record.heard_s -= 2 * messenger.OUTAGE_S
            pair[1].publish("delayed", b"")
        pair[0].wait_exchange("delayed", b"", LIMIT_S)
        second.close(flush=False)
        wait_until(lambda: record.has_exited, "the connections are closed")
        assert not pair[0].links()[1].has_exited
        record.recovered_s -= messenger.RECOVERY_S
        assert pair[0].links()[1].has_exited
