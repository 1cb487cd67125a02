"""Which ranks cannot connect to each other, though all can tell each other something."""

from __future__ import annotations

import errno
import socket
import threading

import pytest

from helpers import raise_any, wait_all
from lasgd.transport import connectivity as reach
from lasgd.transport.connectivity import wait_unreachable_pairs


@pytest.fixture
def asked():
    """What `size` ranks find, of which `elsewhere` say a wrong place of themselves."""

    def ask(size, elsewhere=()):
        with socket.create_server(("127.0.0.1", 0)) as shut:
            wrong = f"127.0.0.1 {shut.getsockname()[1]}".encode()
        told, barrier = {}, threading.Barrier(size, timeout=20.0)

        def exchange(rank, topic, value):
            told[topic, rank] = wrong if topic == "open" and rank in elsewhere else value
            barrier.wait()
            return [told[topic, other] for other in range(size)]

        ranks = [
            lambda r=r: wait_unreachable_pairs(lambda *word: exchange(r, *word), r, "127.0.0.1") for r in range(size)
        ]
        return raise_any(wait_all(ranks))

    return ask


def test_ranks_that_reach_each_other_name_nobody(asked):
    assert asked(5) == [[]] * 5


def test_all_hear_who_cannot_connect_to_whom(asked):
    assert asked(3, elsewhere=(1,)) == [[(0, 1), (1, 2)]] * 3


def test_a_host_to_which_no_way_leads_is_not_reached(asked, monkeypatch):
    monkeypatch.setattr(socket.socket, "connect_ex", lambda *_: errno.ENETUNREACH)
    assert asked(2) == [[(0, 1)]] * 2


def test_a_connection_that_nobody_answers_is_given_up_in_time(asked, monkeypatch):
    monkeypatch.setattr(reach, "CONNECT_S", 0.0)
    monkeypatch.setattr(reach.selectors.DefaultSelector, "select", lambda *_: [])
    assert asked(2) == [[(0, 1)]] * 2
