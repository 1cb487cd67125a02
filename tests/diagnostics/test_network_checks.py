"""What a visitor and the host that listens find out about each other; here both are this machine."""

from __future__ import annotations

import json
import time

import pytest

from helpers import LIMIT_S, raise_any, wait_all
from lasgd.diagnostics import network_checks as between_hosts
from lasgd.diagnostics.finding import Finding
from lasgd.diagnostics.network_checks import Host, Listener, visit
from lasgd.errors import ConfigurationError, PeerError
from lasgd.network.secret import Secret


@pytest.fixture(autouse=True)
def names(monkeypatch) -> None:
    """This machine is reached at its loopback, and has a name that stands for it."""
    monkeypatch.setattr(between_hosts, "address_for_others", lambda: "127.0.0.1")
    monkeypatch.setattr(between_hosts, "name_for_others", lambda: "here")
    monkeypatch.setattr(between_hosts, "addresses_of", lambda name: ["127.0.0.1"])


def met(change=lambda listener: None) -> tuple[dict[str, Finding], dict[str, Finding]]:
    """What a visitor has found, and what the host that listens has found of it, by what it is about."""
    secret = Secret.generate()
    with Listener(secret, 0) as listener:
        change(listener)
        visited = [lambda: list(visit(listener.address, secret)), lambda: listener.wait_visitor(LIMIT_S)]
        there, seen = raise_any(wait_all(visited))
    name, back = seen
    assert name == "here"
    return {finding.about: finding for finding in there}, {finding.about: finding for finding in back}


def test_hosts_that_reach_each_other_find_nothing_wrong_within_seconds():
    begin_s = time.monotonic()
    there, back = met()
    assert time.monotonic() - begin_s < LIMIT_S / 2  # half a second on a quiet machine
    assert [finding for finding in (*there.values(), *back.values()) if finding.is_wrong] == []
    assert "Mbit/s to here" in there["speed"].found
    assert set(there) == {"speed", "versions", "ports", "host name"}


def test_versions_and_clocks_that_differ_are_named(monkeypatch):
    others = Host("there", "127.0.0.1:1", {"Python": "3.13", "lasgd": "0.0.1", "torch": "2.13.0+cu130"})
    monkeypatch.setattr(between_hosts, "versions", lambda: {"Python": "3.11", "lasgd": "0.1.0", "torch": "2.13.0+cpu"})
    finding = between_hosts._versions(others)
    assert finding.is_wrong and finding.found == "lasgd 0.1.0 here and 0.0.1 on there"

    class RequestHandlers:
        """A host whose clock is ten seconds late."""

        def request(self, verb, *arguments, timeout_s):
            late = json.dumps({"found": [], "time_s": time.time() - 10}).encode()
            return [late if verb == "get" else b"1"]

    found = list(between_hosts._way_back(RequestHandlers(), "127.0.0.1:1", others, Secret.generate()))  # type: ignore[arg-type]
    assert [(finding.about, finding.found) for finding in found] == [("clocks", "10 s apart")]


def test_a_port_that_cannot_be_reached_is_named_with_what_to_open(monkeypatch):
    monkeypatch.setattr(between_hosts, "ANSWER_S", 0.3)
    closed = Host("there", "127.0.0.1:9", {})
    [finding] = [f for f in between_hosts._look(closed, Secret.generate()) if f.about == "ports"]
    assert finding.is_wrong and "127.0.0.1:9" in finding.found
    assert between_hosts.ports() in finding.remedy


def test_a_name_that_leads_elsewhere_is_noted_where_torchrun_might_use_it(monkeypatch):
    first, last = (Host(name, "10.0.0.7:1", {}) for name in ("a", "z"))
    [finding] = between_hosts._name(first)
    assert "--local-addr 10.0.0.7" in finding.remedy and not finding.is_wrong
    assert list(between_hosts._name(last)) == []
    monkeypatch.setattr(between_hosts, "addresses_of", lambda name: ["10.0.0.7"])
    [finding] = between_hosts._name(first)
    assert not finding.remedy


def test_nobody_there_and_another_secret_are_told_apart(monkeypatch):
    monkeypatch.setattr(between_hosts, "ANSWER_S", 1.0)
    [finding] = visit("127.0.0.1:9", Secret.generate())
    assert finding.is_wrong and "lasgd doctor --listen" in finding.remedy
    with Listener(Secret.generate(), 0) as listener:
        [finding] = visit(listener.address, Secret.generate())
        assert "holds the secret" in finding.remedy
        assert listener.wait_visitor(0.1) is None


def test_a_port_in_use_and_a_host_that_talks_nonsense_are_refused():
    secret = Secret.generate()
    with Listener(secret, 0) as listener:
        port = int(listener.address.rpartition(":")[2])
        with pytest.raises(ConfigurationError, match="cannot listen"):
            Listener(secret, port)
    with pytest.raises(PeerError, match="same version of lasgd"):
        Host.read(b"[1, 2]")
