import os
import tarfile
from pathlib import Path

import pytest

from archives import pack
from lasgd.errors import DataError
from lasgd.lab.recipe.data.archive import unpack_cached
from lasgd.system.files import cache_folder

FILES = {f"set/train/cat/{number}.txt": os.urandom(1500) for number in range(20)}


@pytest.fixture(autouse=True)
def cache(tmp_path, monkeypatch):
    monkeypatch.setattr("lasgd.lab.recipe.data.archive.cache_folder", lambda: tmp_path / "cache")


def make_tar(path: Path, mode: str = "w", files: dict[str, bytes] = FILES) -> Path:
    return pack(path, files, mode)


def cached(cache: Path) -> list[str]:
    """The names in a cache folder, without the empty files that serve as locks."""
    return [path.name for path in cache.iterdir() if path.suffix != ".lock"]


def content(folder: Path) -> dict[str, bytes]:
    return {
        path.relative_to(folder).as_posix(): path.read_bytes()
        for path in folder.rglob("*")
        if path.is_file()
    }


@pytest.mark.parametrize(
    ("name", "mode"),
    [("set.tar", "w"), ("set.tar.gz", "w:gz"), ("set.tgz", "w:gz"), ("set.tar.xz", "w:xz")],
)
def test_an_archive_is_unpacked_into_a_folder_named_after_it(tmp_path, name, mode):
    folder = unpack_cached(make_tar(tmp_path / name, mode))
    assert content(folder) == FILES
    assert folder.name.startswith(name)
    assert cached(tmp_path / "cache") == [folder.name]


def test_an_archive_is_unpacked_only_once(tmp_path):
    archive = make_tar(tmp_path / "set.tar")
    (unpack_cached(archive) / "mark").touch()
    assert (unpack_cached(archive) / "mark").exists()


def test_a_changed_archive_is_unpacked_again(tmp_path):
    first = unpack_cached(make_tar(tmp_path / "set.tar"))
    second = unpack_cached(make_tar(tmp_path / "set.tar", files={"other": b"x"}))
    assert first != second
    assert content(second) == {"other": b"x"}


@pytest.mark.parametrize("mode", ["w", "w:gz", "w:xz"])
@pytest.mark.parametrize("share", [0.0, 0.01, 0.3, 0.5, 0.8])
def test_a_truncated_archive_is_refused_and_leaves_nothing_behind(tmp_path, mode, share):
    archive = make_tar(tmp_path / "set.tar", mode)
    data = archive.read_bytes()
    archive.write_bytes(data[: int(share * len(data))])
    with pytest.raises(DataError, match="cannot be unpacked"):
        unpack_cached(archive)
    assert not cached(tmp_path / "cache")


def test_an_archive_cut_exactly_between_two_files_is_refused_too(tmp_path):
    archive = make_tar(tmp_path / "set.tar")
    with tarfile.open(archive) as tar:
        boundary = tar.getmembers()[7].offset
    archive.write_bytes(archive.read_bytes()[:boundary])
    with pytest.raises(DataError, match="cannot be unpacked"):
        unpack_cached(archive)


def test_a_damaged_header_in_the_middle_is_refused(tmp_path):
    archive = make_tar(tmp_path / "set.tar")
    with tarfile.open(archive) as tar:
        boundary = tar.getmembers()[7].offset
    data = bytearray(archive.read_bytes())
    data[boundary : boundary + 512] = b"?" * 512
    archive.write_bytes(data)
    with pytest.raises(DataError, match=f"at byte {boundary}"):
        unpack_cached(archive)


@pytest.mark.parametrize("mode", ["w:gz", "w:xz"])
def test_a_flipped_bit_in_a_compressed_archive_is_refused(tmp_path, mode):
    archive = make_tar(tmp_path / "set.tar", mode)
    data = bytearray(archive.read_bytes())
    data[len(data) // 2] ^= 16
    archive.write_bytes(data)
    with pytest.raises(DataError, match="cannot be unpacked"):
        unpack_cached(archive)
    assert not cached(tmp_path / "cache")


def test_a_file_that_is_no_archive_is_refused(tmp_path):
    (tmp_path / "notes.txt").write_text("not an archive" * 100)
    with pytest.raises(DataError, match="cannot be unpacked"):
        unpack_cached(tmp_path / "notes.txt")


@pytest.mark.parametrize("name", ["../outside", "/absolute/../../outside"])
def test_a_member_that_would_land_outside_is_refused(tmp_path, name):
    archive = make_tar(tmp_path / "set.tar", files={name: b"x"})
    with pytest.raises(DataError, match="cannot be unpacked"):
        unpack_cached(archive)
    assert not cached(tmp_path / "cache")


def test_a_cache_that_cannot_be_written_is_an_error_that_names_it(tmp_path):
    (tmp_path / "cache").write_text("a file where the folder should be")
    with pytest.raises(DataError, match="cannot be unpacked"):
        unpack_cached(make_tar(tmp_path / "set.tar"))


@pytest.mark.linux
def test_the_default_cache_follows_the_environment(monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    assert cache_folder() == tmp_path / "lasgd"
    monkeypatch.delenv("XDG_CACHE_HOME")
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    assert cache_folder() == tmp_path / "home" / ".cache" / "lasgd"
