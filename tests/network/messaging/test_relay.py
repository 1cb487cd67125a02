"""The addresses that the relay lets processes dial, and its test of silent ones."""

import pytest

from lasgd.network.messaging.relay import ECHO, ENVELOPE, HELLO, NO_NAME, Relay

SENDER, RECEIVER = b"s" * 8, b"r" * 8


@pytest.mark.parametrize(
    ("source", "announced", "dialed"),
    [
        ("8.8.8.8", b"10.0.0.1:22", b"8.8.8.8:22"),
        ("::ffff:8.8.8.8", b"localhost:5432", b"8.8.8.8:5432"),
        ("2001:db8::1", b"[::1]:80", b"[2001:db8::1]:80"),
        ("127.0.0.1", b"127.0.0.1:22", b""),  # through a tunnel
        ("8.8.8.8", b"no port", b""),
        ("9.9.9.9", b"192.168.0.7:4000", b"192.168.0.7:4000"),  # behind the receiver's NAT
    ],
)
def test_a_member_cannot_make_a_peer_dial_a_host_in_the_network_of_that_peer(
    source, announced, dialed
):
    sent = []
    relay = Relay(lambda frames: sent.append(frames) or True, lambda *_: None)
    relay.forward(b"1", [ENVELOPE.pack(HELLO, RECEIVER, NO_NAME)], 0.0, "9.9.9.9")
    envelope = ENVELOPE.pack(HELLO, SENDER, RECEIVER)
    relay.forward(b"2", [envelope + announced + b"\0data"], 0.0, source)
    assert sent == [[b"1", envelope + dialed + b"\0data"]]


def test_only_a_silent_process_gets_an_echo_whose_return_is_reported_as_a_pause():
    sent, events = [], []
    relay = Relay(lambda frames: sent.append(frames) or True, lambda e, _: events.append(e) or 0.6)
    for now_s in (0.0, 0.5, 1.0):
        relay.observe(b"1", SENDER, now_s)
        relay.tick(now_s, has_disconnected=False)
        relay.tick(now_s + 0.4, has_disconnected=False)
    assert not sent
    relay.tick(1.7, has_disconnected=False)
    [[route, *frames]] = sent
    relay.forward(route, frames, 1.7)
    assert route == ECHO + SENDER and events[-2:] == ["alive", "paused"]
