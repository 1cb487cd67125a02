"""Making a folder equal to a version never costs a file, and objects arrive intact."""

import hashlib
import os
import shutil
import types

import pytest

from lasgd.errors import ConfigurationError
from lasgd.launcher.sync import state_file
from lasgd.launcher.sync.commits import Commit, Manifest
from lasgd.launcher.sync.inventory import Inventory
from lasgd.launcher.sync.listings import Entry
from lasgd.launcher.sync.objects import RECEIVED, DamagedObjectError, ObjectStore
from lasgd.launcher.sync.publishing import adopt, publish
from spot_jobs import files_of

MODIFIED_NS = 10**18


@pytest.fixture
def inventory(tmp_path):
    (tmp_path / "out").mkdir()
    inventory = Inventory(tmp_path / "out", (), lambda _: None)
    with inventory.lock:
        yield inventory


def store(inventory, **contents):
    return {
        name: Entry("file", inventory.store.add_bytes(content), len(content), 0o600, MODIFIED_NS)
        for name, content in contents.items()
    }


def commit(listing, **deleted):
    proofs = [(path, hashlib.sha256(content).hexdigest()) for path, content in deleted.items()]
    return Commit.create(0, 0, Manifest(listing, deleted=proofs))


def write(inventory, **contents):
    for name, content in contents.items():
        (inventory.root / name).write_bytes(content)
    return inventory.copy_in(inventory.scan())


def read_aside(inventory):
    paths = inventory.store.folder.glob("set-aside/*/*")
    return {path.name: path.read_bytes() for path in paths}


def test_a_published_file_has_its_content_and_its_time(inventory):
    publish(inventory, commit(store(inventory, model=b"new")))
    assert files_of(inventory.root) == {"model": b"new"} and read_aside(inventory) == {}
    assert (inventory.root / "model").stat().st_mtime_ns == MODIFIED_NS


def test_only_the_content_that_the_program_has_deleted_at_that_path_disappears(inventory):
    lines = []
    inventory.warn = lines.append
    write(inventory, old=b"old", copy=b"old", model=b"mine")
    publish(inventory, commit(store(inventory, model=b"new"), old=b"old", model=b"theirs"))
    assert files_of(inventory.root) == {"model": b"new"}
    assert read_aside(inventory) == {"copy": b"old", "model": b"mine"}
    assert len(lines) == 1 and lines[0].endswith(str(inventory.store.folder / "set-aside" / "1"))


def test_a_checkpoint_that_only_the_store_has_is_set_aside_when_another_history_wins(inventory):
    inventory.keep([commit(store(inventory, model=b"shorter"))])
    adopt(inventory, commit({}))
    assert read_aside(inventory) == {"model": b"shorter"}


def test_a_damaged_object_is_restored_from_the_folder(inventory):
    digest = write(inventory, model=b"intact")["model"].content
    (inventory.store.folder / "objects" / digest).write_bytes(b"")
    assert inventory.find_lacking({digest: 6}) == set()


def test_a_second_command_may_not_take_a_running_one_for_a_killed_one(inventory):
    adopt(inventory, commit({}))
    with pytest.raises(ConfigurationError, match="another command uses"):
        Inventory(inventory.root, (), print)


def test_a_full_disk_leaves_the_folder_as_it_is(inventory, monkeypatch):
    write(inventory, model=b"old")
    listing = store(inventory, model=b"new")
    monkeypatch.setattr(shutil, "disk_usage", lambda _: types.SimpleNamespace(free=0))
    with pytest.raises(OSError, match="No space"):
        publish(inventory, commit(listing))
    assert files_of(inventory.root) == {"model": b"old"}


def test_a_damaged_object_is_not_published(inventory):
    listing = store(inventory, model=b"new")
    (inventory.store.folder / "objects" / listing["model"].content).write_bytes(b"bad")
    with pytest.raises(DamagedObjectError):
        publish(inventory, commit(listing))
    assert files_of(inventory.root) == {} and not inventory.store.has(listing["model"].content, 3)


@pytest.mark.posix
def test_nothing_is_written_through_a_local_link_that_leaves_the_folder(inventory, tmp_path):
    (tmp_path / "elsewhere").mkdir()
    (inventory.root / "c").symlink_to(tmp_path / "elsewhere")
    listing = {"c": Entry("folder", "", 0, 0o755, 0), "c/x": store(inventory, x=b"x")["x"]}
    with pytest.raises(ConfigurationError, match="leads out of the folder"):
        publish(inventory, commit(listing))
    assert os.listdir(tmp_path / "elsewhere") == []


@pytest.mark.posix
@pytest.mark.parametrize("folder", ["out", "link to out"])
def test_an_absolute_link_within_the_folder_becomes_relative_on_other_machines(
    inventory, tmp_path, folder
):
    (tmp_path / "link to out").symlink_to(inventory.root)
    (inventory.root / "last").symlink_to(tmp_path / folder / "model")
    listing = write(inventory, model=b"x")
    other = Inventory(tmp_path / "other", (), pytest.fail)
    other.store.add_bytes(b"x")
    publish(other, commit(listing))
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
    assert second.receive(digest, 4, 2, b"cd") and not second.has(digest, 4)
    second.commit([digest], RECEIVED)
    assert second.read(digest) == b"abcd"


def test_an_inventory_of_a_newer_release_or_a_damaged_one_is_refused(inventory, monkeypatch):
    inventory.keep([commit({})])
    assert Inventory(inventory.root, (), print).state == inventory.state
    monkeypatch.setattr(state_file, "FORMAT_VERSION", 0)
    with pytest.raises(ConfigurationError, match="Upgrade lasgd"):
        Inventory(inventory.root, (), print)
    (inventory.store.folder / state_file.STATE_FILE).write_bytes(b"\xc1")
    with pytest.raises(ConfigurationError, match="is damaged"):
        Inventory(inventory.root, (), print)
