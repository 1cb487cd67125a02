"""The merge of the machines' changes, and the limits of what a folder or a peer may have."""

from pathlib import Path

import pytest

from lasgd.errors import ConfigurationError, MalformedMessageError
from lasgd.launcher.sync import listings
from lasgd.launcher.sync.commits import Changes, Manifest, Merger
from lasgd.launcher.sync.listings import Entry, check_listing
from lasgd.launcher.sync.shared_folder import check_folder

FOLDER = Entry("folder", "", 0, 0o755, 0)


def file(digit=0):
    return Entry("file", str(digit) * 64, 1, 0o644, 0)


def link(target):
    return Entry("link", target, 0, 0o777, 0)


def merge(base, snapshots):
    return Merger(Manifest(base), len(snapshots)).merge(snapshots)


def test_a_version_is_the_union_and_the_first_writer_of_a_path_counts():
    first = Changes({"c": (FOLDER, 5), "c/model": (file(1), 5), "log": (file(1), 5)})
    second = Changes({"c": (FOLDER, 5), "c/random": (file(2), 5), "log": (file(2), 9)})
    expected = {"c": FOLDER, "c/model": file(1), "c/random": file(2), "log": file(1), "old": file()}
    assert merge({"old": file()}, [first, second]) == expected


def test_a_folder_that_one_machine_deletes_takes_the_files_of_the_others_with_it():
    first = Changes({}, {"b": 9, "b/x": 9, "c": 9})
    second = Changes({"c": (FOLDER, 5), "c/random": (file(), 5)})
    assert merge({"b": FOLDER, "b/x": file()}, [first, second]) == {}


def test_an_empty_folder_that_one_machine_removes_takes_nothing_with_it():
    first = Changes({"c/sample": (file(), 0)})
    assert merge({"c": FOLDER}, [first, Changes({}, {"c": 0})]).keys() == {"c", "c/sample"}


def test_only_the_content_that_a_machine_had_counts_as_deleted():
    merger = Merger(Manifest({"old": file(1), "last": file(2)}), 2)
    second = Changes({"c": (FOLDER, 5), "c/shard": (file(3), 5)})
    merger.merge([Changes({"last": (file(4), 5)}, {"old": 9, "c": 9}), second])
    assert sorted(merger.deleted) == [("last", "2" * 64), ("old", "1" * 64)]


def test_a_folder_that_every_machine_renames_keeps_the_new_files_of_all():
    renamed = {"last": (0, "previous"), "tmp": (1, "last")}
    snapshots = [
        Changes({"last": (FOLDER, 5), f"last/{each}": (file(each), 5)}, {}, renamed)
        for each in (0, 1)
    ]
    assert merge({}, snapshots).keys() == {"last", "last/0", "last/1"}


def test_a_file_that_may_have_been_written_after_a_deletion_stays():
    base = {"last": FOLDER, "last/random": file()}
    first = Changes({}, {"last": 9, "last/random": 9})
    merged = merge(base, [first, Changes({"last/random": (file(1), 9)})])
    assert merged == {"last": FOLDER, "last/random": file(1)}


def test_a_merge_never_puts_a_file_behind_a_link():
    first, second = Changes({"x": (link("y"), 1)}), Changes({"x/z": (file(), 1)})
    assert merge({}, [first, second]) == {"x": link("y")}


@pytest.mark.parametrize(
    "listing",
    [
        *({path: file()} for path in ("../x", "/x", "a/../../x", "", ".", "a//b", "a\0", ".. ")),
        {".lasgd-sync": file()},
        {".LASGD-sync.": FOLDER},
        {"x": link("..")},
        {"x": link("/etc")},
        {"x": link(".lasgd-sync/objects")},
        {"here": link("."), "x": link("here/..")},
        {"x": link("y"), "x/z": file()},
        {"X": link("y"), "x": FOLDER, "x/z": file()},
        {"x": Entry("file", "../../x", 1, 0, 0)},
    ],
    ids=repr,
)
def test_a_path_of_a_peer_that_leaves_the_folder_is_refused(listing):
    with pytest.raises(MalformedMessageError):
        check_listing(listing, "a machine")


def test_usual_names_and_links_within_the_folder_are_accepted():
    listing = {
        "a b": FOLDER,
        "a b/epoch=1-é.ckpt": file(),
        "a b/up": link("../c"),
        "c": link("a b"),
    }
    assert check_listing(listing, "a machine") is None


@pytest.mark.parametrize("limit", ["MAX_FILES", "MAX_BYTES"])
def test_a_folder_above_a_limit_is_refused(limit, tmp_path, monkeypatch):
    monkeypatch.setattr(listings, limit, 2)
    for name in "abc":
        (tmp_path / name).write_text("x")
    with pytest.raises(ConfigurationError, match="has more than"):
        listings.scan(tmp_path)


@pytest.mark.parametrize(
    "text", ["~", Path.home().parent, Path.cwd().anchor, ".", "..", "", __file__]
)
def test_a_home_root_or_working_folder_is_refused(text):
    with pytest.raises(ConfigurationError, match="as in --sync out"):
        check_folder(str(text))
