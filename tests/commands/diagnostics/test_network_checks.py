"""The network checks, with client and server on this machine."""

from __future__ import annotations

import json
import time
from contextlib import closing

import pytest

from helpers import LIMIT_S, raise_any, wait_all
from lasgd.commands.diagnostics import network_checks
from lasgd.commands.diagnostics.host_checks import DiagnosticResult
from lasgd.commands.diagnostics.network_checks import HostInfo, NetworkCheckServer, check_network
from lasgd.library.common.errors import ConfigurationError, PeerError
from lasgd.library.communication.network.secret import Secret


@pytest.fixture(autouse=True)
def names(monkeypatch) -> None:
    """This machine is reached at its loopback, and has a name that stands for it."""
    monkeypatch.setattr(network_checks, "external_address", lambda: "127.0.0.1")
    monkeypatch.setattr(network_checks, "external_hostname", lambda: "here")
    monkeypatch.setattr(network_checks, "resolve_hostname", lambda name: ["127.0.0.1"])


def run_checks(
    change=lambda listener: None,
) -> tuple[dict[str, DiagnosticResult], dict[str, DiagnosticResult]]:
    """What a visitor has found, and what the host that listens has found of it, by what it is
    about.
    """
    secret = Secret.generate()
    with closing(NetworkCheckServer(secret, 0)) as listener:
        change(listener)
        visited = [
            lambda: list(check_network(listener.address, secret)),
            lambda: listener.wait_client(LIMIT_S),
        ]
        there, seen = raise_any(wait_all(visited))
    name, back = seen
    assert name == "here"
    return {finding.topic: finding for finding in there}, {
        finding.topic: finding for finding in back
    }


def test_hosts_that_reach_each_other_find_nothing_wrong_within_seconds():
    begin_s = time.monotonic()
    there, back = run_checks()
    assert time.monotonic() - begin_s < LIMIT_S / 2  # half a second on a quiet machine
    assert [finding for finding in (*there.values(), *back.values()) if finding.is_error] == []
    assert "Mbit/s to here" in there["speed"].detail
    assert set(there) == {"speed", "versions", "ports", "host name"}


def test_versions_and_clocks_that_differ_are_named(monkeypatch):
    others = HostInfo(
        "there", "127.0.0.1:1", {"Python": "3.13", "lasgd": "0.0.1", "torch": "2.13.0+cu130"}
    )
    monkeypatch.setattr(
        network_checks,
        "package_versions",
        lambda: {"Python": "3.11", "lasgd": "0.1.0", "torch": "2.13.0+cpu"},
    )
    finding = network_checks._check_versions(others)
    assert finding.is_error and finding.detail == "lasgd 0.1.0 here and 0.0.1 on there"

    class FakeClient:
        """A host whose clock is ten seconds late."""

        def request(self, *_, timeout_s): ...

        def request_values(self, count, verb, *arguments, timeout_s):
            late = json.dumps({"results": [], "time_s": time.time() - 10}).encode()
            return [late if verb == "get" else b"1"]

    found = list(
        network_checks._check_reverse_connection(
            FakeClient(), "127.0.0.1:1", others, Secret.generate()
        )
    )  # type: ignore[arg-type]
    assert [(finding.topic, finding.detail) for finding in found] == [("clocks", "10 s apart")]


def test_a_port_that_cannot_be_reached_is_named_with_what_to_open(monkeypatch):
    monkeypatch.setattr(network_checks, "REQUEST_TIMEOUT_S", 0.3)
    closed = HostInfo("there", "127.0.0.1:9", {})
    [finding] = [
        f for f in network_checks._check_peer(closed, Secret.generate()) if f.topic == "ports"
    ]
    assert not finding.is_error and "127.0.0.1:9" in finding.detail and "relay" in finding.remedy
    assert network_checks.ephemeral_ports() in finding.remedy


def test_a_name_that_leads_elsewhere_is_noted_where_torchrun_might_use_it(monkeypatch):
    first, last = (HostInfo(name, "10.0.0.7:1", {}) for name in ("a", "z"))
    [finding] = network_checks._check_hostname(first)
    assert "--local-addr 10.0.0.7" in finding.remedy and not finding.is_error
    assert list(network_checks._check_hostname(last)) == []
    monkeypatch.setattr(network_checks, "resolve_hostname", lambda name: ["10.0.0.7"])
    [finding] = network_checks._check_hostname(first)
    assert not finding.remedy


@pytest.mark.slow
def test_a_missing_server_and_a_wrong_secret_are_distinguished(monkeypatch):
    monkeypatch.setattr(network_checks, "REQUEST_TIMEOUT_S", 1.0)
    [finding] = check_network("127.0.0.1:9", Secret.generate())
    assert finding.is_error and "lasgd doctor --listen" in finding.remedy
    with closing(NetworkCheckServer(Secret.generate(), 0)) as listener:
        [finding] = check_network(listener.address, Secret.generate())
        assert "includes the secret" in finding.remedy
        assert listener.wait_client(0.1) is None


def test_a_port_in_use_and_a_malformed_reply_are_refused():
    secret = Secret.generate()
    with closing(NetworkCheckServer(secret, 0)) as listener:
        port = int(listener.address.rpartition(":")[2])
        with pytest.raises(ConfigurationError, match="cannot listen"):
            NetworkCheckServer(secret, port)
    with pytest.raises(PeerError, match="same version of lasgd"):
        HostInfo.parse(b"[1, 2]")
