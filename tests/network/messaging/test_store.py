"""The authenticated store's operations, limits, and handling of unauthenticated clients."""

import contextlib
import gc
import os
import socket
import struct
import threading
import time

import pytest
import zmq

from helpers import LIMIT_S, raise_any, wait_all
from lasgd.errors import ConfigurationError
from lasgd.network.messaging import authentication, store_server
from lasgd.network.messaging import key_value_service as key_values
from lasgd.network.messaging.secret import Secret
from lasgd.network.messaging.store_client import SharedStore, StoreClient, StoreRequestError
from lasgd.network.messaging.store_server import MAX_VALUE_BYTES, REQUEST_HEADER, StoreServer
from ports import free_port

SECRET = Secret("correct horse battery staple")
SHORT_S = 0.15


@pytest.fixture
def server():
    with StoreServer("127.0.0.1", 0, SECRET) as server:
        yield server


@pytest.fixture
def client(server):
    client = StoreClient(server.address, SECRET)
    yield client
    client.close()


@pytest.fixture
def store(client) -> SharedStore:
    return SharedStore(client, LIMIT_S)


def test_a_key_can_be_set_again_but_claimed_only_once(store):
    assert not store.check(["a"])
    assert [store.claim("a", b"1"), store.claim("a", b"2")] == [b"1", b"1"]
    store.set("a", "3")
    assert store.get("a") == b"3"
    assert (store.check(["a"]), store.check(["a", "none"])) == (True, False)


def test_a_value_is_waited_for_and_others_are_served_meanwhile(store):
    got = []
    waiting = threading.Thread(
        target=lambda: got.append([store.get("two"), store.get("one")]), daemon=True
    )
    waiting.start()
    store.set("one", "1")
    assert store.get("one") == b"1"
    store.set("two", "2")
    waiting.join(LIMIT_S)
    assert got == [[b"2", b"1"]]


def test_a_value_that_never_comes_ends_in_a_timeout(store, client):
    assert not store.check(["never"])  # it is connected
    with pytest.raises(
        TimeoutError, match=r"get: the store at 127.0.0.1:\d+ did not answer within 0.05 s"
    ):
        SharedStore(client, 0.05).get("never")


def test_an_established_connection_is_reused_after_a_timeout_and_late_replies_are_skipped(
    store, client
):
    store.set("other", "2")
    [connection] = client._idle
    with pytest.raises(TimeoutError):
        SharedStore(client, 0.02).get("never")
    assert client._idle == [connection]
    # its reply comes first
    connection.socket.send_multipart([REQUEST_HEADER.pack(b"1" * 16, 1000), b"check", b"a"])
    assert store.get("other") == b"2"


def test_of_many_threads_that_claim_a_key_all_learn_the_same_holder(store):
    claims = [lambda n=n: store.claim("key", b"%d" % n) for n in range(8)]
    assert len(set(raise_any(wait_all(claims)))) == 1


def test_a_client_finds_the_server_again_after_a_restart():
    port = free_port()
    with StoreServer("127.0.0.1", port, SECRET) as server:
        client = StoreClient(server.address, SECRET)
        client.request("set", b"a", b"1", timeout_s=LIMIT_S)
    with StoreServer("127.0.0.1", port, SECRET), contextlib.closing(client):
        assert client.request("check", b"a", timeout_s=LIMIT_S) == [b"0"]


def test_a_request_that_is_sent_again_over_another_connection_is_done_once(
    server, store, monkeypatch
):
    monkeypatch.setattr("lasgd.network.messaging.store_client.os.urandom", lambda n: b"n" * n)
    with contextlib.closing(StoreClient(server.address, SECRET)) as other:
        assert store.claim("a", b"1") == b"1"
        assert SharedStore(other, LIMIT_S).claim("b", b"2") == b"1"  # the reply to the first


@pytest.mark.parametrize("length", [1, 100_000])
def test_a_request_resent_over_the_same_connection_is_answered_once(server, store, length):
    store.set("long", b"x" * length)
    client = StoreClient(server.address, SECRET)
    client.request("check", b"long", timeout_s=LIMIT_S)
    connection = client._idle[0].socket
    for number in (b"1", b"1", b"2"):  # as if the first answer took long
        connection.send_multipart([REQUEST_HEADER.pack(number * 16, 1000), b"get", b"long"])
    answers = [store_server.join_frames(connection.recv_multipart()) for _ in range(2)]
    assert [(number[:1], len(value)) for number, _, value in answers] == [
        (b"1", length),
        (b"2", length),
    ]
    client.close()


def test_a_wrong_secret_is_rejected_and_diagnosed(server, store):
    attacker = StoreClient(server.address, Secret("another secret, as long"))
    with pytest.raises(
        TimeoutError, match=r"does not have this run's secret.*LASGD_SECRET should be the same"
    ):
        attacker.request("set", b"a", b"stranger", timeout_s=SHORT_S)
    attacker.close()
    assert not store.check(["a"])


def test_without_a_server_the_address_is_named():
    address = f"127.0.0.1:{free_port()}"
    client = StoreClient(address, SECRET)
    with pytest.raises(TimeoutError, match=f"no store can be reached at {address} .*refused"):
        client.request("check", b"a", timeout_s=SHORT_S)
    client.close()


def test_knowing_the_servers_public_key_is_not_enough(server, store):
    with zmq.Context() as context, context.socket(zmq.DEALER) as attacker:
        public, private = zmq.curve_keypair()
        attacker.setsockopt(zmq.LINGER, 0)
        attacker.curve_serverkey = SECRET.server_keys.public
        attacker.curve_publickey = public
        attacker.curve_secretkey = private
        attacker.connect(f"tcp://{server.address}")
        attacker.send_multipart([REQUEST_HEADER.pack(b"x" * 16, 1000), b"set", b"a", b"stranger"])
        assert not attacker.poll(int(1000 * SHORT_S))
    assert not store.check(["a"])


@pytest.mark.parametrize(
    "sent",
    [
        b"GET / HTTP/1.1\r\n\r\n",
        b"\xff" + bytes(8) + b"\x7f\x03\x00NULL" + bytes(48),  # ZeroMQ without CURVE
        # a huge frame
        b"\xff" + bytes(8) + b"\x7f\x03\x00CURVE" + bytes(47) + b"\x06" + struct.pack(">Q", 2**62),
        b"\xff" + bytes(8) + b"\x7f\x03\x00CURVE" + bytes(47) + b"\x04\xc8\x05HELLO" + bytes(194),
    ],
    ids=["http", "no curve", "huge", "empty hello"],
)
def test_malformed_bytes_end_the_connection_and_nothing_else(server, store, sent):
    with socket.create_connection(server.address.split(":"), timeout=LIMIT_S) as attacker:
        attacker.sendall(sent)
        received = b""
        with contextlib.suppress(ConnectionResetError):
            while more := attacker.recv(1000):  # until the server closes it
                received += more
    assert b"READY" not in received
    store.set("a", "1")


@pytest.mark.parametrize(
    "frames",
    [
        [],
        [b"short"],
        [REQUEST_HEADER.pack(b"1" * 16, 1000)],
        [REQUEST_HEADER.pack(b"2" * 16, 1000), b"fly"],
        [REQUEST_HEADER.pack(b"3" * 16, 1000), b"\xff\xfe"],
        [REQUEST_HEADER.pack(b"4" * 16, 1000), b"claim", b"a"],
        [REQUEST_HEADER.pack(b"5" * 16, 1000), b"check"],
        [REQUEST_HEADER.pack(b"6" * 16, 1000), b"set", b"a"],
        [REQUEST_HEADER.pack(b"7" * 16, 1000), b"set", b"k" * 2000, b""],
        [REQUEST_HEADER.pack(b"8" * 16, 1000), b"get", b"nan", b"a"],
        [REQUEST_HEADER.pack(b"9" * 16, 1000), b"set", *[b""] * 100],
    ],
    ids=range(11),
)
def test_the_server_survives_requests_that_make_no_sense(server, client, frames, capfd):
    client.request("check", b"a", timeout_s=LIMIT_S)
    connection = client._idle[0].socket
    assert connection.poll(int(1000 * LIMIT_S), zmq.POLLOUT)
    if frames:
        connection.send_multipart(frames)
    if len(frames) >= 2:
        number, verdict, why = connection.recv_multipart()
        assert (number, verdict) == (frames[0][:16], b"no") and why
    assert client.request("check", b"a", timeout_s=LIMIT_S) == [b"0"]
    assert capfd.readouterr().err == ""


def test_what_is_too_large_is_refused_on_either_side(client, monkeypatch):
    with pytest.raises(
        StoreRequestError, match="16,777,217 bytes; the store's limit is 16,777,216"
    ):
        client.request("set", b"a", bytes(MAX_VALUE_BYTES + 1), timeout_s=LIMIT_S)
    client.request("set", b"a", bytes(MAX_VALUE_BYTES), timeout_s=LIMIT_S)
    assert client.request("get", b"a", timeout_s=LIMIT_S) == [bytes(MAX_VALUE_BYTES)]
    monkeypatch.setattr(key_values, "MAX_TOTAL_BYTES", MAX_VALUE_BYTES)
    with pytest.raises(StoreRequestError, match="rejected 'set': the store is full"):
        client.request("set", b"b", b"", timeout_s=LIMIT_S)
    client.request("set", b"a", b"", timeout_s=LIMIT_S)
    client.request("set", b"b", b"", timeout_s=LIMIT_S)
    monkeypatch.setattr(store_server, "MAX_PENDING_REQUESTS", 0)
    with pytest.raises(StoreRequestError, match="0 requests are already pending"):
        client.request("check", b"a", timeout_s=LIMIT_S)


def test_an_unauthenticated_client_that_announces_a_large_frame_is_disconnected_at_once(
    monkeypatch,
):
    monkeypatch.setattr(authentication, "HANDSHAKE_TIMEOUT_S", 600.0)
    with (
        StoreServer("127.0.0.1", 0, SECRET) as server,
        socket.create_connection(server.address.split(":"), LIMIT_S) as attacker,
    ):
        attacker.sendall(
            b"\xff"
            + bytes(8)
            + b"\x7f\x03\x00CURVE"
            + bytes(47)
            + b"\x06"
            + struct.pack(">Q", 2**17)
        )
        while attacker.recv(1000):  # times out if the server waits for the frame
            pass


def test_values_around_the_frame_size_arrive_unchanged(store):
    values = [os.urandom(size) for size in (0, 2**16 - 1, 2**16, 0, 2**16 + 1, 2**17)]
    for value in values:
        store.set("a", value)
        assert store.get("a") == value


class Echo:
    """A service that answers at its next tick."""

    operations = ("echo", "fail")

    def __init__(self) -> None:
        self.waiting: list = []
        self.ticks = 0

    def handle_request(self, operation, arguments, answer):
        if operation == "fail":
            raise OSError("planned")
        self.waiting.append((arguments, answer))

    def tick(self, now_s):
        self.ticks += 1
        for arguments, answer in self.waiting:
            answer(arguments[::-1])
        self.waiting.clear()
        if self.ticks == 2:
            raise OSError("planned tick")


def test_a_service_answers_when_it_likes_and_its_errors_end_nothing(caplog):
    with StoreServer("127.0.0.1", 0, SECRET, [Echo()]) as server:
        client = StoreClient(server.address, SECRET)
        for _ in range(3):
            assert client.request("echo", b"a", b"b", timeout_s=LIMIT_S) == [b"b", b"a"]
        with pytest.raises(StoreRequestError, match="rejected 'fail': OSError: planned"):
            client.request("fail", timeout_s=LIMIT_S)
        client.close()
    assert caplog.text.count("planned tick") >= 1


def test_an_address_that_is_taken_or_elsewhere_is_named(server):
    host, _, port = server.address.rpartition(":")
    with pytest.raises(
        ConfigurationError, match=f"cannot listen at {server.address}: .*[Aa]ddress"
    ):
        StoreServer(host, int(port), SECRET)
    with pytest.raises(ConfigurationError, match=r"cannot listen at 203\.0\.113\.7:0"):
        StoreServer("203.0.113.7", 0, SECRET)


def test_a_client_that_is_not_closed_ends_when_it_is_collected(server):
    def ask() -> None:
        client = StoreClient(server.address, SECRET)
        client.request("check", b"a", timeout_s=LIMIT_S)
        client.itself = client  # as in a cycle of references, all of which are collected at once

    ask()
    assert wait_all([gc.collect]) != [None]


def test_closing_twice_is_harmless_and_aborts_pending_requests(server, store):
    errors = []

    def wait() -> None:
        try:
            store.get("never")
        except TimeoutError as error:
            errors.append(str(error))

    waiting = threading.Thread(target=wait, daemon=True)
    waiting.start()
    time.sleep(0.02)
    store.client.close()
    store.client.close()
    waiting.join(LIMIT_S)
    assert "was closed" in errors[0]
    server.close()
    server.close()
