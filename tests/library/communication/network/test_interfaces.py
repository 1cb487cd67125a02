"""Selection of the address that a host advertises to other ranks."""

from __future__ import annotations

import socket

import psutil
import pytest

from lasgd.library.common.errors import PeerError
from lasgd.library.communication.network import interfaces as interface
from lasgd.library.communication.network.interfaces import (
    advertised_address,
    configured_interface,
    format_rank_addresses,
    interface_of,
    local_address,
)


def loopback() -> str:
    return next(
        name
        for name, found in psutil.net_if_addrs().items()
        if any(a.address == "127.0.0.1" for a in found)
    )


def test_the_address_is_that_of_the_named_interface_and_else_that_on_the_route_to_the_master():
    assert local_address("", loopback()) == "127.0.0.1"
    assert local_address("127.0.0.1") == "127.0.0.1"
    assert interface_of("127.0.0.1") == loopback()
    assert interface_of("192.0.2.1") == ""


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


def test_the_masters_host_is_reached_at_the_address_on_its_route_to_a_rank_elsewhere(monkeypatch):
    ways = {"10.0.0.2": "10.0.0.1"}
    monkeypatch.setattr(interface, "local_address", lambda towards: ways[towards])
    assert (
        advertised_address("127.0.0.1", ["127.0.0.1", "127.0.0.1", "10.0.0.2", "10.0.0.3"])
        == "10.0.0.1"
    )
    assert (
        advertised_address("10.0.0.3", ["127.0.0.1", "127.0.0.1", "10.0.0.2", "10.0.0.3"])
        == "10.0.0.3"
    )


def test_ranks_on_one_machine_use_its_loopback_which_no_other_host_can_reach():
    assert advertised_address("10.0.0.1", ["10.0.0.1", "10.0.0.1"]) == "127.0.0.1"
    assert advertised_address("::1", ["::1", "::1"]) == "::1"


def test_what_is_not_an_address_is_refused():
    with pytest.raises(PeerError, match="'evil', which is not an IP address"):
        advertised_address("127.0.0.1", ["127.0.0.1", "evil"])


def test_ranks_are_named_by_where_they_are_reached():
    assert format_rank_addresses(["10.0.0.1 (eth0)"] * 2 + ["10.0.0.2 (eth1)"]) == (
        "ranks 0, 1 at 10.0.0.1 (eth0); rank 2 at 10.0.0.2 (eth1)"
    )
    many = format_rank_addresses([f"10.0.0.{host}" for host in range(100)])
    assert many.endswith("rank 7 at 10.0.0.7; and others at 92 more addresses")
