"""The checks of the local host and their remedies."""

import os
import shutil
import socket
from pathlib import Path

import pytest

from lasgd.commands import host_checks
from lasgd.system import host


def test_each_thing_that_is_wrong_comes_with_one_sentence_of_what_to_do(monkeypatch, tmp_path):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "wire9")
    monkeypatch.setattr(host, "raise_open_file_limit", lambda: 256)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: shutil._ntuple_diskusage(10**9, 10**9, 0))  # type: ignore[attr-defined]
    monkeypatch.setattr(socket, "getfqdn", lambda: "no-such-host.invalid")
    failure = {
        finding.topic: finding
        for finding in host_checks.check_host(tmp_path / "runs")
        if finding.remedy
    }
    assert set(failure) >= {"network", "host name", "open files", "disk"}
    assert [topic for topic, finding in failure.items() if finding.is_error] == ["network"]
    for finding in failure.values():
        assert finding.remedy.endswith(".") and finding.remedy.count(". ") == 0, finding
    assert "'wire9'" in failure["network"].detail


def test_a_name_that_is_localhost_matters_only_on_several_hosts(monkeypatch):
    monkeypatch.setattr(socket, "getfqdn", lambda: "localhost")
    finding = host_checks._check_hostname()
    assert "--local-addr" in finding.remedy and not finding.is_error


def test_a_host_without_a_default_route_is_reached_at_its_first_address_that_is_no_loopback(
    monkeypatch,
):
    monkeypatch.setattr(host_checks, "local_address", lambda towards, interface: "127.0.0.1")
    monkeypatch.setattr(
        host_checks, "interfaces", lambda: {"lo": ["127.0.0.1"], "eth0": ["10.0.0.1"]}
    )
    assert host_checks.external_address() == "10.0.0.1"


@pytest.mark.linux
def test_a_run_folder_that_cannot_be_written_is_wrong():
    if os.geteuid() == 0:
        pytest.skip("root may write everywhere")
    assert host_checks._check_disk(Path("/proc/runs")).is_error
