"""Processes count as being on one machine, and so skip encryption, only if they share a random ID
and an address.
"""

from __future__ import annotations

import shutil
import tempfile
from concurrent.futures import ThreadPoolExecutor

import pytest

from lasgd.library.communication.network import machine_id as module
from lasgd.library.communication.network.machine_id import machine_id


@pytest.fixture
def on_machine(monkeypatch, tmp_path):
    """Switches to a machine without /proc.

    All machines have the same host name and share the home folder.
    """
    monkeypatch.setattr(module, "BOOT_ID", tmp_path / "missing")

    def switch(name: str) -> None:
        (tmp_path / name).mkdir(exist_ok=True)
        monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / name))

    return switch


def test_machines_with_equal_names_and_addresses_have_different_ids(on_machine):
    ids = []
    for name in ("first", "second", "first"):
        on_machine(name)
        ids.append(machine_id("192.168.1.2"))
    assert ids[0] == ids[2] != ids[1]


def test_ranks_that_start_together_on_a_new_machine_agree_on_its_id(on_machine):
    on_machine("new")
    with ThreadPoolExecutor(8) as threads:
        assert len(set(threads.map(machine_id, ["127.0.0.1"] * 8))) == 1


def test_a_cloned_disk_does_not_make_two_addresses_one_machine(on_machine, tmp_path):
    on_machine("original")
    original = machine_id("10.0.0.1")
    shutil.copytree(tmp_path / "original", tmp_path / "clone")
    on_machine("clone")
    assert machine_id("10.0.0.2") != original


def test_without_a_place_for_the_id_every_process_is_a_machine_of_its_own(on_machine, tmp_path):
    on_machine("full")
    (tmp_path / "full" / "lasgd-machine-id").touch()
    assert machine_id("10.0.0.1") != machine_id("10.0.0.1")


def test_containers_on_one_kernel_differ_by_their_network_namespace(monkeypatch, tmp_path):
    (tmp_path / "boot_id").write_text("the same")
    monkeypatch.setattr(module, "BOOT_ID", tmp_path / "boot_id")
    ids = set()
    for namespace in ("net:[1]", "net:[2]"):
        (tmp_path / namespace).symlink_to(namespace)
        monkeypatch.setattr(module, "NETWORK_NAMESPACE", tmp_path / namespace)
        ids |= {machine_id("127.0.0.1"), machine_id("127.0.0.1")}
    assert len(ids) == 2
