import multiprocessing
import os
import tarfile
from pathlib import Path

import filelock
import pytest

from archives import pack
from lasgd.library.common.errors import DataError
from lasgd.library.system.private_files import cache_folder
from lasgd.recipe.data.archive import archive_stem, unpack_cached, wait_lock

FILES = {f"set/train/cat/{number}.txt": os.urandom(1500) for number in range(20)}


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
    folder = unpack_cached(make_tar(tmp_path / name, mode), tmp_path / "cache")
    assert content(folder) == FILES
    assert folder.name.startswith("set-")
    assert cached(tmp_path / "cache") == [folder.name]


def test_an_archive_that_would_grow_out_of_all_proportion_is_refused_before_it_does(
    tmp_path, monkeypatch
):
    monkeypatch.setattr("lasgd.recipe.data.archive.MIN_SIZE_LIMIT_BYTES", 10_000)
    written = []
    monkeypatch.setattr(
        "tarfile.TarFile.makefile", lambda tar, member, path: written.append(member.name)
    )
    files = {"set/few": b"few", "set/zeros": bytes(1_000_000)}
    with pytest.raises(
        DataError, match=r"would become more than .* with 'set/zeros'. .* unpack it manually"
    ):
        unpack_cached(make_tar(tmp_path / "set.tar.xz", "w:xz", files), tmp_path / "cache")
    assert written == ["set/few"]
    assert not cached(tmp_path / "cache")


def test_an_archive_is_unpacked_only_once(tmp_path):
    archive = make_tar(tmp_path / "set.tar")
    seen = []
    folders = [unpack_cached(archive, tmp_path / "cache", check=seen.append) for _ in range(3)]
    assert len(set(folders)) == len(seen) == 1


def test_a_changed_archive_is_unpacked_again(tmp_path):
    first = unpack_cached(make_tar(tmp_path / "set.tar"), tmp_path / "cache")
    second = unpack_cached(
        make_tar(tmp_path / "set.tar", files={"other": b"x"}), tmp_path / "cache"
    )
    assert first != second
    assert content(second) == {"other": b"x"}


@pytest.mark.parametrize("mode", ["w", "w:gz", "w:xz"])
@pytest.mark.parametrize("share", [0.0, 0.01, 0.3, 0.5, 0.8])
def test_a_truncated_archive_is_refused_and_leaves_nothing_behind(tmp_path, mode, share):
    archive = make_tar(tmp_path / "set.tar", mode)
    data = archive.read_bytes()
    archive.write_bytes(data[: int(share * len(data))])
    with pytest.raises(DataError, match=r"set.tar: is .*(damaged|truncated)"):
        unpack_cached(archive, tmp_path / "cache")
    assert not cached(tmp_path / "cache")


def test_an_archive_cut_exactly_between_two_files_is_refused_too(tmp_path):
    archive = make_tar(tmp_path / "set.tar")
    with tarfile.open(archive) as tar:
        boundary = tar.getmembers()[7].offset
    archive.write_bytes(archive.read_bytes()[:boundary])
    with pytest.raises(DataError, match="truncated"):
        unpack_cached(archive, tmp_path / "cache")


def test_a_damaged_header_in_the_middle_is_refused(tmp_path):
    archive = make_tar(tmp_path / "set.tar")
    with tarfile.open(archive) as tar:
        boundary = tar.getmembers()[7].offset
    data = bytearray(archive.read_bytes())
    data[boundary : boundary + 512] = b"?" * 512
    archive.write_bytes(data)
    with pytest.raises(DataError, match=f"at byte {boundary}"):
        unpack_cached(archive, tmp_path / "cache")


@pytest.mark.parametrize("mode", ["w:gz", "w:xz"])
def test_a_flipped_bit_in_a_compressed_archive_is_refused(tmp_path, mode):
    archive = make_tar(tmp_path / "set.tar", mode)
    data = bytearray(archive.read_bytes())
    data[len(data) // 2] ^= 16
    archive.write_bytes(data)
    with pytest.raises(DataError, match="damaged"):
        unpack_cached(archive, tmp_path / "cache")
    assert not cached(tmp_path / "cache")


def test_a_file_that_is_no_archive_is_refused(tmp_path):
    (tmp_path / "notes.txt").write_text("not an archive" * 100)
    with pytest.raises(DataError, match=r"notes.txt: is not a tar archive"):
        unpack_cached(tmp_path / "notes.txt", tmp_path / "cache")


@pytest.mark.parametrize("name", ["../outside", "/absolute/../../outside"])
def test_a_member_that_would_land_outside_is_refused(tmp_path, name):
    archive = make_tar(tmp_path / "set.tar", files={name: b"x"})
    with pytest.raises(DataError, match="a member is unsafe"):
        unpack_cached(archive, tmp_path / "a" / "cache")
    assert not cached(tmp_path / "a" / "cache")


@pytest.mark.parametrize("error", [DataError("no train folder"), KeyboardInterrupt()])
def test_a_failed_or_interrupted_check_leaves_nothing_behind(tmp_path, error):
    def check(folder: Path) -> None:
        raise error

    with pytest.raises(type(error)):
        unpack_cached(make_tar(tmp_path / "set.tar"), tmp_path / "cache", check)
    assert not cached(tmp_path / "cache")


def test_what_a_killed_process_left_is_cleared_away(tmp_path):
    archive = make_tar(tmp_path / "set.tar")
    name = unpack_cached(archive, tmp_path / "elsewhere").name
    left = tmp_path / "cache" / f".{name}-abc"
    left.mkdir(parents=True)
    (left / "half").write_bytes(b"x")
    unpack_cached(archive, tmp_path / "cache")
    assert not left.exists()


def test_a_cache_that_cannot_be_written_is_an_error_that_names_it(tmp_path):
    (tmp_path / "cache").write_text("a file where the folder should be")
    with pytest.raises(DataError, match=r"cannot be unpacked into .*cache.*XDG_CACHE_HOME"):
        unpack_cached(make_tar(tmp_path / "set.tar"), tmp_path / "cache")


def test_waiting_for_the_lock_ends_with_an_error_that_names_it(tmp_path):
    lock = tmp_path / "lock"
    with (
        filelock.FileLock(lock),
        pytest.raises(DataError, match="lock: another process has been unpacking for 0 s"),
        wait_lock(lock, 0.0),
    ):
        pass


def test_the_lock_is_free_again_after_use(tmp_path):
    for _ in range(2):
        with wait_lock(tmp_path / "lock", 0.0):
            assert (tmp_path / "lock").exists()


def _unpack_and_note(archive: Path, cache: Path, notes: Path, start) -> None:
    def note(folder: Path) -> None:
        with open(notes, "a") as file:
            file.write("unpacked\n")

    start.wait(20)
    assert content(unpack_cached(archive, cache, note)) == FILES


@pytest.mark.posix  # forks
@pytest.mark.processes
@pytest.mark.timeout(60)
def test_four_processes_that_start_at_once_unpack_once(tmp_path):
    archive = make_tar(tmp_path / "set.tar.xz", "w:xz")
    context = multiprocessing.get_context("fork")
    start = context.Barrier(4)
    arguments = (archive, tmp_path / "cache", tmp_path / "notes", start)
    ranks = [context.Process(target=_unpack_and_note, args=arguments) for _ in range(4)]
    for rank in ranks:
        rank.start()
    for rank in ranks:
        rank.join(30)
    assert [rank.exitcode for rank in ranks] == [0, 0, 0, 0]
    assert (tmp_path / "notes").read_text() == "unpacked\n"
    assert len(cached(tmp_path / "cache")) == 1


@pytest.mark.linux
def test_the_default_cache_follows_the_environment(monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    assert cache_folder() == tmp_path / "lasgd"
    monkeypatch.delenv("XDG_CACHE_HOME")
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    assert cache_folder() == tmp_path / "home" / ".cache" / "lasgd"


@pytest.mark.parametrize("name", ["cifar10.tar.xz", "cifar10.tgz", "cifar10.tar", "cifar10"])
def test_a_dataset_is_named_after_its_archive(name):
    assert archive_stem(Path("somewhere") / name) == "cifar10"
