"""Selection of the address that a host advertises to other ranks."""

from __future__ import annotations

import socket

import psutil
import pytest

from lasgd.common.errors import PeerError
from lasgd.communication.network.interfaces import configured_interface, local_address


def loopback() -> str:
    return next(
        name
        for name, found in psutil.net_if_addrs().items()
        if any(a.address == "127.0.0.1" for a in found)
    )


def test_the_address_is_that_of_the_named_interface_and_else_that_on_the_route_to_the_master():
    assert local_address("", loopback()) == "127.0.0.1"
    assert local_address("127.0.0.1") == "127.0.0.1"


def test_an_interface_without_address_and_a_master_of_no_address_are_named():
    with pytest.raises(PeerError, match=r"interface 'wire9' \(GLOO_SOCKET_IFNAME\) has no address"):
        local_address("127.0.0.1", "wire9")
    with pytest.raises(PeerError, match=r"cannot reach no-such-host\.invalid \(MASTER_ADDR\)"):
        local_address("no-such-host.invalid")


def test_a_machine_without_a_network_still_has_an_address(monkeypatch):
    def refuse(*_: object, **__: object) -> None:
        raise OSError(101, "Network is unreachable")

    monkeypatch.setattr(socket, "getaddrinfo", refuse)
    assert local_address("") == "127.0.0.1"


def test_of_several_interfaces_the_first_is_taken(monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "eth1,eth2")
    assert configured_interface() == "eth1"
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "")
    assert configured_interface() is None
