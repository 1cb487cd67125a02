"""Selection of the address that a host advertises to other ranks."""

import socket

import psutil
import pytest

from lasgd.errors import PeerError
from lasgd.network.messaging.interfaces import configured_interface, local_address, nccl_address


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


@pytest.mark.parametrize(
    ("variable", "expected"),
    [
        ("", "10.0.0.1"),
        ("ib", "10.1.0.1"),
        ("=ib1", "10.2.0.1"),
        ("ib,eth", "10.0.0.1"),
        ("^docker,lo", "10.0.0.1"),
        ("^=eth0,docker0", "10.1.0.1"),
        ("lo", "10.0.0.1"),
        ("=ib", "10.0.0.1"),
    ],
)
def test_the_interfaces_of_nccl_are_preferred_to_the_route(monkeypatch, variable, expected):
    addresses = {"lo": "127.0.0.1", "docker0": "172.17.0.1", "eth0": "10.0.0.1"}
    addresses |= {"ib0": "10.1.0.1", "ib1": "10.2.0.1"}
    table = {name: [address] for name, address in addresses.items()}
    monkeypatch.setattr("lasgd.network.messaging.interfaces.interfaces", lambda: table)
    monkeypatch.setenv("NCCL_SOCKET_IFNAME", variable)
    assert nccl_address("10.0.0.1") == expected
