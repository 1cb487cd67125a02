"""What is looked at on this host, and what is said if it is wrong."""

from __future__ import annotations

import os
import resource
import shutil
import socket
from pathlib import Path

import pytest

from lasgd.diagnostics import host_checks as own_host


def test_each_thing_that_is_wrong_comes_with_one_sentence_of_what_to_do(monkeypatch, tmp_path):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "wire9")
    monkeypatch.setattr(resource, "getrlimit", lambda _: (256, 4096))
    monkeypatch.setattr(shutil, "disk_usage", lambda _: shutil._ntuple_diskusage(10**9, 10**9, 0))  # type: ignore[attr-defined]
    monkeypatch.setattr(own_host.time, "time", lambda: 0.0)
    monkeypatch.setattr(socket, "getfqdn", lambda: "no-such-host.invalid")
    wrong = {finding.about: finding for finding in own_host.findings(tmp_path / "runs") if finding.is_wrong}
    assert set(wrong) >= {"network", "host name", "open files", "disk", "clock"}
    for finding in wrong.values():
        assert finding.remedy.endswith(".") and finding.remedy.count(". ") == 0, finding
    assert "'wire9'" in wrong["network"].found


def test_a_name_that_others_would_look_for_at_themselves_matters_only_on_several_hosts(monkeypatch):
    monkeypatch.setattr(socket, "getfqdn", lambda: "localhost")
    finding = own_host._name()
    assert "--local-addr" in finding.remedy and not finding.is_wrong


def test_a_host_without_a_way_out_is_reached_at_its_first_address_that_is_no_loopback(monkeypatch):
    monkeypatch.setattr(own_host, "local_address", lambda towards, interface: "127.0.0.1")
    monkeypatch.setattr(own_host, "interfaces", lambda: {"lo": ["127.0.0.1"], "eth0": ["10.0.0.1"]})
    assert own_host.address_for_others() == "10.0.0.1"


@pytest.mark.skipif(os.geteuid() == 0, reason="root may write everywhere")
def test_a_run_folder_that_cannot_be_written_is_wrong():
    assert own_host._disk(Path("/proc/runs")).is_wrong
