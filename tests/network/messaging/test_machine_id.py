"""Processes count as being on one machine, and so skip encryption, only if they share a random ID
and an address.
"""

import pytest

from lasgd.network.messaging.interfaces import machine_id
from lasgd.system import host


def test_without_a_random_id_equal_names_and_addresses_do_not_make_one_machine(monkeypatch):
    monkeypatch.setattr(host, "IS_LINUX", False)
    assert machine_id("10.0.0.1") != machine_id("10.0.0.1")


def test_a_restored_snapshot_does_not_make_two_addresses_one_machine(monkeypatch):
    monkeypatch.setattr(host, "loopback_id", lambda: "the same")
    assert machine_id("10.0.0.1") == machine_id("10.0.0.1") != machine_id("10.0.0.2")


@pytest.mark.linux
def test_containers_on_one_kernel_differ_by_their_network_namespace(monkeypatch, tmp_path):
    (tmp_path / "boot_id").write_text("the same")
    monkeypatch.setattr(host, "BOOT_ID", tmp_path / "boot_id")
    ids = set()
    for namespace in ("net:[1]", "net:[2]"):
        (tmp_path / namespace).symlink_to(namespace)
        monkeypatch.setattr(host, "NETWORK_NAMESPACE", tmp_path / namespace)
        ids |= {machine_id("127.0.0.1"), machine_id("127.0.0.1")}
    assert len(ids) == 2
