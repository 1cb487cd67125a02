"""Tests that a store rejects the attacks of attacks.py, and that a successful attack would be detected."""

from __future__ import annotations

import pytest

from lasgd.network.secret import Secret
from lasgd.network.store_server import StoreServer
from resilience.attacks import ATTEMPTS, zeromq_attack

SECRET = Secret("correct horse battery staple")


@pytest.mark.parametrize("what", ATTEMPTS)
def test_an_unauthenticated_client_is_rejected(what):
    with StoreServer("127.0.0.1", 0, SECRET) as server:
        host, _, number = server.address.partition(":")
        assert not ATTEMPTS[what]((host, int(number)))


def test_a_client_with_the_secret_is_accepted(monkeypatch):
    monkeypatch.setattr("resilience.attacks.WAIT_S", 10.0)
    with StoreServer("127.0.0.1", 0, SECRET) as server:
        host, _, number = server.address.partition(":")
        assert zeromq_attack(SECRET)((host, int(number)))
