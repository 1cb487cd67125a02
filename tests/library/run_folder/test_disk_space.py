"""A disk that becomes full costs no results, and is noticed before it does."""

from __future__ import annotations

import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest

from lasgd.library.common.errors import LasgdError
from lasgd.library.run_folder.disk_space import DiskSpaceMonitor, FullDiskFallbackWriter

MB = 10**6
PLANNED = {"the model": 100 * MB, "checkpoints": 800 * MB, "evaluations": 0}


@pytest.fixture
def disk(monkeypatch):
    """A disk with as much room as the test says."""
    disk = SimpleNamespace(free=2000 * MB)
    monkeypatch.setattr(shutil, "disk_usage", lambda path: disk)
    return disk


def test_enough_free_space_gives_no_warning(disk, tmp_path):
    notes: list[str] = []
    DiskSpaceMonitor(tmp_path, PLANNED, notes.append).add(None)
    assert notes == []


def test_low_disk_space_warns_once_before_and_once_during_the_run(disk, tmp_path):
    notes: list[str] = []
    disk.free = 500 * MB
    room = DiskSpaceMonitor(tmp_path, PLANNED, notes.append)
    assert len(notes) == 1
    assert (
        "has 500 MB left, and this run may need 100 MB for the model, 800 MB for checkpoints. Free "
        "space" in notes[0]
    )
    room.add(None)
    assert len(notes) == 1
    disk.free = 90 * MB
    room.add(None)
    room.add(None)
    assert len(notes) == 2
    assert "is nearly full: 90 MB left, and the results need 105 MB" in notes[1]


def test_unknown_free_space_gives_no_warning(tmp_path):
    notes: list[str] = []
    DiskSpaceMonitor(tmp_path / "missing", PLANNED, notes.append).add(None)
    assert notes == []


def full(*places: Path):
    """Writes a result, unless the folder lies on a disk that is full."""

    def write(folder: Path) -> None:
        if any(folder.is_relative_to(place) for place in places):
            raise LasgdError(f"{folder / 'result'} could not be written: No space left on device.")
        with open(folder / "result", "a") as file:
            file.write("x")

    return write


def test_results_fall_back_to_the_home_directory(tmp_path, monkeypatch):
    home, out = tmp_path / "home", tmp_path / "run"
    home.mkdir(), out.mkdir()
    monkeypatch.setenv("HOME", str(home))
    monkeypatch.setenv("USERPROFILE", str(home))
    notes: list[str] = []
    folder = FullDiskFallbackWriter(out, notes.append)
    folder.write(full())
    assert (out / "result").exists()
    folder.write(full(out))
    folder.write(full())
    [elsewhere] = home.iterdir()
    assert elsewhere.name.startswith("lasgd-run-")
    assert (elsewhere / "result").read_text() == "xx"
    assert notes == [
        f"{out / 'result'} could not be written: No space left on device. It is in {elsewhere} "
        "instead, and so are all results written after it"
    ]


def test_results_fall_back_to_the_temporary_directory_and_then_fail(tmp_path, monkeypatch):
    home, temporary, out = (tmp_path / name for name in ("home", "temporary", "run"))
    for place in (home, temporary, out):
        place.mkdir()
    monkeypatch.setenv("HOME", str(home))
    monkeypatch.setenv("USERPROFILE", str(home))
    monkeypatch.setattr("tempfile.tempdir", str(temporary))
    notes: list[str] = []
    FullDiskFallbackWriter(out, notes.append).write(full(out, home))
    assert len(list(temporary.glob("lasgd-run-*/result"))) == 1
    assert not any(home.iterdir())
    with pytest.raises(LasgdError, match="No space left"):
        FullDiskFallbackWriter(out, notes.append).write(full(tmp_path))
    assert len(notes) == 1


def test_the_home_fallback_works_without_a_temporary_directory(tmp_path, monkeypatch):
    home, out = tmp_path / "home", tmp_path / "run"
    home.mkdir(), out.mkdir()
    monkeypatch.setenv("HOME", str(home))
    monkeypatch.setenv("USERPROFILE", str(home))

    def refuse() -> str:
        raise FileNotFoundError("No usable temporary directory found")

    monkeypatch.setattr("tempfile.gettempdir", refuse)
    FullDiskFallbackWriter(out, lambda note: None).write(full(out))
    assert len(list(home.glob("lasgd-run-*/result"))) == 1


def test_the_last_file_is_also_written_to_the_run_folder_after_a_fallback(tmp_path, monkeypatch):
    home, out = tmp_path / "home", tmp_path / "run"
    home.mkdir(), out.mkdir()
    monkeypatch.setenv("HOME", str(home))
    monkeypatch.setenv("USERPROFILE", str(home))
    folder = FullDiskFallbackWriter(out, lambda note: None)
    folder.write_last(full())
    assert (out / "result").read_text() == "x" and not any(home.iterdir())
    folder.write(full(out))
    folder.write_last(full())
    assert (out / "result").read_text() == "xx"
    assert [path.read_text() for path in home.glob("lasgd-run-*/result")] == ["xx"]
    folder.write_last(full(out))  # no room at all
