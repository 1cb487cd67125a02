"""What strangers try in benchmarks/resilience/strangers.py, on a store alone; and that it would notice if one got in."""

from __future__ import annotations

import pytest

from lasgd.network.secret import Secret
from lasgd.network.store_server import StoreServer
from resilience.strangers import ATTEMPTS, speaks_zeromq

SECRET = Secret("correct horse battery staple")


@pytest.mark.parametrize("what", ATTEMPTS)
def test_no_stranger_gets_in(what):
    with StoreServer("127.0.0.1", 0, SECRET) as server:
        host, _, number = server.address.partition(":")
        assert not ATTEMPTS[what]((host, int(number)))


def test_who_has_the_secret_does(monkeypatch):
    monkeypatch.setattr("resilience.strangers.WAIT_S", 10.0)
    with StoreServer("127.0.0.1", 0, SECRET) as server:
        host, _, number = server.address.partition(":")
        assert speaks_zeromq(SECRET)((host, int(number)))
