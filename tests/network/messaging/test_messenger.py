"""Messengers and the relay over real ZeroMQ connections on loopback."""

import os

import pytest
from zmq.utils import garbage

from helpers import LIMIT_S
from lasgd.errors import ConfigurationError
from lasgd.network.messaging.messenger import Messenger
from lasgd.network.messaging.secret import Secret
from lasgd.network.messaging.sockets import parse_address
from lasgd.network.messaging.store_server import StoreServer
from messengers import SECRET, UNREACHABLE, messengers
from training_runs import wait_until


def assert_delivers(sender: Messenger, receiver: Messenger, size: int = 3_000_000) -> None:
    data = os.urandom(size)
    sender.send(receiver.contact.name, "channel", "key", data)
    message = receiver.wait_receive("channel", "key", LIMIT_S)
    assert message is not None and (message.source, bytes(message)) == (sender.contact.name, data)


@pytest.mark.parametrize(
    "announced, route",
    [(("", ""), "direct"), ((UNREACHABLE, ""), "direct"), ((UNREACHABLE, UNREACHABLE), "relay")],
)
@pytest.mark.slow
def test_a_name_is_enough_and_a_pair_is_relayed_only_if_neither_can_connect_to_the_other(
    announced, route
):
    with StoreServer("127.0.0.1", 0, SECRET) as server:
        first, second = (
            Messenger(SECRET, "127.0.0.1", server.address, announced=each) for each in announced
        )
        for sender, receiver in ((first, second), (second, first)):
            assert_delivers(sender, receiver)
            wait_until(lambda a=sender, b=receiver: a.link(b.contact.name).route == route, route)
        link = first.link(second.contact.name)
        assert link.round_trip_s > 0 and link.bytes_per_s > 0
        first.close()
        wait_until(lambda: second.link(first.contact.name).is_closed, "the link is closed")
        second.close()


@pytest.mark.parametrize("is_relayed", [False, True])
def test_long_messages_avoid_the_zero_copy_sending_of_pyzmq(is_relayed):
    """Its start is not thread-safe, and can block all long messages of a process."""
    with messengers(2, is_relayed=is_relayed) as (first, second):
        assert_delivers(first, second)
        assert_delivers(second, first)
    assert not garbage.gc.is_alive()


@pytest.mark.slow
def test_an_address_that_leads_to_another_rank_is_not_taken_for_a_route():
    with messengers(2, is_relayed=True) as (first, second):
        third = Messenger(SECRET, "127.0.0.1")
        second.contact = second.contact._replace(address=third.contact.address)
        first.add(second.contact)
        sent = first._peers[second.contact.name].sent_by_route
        first_s = wait_until(lambda: sent.get(b"outgoing"), "a packet is sent to the wrong rank")
        wait_until(lambda: sent.get(b"outgoing", 0.0) > first_s, "the next one is sent")
        assert_delivers(first, second)
        assert third._peers == {} and first.link(second.contact.name).route == "relay"
        third.close()


@pytest.mark.slow
def test_a_message_survives_a_restart_of_the_relay():
    server = StoreServer("127.0.0.1", 0, SECRET)
    first, second = (
        Messenger(SECRET, "127.0.0.1", server.address, announced=UNREACHABLE) for _ in range(2)
    )
    assert_delivers(first, second, 10)
    data = os.urandom(50_000_000)
    first.send(second.contact.name, "channel", "key", data)
    server.close()
    assert second.wait_receive("channel", "key", 0) is None
    with StoreServer(*parse_address(server.address), SECRET):
        message = second.wait_receive("channel", "key", 2 * LIMIT_S)
        assert message is not None and bytes(message) == data
        first.close(), second.close()


def test_a_messenger_with_another_secret_delivers_nothing():
    with messengers(2) as (first, second):
        stranger = Messenger(Secret.generate(), "127.0.0.1")
        stranger.add(second.contact)
        stranger.send(second.contact.name, "channel", "key", b"forged")
        assert second.wait_receive("channel", "key", 0.3) is None
        assert_delivers(first, second, 10)
        stranger.close(flush=False)


@pytest.mark.slow
def test_closing_delivers_what_is_queued():
    with messengers(2, is_relayed=True) as (first, second):
        assert_delivers(first, second, 10)
        first.send(second.contact.name, "channel", "key", bytes(5_000_000))
        first.close()
        message = second.wait_receive("channel", "key", 0)
        assert message is not None and message.size == 5_000_000


@pytest.mark.slow
def test_a_closed_channel_keeps_no_messages():
    with messengers(2) as (first, second):
        second.close_channel("old")
        first.send(second.contact.name, "old", "key", b"late")
        assert_delivers(first, second, 10)
        assert second._inbox == {}


def test_a_port_in_use_is_named():
    reason = "in use|Only one usage|0x2740"  # as POSIX, Windows and Wine put it
    with (
        messengers(1) as (first,),
        pytest.raises(ConfigurationError, match=rf"listen at 127.0.0.1:\d+ .*({reason})"),
    ):
        Messenger(SECRET, "127.0.0.1", port=parse_address(first.contact.address)[1])
