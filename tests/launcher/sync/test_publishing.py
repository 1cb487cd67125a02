"""Making a folder equal to a version never costs a file, and objects arrive intact."""

import hashlib
import os
import shutil
import types

import pytest

from lasgd.errors import ConfigurationError
from lasgd.launcher.sync import inventory as inventory_module
from lasgd.launcher.sync.inventory import Inventory, Moment
from lasgd.launcher.sync.listings import Entry
from lasgd.launcher.sync.objects import DamagedObjectError, ObjectStore
from lasgd.launcher.sync.publishing import publish, set_versions_aside
from spot_jobs import files_of

NOW = Moment("job", 2, 100)
MODIFIED_NS = 10**18


@pytest.fixture
def inventory(tmp_path):
    (tmp_path / "out").mkdir()
    return Inventory(tmp_path / "out", (), lambda _: None)


def version(inventory, **contents):
    return {
        name: Entry("file", inventory.store.add_bytes(content), len(content), 0o600, MODIFIED_NS)
        for name, content in contents.items()
    }


def write(inventory, written, **contents):
    for name, content in contents.items():
        (inventory.root / name).write_bytes(content)
    inventory.copy_in(inventory.scan(), lambda _: written)


def test_a_published_file_has_its_content_and_its_time(inventory):
    assert publish(inventory, version(inventory, model=b"new"), NOW) is None
    assert files_of(inventory.root) == {"model": b"new"}
    assert (inventory.root / "model").stat().st_mtime_ns == MODIFIED_NS


@pytest.mark.parametrize(
    "written", [None, Moment("other job", 1, 5), NOW._replace(position=101)], ids=repr
)
def test_a_file_that_the_job_has_not_deleted_is_set_aside(inventory, written):
    write(inventory, written, model=b"mine", notes=b"only here")
    aside = publish(inventory, version(inventory, model=b"new"), NOW)
    assert files_of(inventory.root) == {"model": b"new"}
    assert {path.name: path.read_bytes() for path in aside.iterdir()} == {
        "model": b"mine",
        "notes": b"only here",
    }


def test_an_earlier_moment_is_no_reason_to_delete_a_file(inventory):
    write(inventory, NOW._replace(position=50), old=b"old")
    assert (publish(inventory, {}, NOW) / "old").read_bytes() == b"old"


def test_a_checkpoint_that_only_the_store_has_is_set_aside(inventory):
    inventory.versions = [inventory.add_version(NOW, version(inventory, model=b"long"))]
    assert (set_versions_aside(inventory, {}) / "0" / "model").read_bytes() == b"long"


def test_a_file_from_before_the_run_gets_a_copy_even_after_it_has_been_part_of_a_version(inventory):
    write(inventory, None, notes=b"mine")
    publish(inventory, version(inventory, notes=b"mine"), NOW)
    aside = publish(inventory, {}, NOW._replace(epoch=3))
    assert (aside / "notes").read_bytes() == b"mine"


def test_a_full_disk_leaves_the_folder_as_it_is(inventory, monkeypatch):
    write(inventory, NOW._replace(position=50), model=b"old")
    listing = version(inventory, model=b"new")
    monkeypatch.setattr(shutil, "disk_usage", lambda _: types.SimpleNamespace(free=0))
    with pytest.raises(OSError, match="No space"):
        publish(inventory, listing, NOW)
    assert files_of(inventory.root) == {"model": b"old"}


def test_a_damaged_object_is_not_published(inventory):
    listing = version(inventory, model=b"new")
    (inventory.store.folder / "objects" / listing["model"].content).write_bytes(b"bad")
    with pytest.raises(DamagedObjectError):
        publish(inventory, listing, NOW)
    assert files_of(inventory.root) == {} and not inventory.store.has(listing["model"].content, 3)


@pytest.mark.posix
def test_nothing_is_written_through_a_local_link_that_leaves_the_folder(inventory, tmp_path):
    (tmp_path / "elsewhere").mkdir()
    (inventory.root / "c").symlink_to(tmp_path / "elsewhere")
    listing = {"c": Entry("folder", "", 0, 0o755, 0), "c/x": version(inventory, x=b"x")["x"]}
    with pytest.raises(ConfigurationError, match="leads out of the folder"):
        publish(inventory, listing, NOW)
    assert os.listdir(tmp_path / "elsewhere") == []


@pytest.mark.posix
def test_an_absolute_link_within_the_folder_becomes_relative_on_other_machines(inventory, tmp_path):
    write(inventory, NOW, model=b"x")
    (inventory.root / "last").symlink_to(inventory.root / "model")
    listing = inventory.copy_in(inventory.scan(), lambda _: NOW)
    other = Inventory(tmp_path / "other", (), pytest.fail)
    other.store.add_bytes(b"x")
    publish(other, listing, NOW)
    assert os.readlink(other.root / "last") == "model"


def test_a_transfer_continues_in_a_later_command_and_rejects_wrong_bytes(tmp_path):
    digest = hashlib.sha256(b"abcd").hexdigest()
    first, second = ObjectStore(tmp_path), ObjectStore(tmp_path)
    first.create()
    first.receive(digest, 4, 0, b"ab")
    first.receive(digest, 4, 0, b"ab")  # a repeated reply
    with pytest.raises(DamagedObjectError):
        first.receive(digest, 4, 2, b"xx")
    first.receive(digest, 4, 0, b"ab")
    assert not second.has(digest, 4)
    second.receive(digest, 4, 2, b"cd")
    assert second.read(digest) == b"abcd"


def test_an_inventory_of_a_newer_release_or_a_damaged_one_is_refused(inventory, monkeypatch):
    inventory.versions = [inventory.add_version(NOW, {})]
    inventory.save()
    assert Inventory(inventory.root, (), print).versions == inventory.versions
    monkeypatch.setattr(inventory_module, "FORMAT_VERSION", 0)
    with pytest.raises(ConfigurationError, match="Upgrade lasgd"):
        Inventory(inventory.root, (), print)
    (inventory.store.folder / inventory_module.STATE_FILE).write_bytes(b"\xc1")
    with pytest.raises(ConfigurationError, match="is damaged"):
        Inventory(inventory.root, (), print)
