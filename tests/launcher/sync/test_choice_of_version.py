"""With which version a start begins, also from a store of the earlier format."""

import hashlib
import os
import shutil
import tarfile
from pathlib import Path

import pytest

from lasgd.errors import ConfigurationError
from lasgd.launcher.sync import shared_folder
from lasgd.launcher.sync.commits import Changes, Commit, Manifest
from lasgd.launcher.sync.inventory import Inventory
from lasgd.launcher.sync.listings import Entry
from lasgd.launcher.sync.publishing import adopt
from lasgd.launcher.sync.reconciliation import Holdings, rank_candidates, select_edits
from lasgd.launcher.sync.shared_folder import SharedFolder
from spot_jobs import files_of
from sync_histories import network
from sync_histories.history import INVITATION

FORMAT_1 = Path(__file__).with_name("format_1.tar.gz")
"""The folders that commit d3e8b30f has left of `spot_program.py --light --bytes=200 --interval=60`
on two machines. The first was killed in its third save, and the second then got SIGTERM."""


def commit(steps, *commands, depth=0):
    return Commit.create(steps, depth, Manifest(commands=list(commands)))


def test_the_longer_training_wins_however_often_the_other_has_started():
    short, long = commit(25, "train", depth=99), commit(250, "train")
    assert rank_candidates([short, long], {"train"})[0] == long


def test_a_longer_history_of_another_job_does_not_replace_that_of_this_one():
    own, other = commit(25, "train"), commit(250, "other")
    assert rank_candidates([other, own], {"train"})[0] == own


def test_a_history_stays_that_of_its_job_when_the_command_changes():
    short, long = commit(25, "old", "new"), commit(250, "old")
    assert rank_candidates([short, long], {"new"})[0] == long


def is_taken_from_another_folder(path, modified_ns, steps=150):
    listing = {
        "last.pt": Entry("file", "1" * 64, 9000, 0, 5),
        "config": Entry("file", "2" * 64, 20, 0, 5),
    }
    edits = Changes({path: (listing[path]._replace(content="3" * 64, modified_ns=modified_ns), 0)})
    holdings = Holdings("train", False, [], None, edits)
    return select_edits(holdings, Commit.create(steps, 1, Manifest(listing)), "gpu-b") == edits


def test_a_file_from_another_folder_replaces_only_an_older_one():
    assert is_taken_from_another_folder("config", modified_ns=6)
    assert is_taken_from_another_folder("last.pt", modified_ns=6, steps=0)
    assert not is_taken_from_another_folder("config", modified_ns=4)
    assert not is_taken_from_another_folder("last.pt", modified_ns=4)


def test_a_later_checkpoint_of_unknown_steps_does_not_replace_that_of_a_job():
    with pytest.raises(
        ConfigurationError, match=r"after 150 steps, but gpu-b has a later last\.pt"
    ):
        is_taken_from_another_folder("last.pt", modified_ns=6)


@pytest.mark.parametrize("was_visible", [False, True])
def test_a_stored_file_that_a_user_has_replaced_unseen_is_set_aside(tmp_path, was_visible):
    inventory = Inventory(tmp_path, (), print)

    def create_child(parent, content):
        inventory.store.add_bytes(content)
        entry = Entry("file", hashlib.sha256(content).hexdigest(), len(content), 0o644, 5)
        return parent.create_child(150, {"last.pt": entry}, [], [])

    job = create_child(Commit(), b"the job's")
    inventory.keep([job])
    if was_visible:
        adopt(inventory, job)
        (tmp_path / "last.pt").unlink()
    adopt(inventory, create_child(job, b"the user's"))
    inventory.lock.close()
    aside = [path.read_bytes() for path in tmp_path.glob(".lasgd-sync/set-aside/*/last.pt")]
    assert aside == ([] if was_visible else [b"the job's"])
    assert (tmp_path / "last.pt").read_bytes() == b"the user's"


@pytest.fixture
def start_alone(monkeypatch):
    links = network.Network()
    monkeypatch.setattr(shared_folder, "Messenger", lambda *_: network.Messenger(links))
    monkeypatch.setattr(shared_folder, "Transfer", network.Transfer)

    def start_alone(root):
        """Returns the names that the program finds."""
        folder = SharedFolder(root, INVITATION, "")
        folder.wait_published("start", {"host": folder.contact}, ["train"], False, bool, 60.0)
        names = os.listdir(root)
        folder.close()
        return names

    return start_alone


def test_a_first_start_finds_an_empty_folder(start_alone, tmp_path):
    assert start_alone(tmp_path / "out") == []


@pytest.mark.parametrize("machine", ["killed", "survivor"])
def test_a_store_of_format_1_opens_whole(start_alone, tmp_path, machine):
    with tarfile.open(FORMAT_1) as archive:
        archive.extractall(tmp_path, filter="data")
    before = files_of(tmp_path / machine)
    expected = files_of(tmp_path / "survivor") | files_of(tmp_path / "killed")
    expected = {path: each for path, each in expected.items() if path.startswith("checkpoint")}
    expected = {path: each for path, each in expected.items() if "180" not in path}
    assert len(expected) == 8

    for _ in range(2):  # the second time from the new format
        start_alone(tmp_path / machine)
        found = files_of(tmp_path / machine)
        assert {path: found[path] for path in found if path.startswith("checkpoint")} == expected
    aside = (tmp_path / machine).glob(".lasgd-sync/set-aside/**/*")
    contents = {*found.values(), *(path.read_bytes() for path in aside if path.is_file())}
    assert contents >= set(before.values())


def test_what_a_user_has_changed_since_a_command_of_format_1_counts(start_alone, tmp_path):
    with tarfile.open(FORMAT_1) as archive:
        archive.extractall(tmp_path, filter="data")
    shutil.rmtree(tmp_path / "survivor" / "checkpoint-000060")
    (tmp_path / "survivor" / "notes").write_text("mine")
    start_alone(tmp_path / "survivor")
    found = files_of(tmp_path / "survivor")
    assert "notes" in found and "checkpoint-000060/random-1" not in found
