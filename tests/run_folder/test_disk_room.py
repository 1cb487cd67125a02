"""A disk that becomes full costs no results, and is noticed before it does."""

from __future__ import annotations

import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest

from lasgd.errors import LasgdError
from lasgd.run_folder.disk_space import DiskSpaceMonitor, FallbackWriter

MB = 10**6
PLANNED = {"the model": 100 * MB, "checkpoints": 800 * MB, "evaluations": 0}


@pytest.fixture
def disk(monkeypatch):
    """A disk with as much room as the test says."""
    disk = SimpleNamespace(free=2000 * MB)
    monkeypatch.setattr(shutil, "disk_usage", lambda path: disk)
    return disk


def test_a_disk_with_room_for_everything_is_worth_no_word(disk, tmp_path):
    notes: list[str] = []
    DiskSpaceMonitor(tmp_path, PLANNED, notes.append).add(None)
    assert notes == []


def test_too_little_room_is_said_before_the_run_and_once_when_it_gets_dangerous(disk, tmp_path):
    notes: list[str] = []
    disk.free = 500 * MB
    room = DiskSpaceMonitor(tmp_path, PLANNED, notes.append)
    assert len(notes) == 1
    assert "has 500 MB left, and this run may need 100 MB for the model, 800 MB for checkpoints. Make room" in notes[0]
    room.add(None)
    assert len(notes) == 1
    disk.free = 90 * MB
    room.add(None)
    room.add(None)
    assert len(notes) == 2
    assert "is nearly full: 90 MB left, and the results need 105 MB" in notes[1]


def test_a_file_system_that_does_not_say_is_left_alone(tmp_path):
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


def test_what_the_run_folder_cannot_take_goes_home_and_so_does_the_rest(tmp_path, monkeypatch):
    home, out = tmp_path / "home", tmp_path / "run"
    home.mkdir(), out.mkdir()
    monkeypatch.setenv("HOME", str(home))
    notes: list[str] = []
    folder = FallbackWriter(out, notes.append)
    folder.write(full())
    assert (out / "result").exists()
    folder.write(full(out))
    folder.write(full())
    [elsewhere] = home.iterdir()
    assert elsewhere.name.startswith("lasgd-run-")
    assert (elsewhere / "result").read_text() == "xx"
    assert notes == [
        f"{out / 'result'} could not be written: No space left on device. It is in {elsewhere} instead, and so are all "
        "results written after it"
    ]


def test_if_home_is_full_too_the_temporary_folder_takes_it_and_then_nobody(tmp_path, monkeypatch):
    home, temporary, out = (tmp_path / name for name in ("home", "temporary", "run"))
    for place in (home, temporary, out):
        place.mkdir()
    monkeypatch.setenv("HOME", str(home))
    monkeypatch.setattr("tempfile.tempdir", str(temporary))
    notes: list[str] = []
    FallbackWriter(out, notes.append).write(full(out, home))
    assert len(list(temporary.glob("lasgd-run-*/result"))) == 1
    assert not any(home.iterdir())
    with pytest.raises(LasgdError, match="No space left"):
        FallbackWriter(out, notes.append).write(full(tmp_path))
    assert len(notes) == 1


def test_no_place_for_temporary_files_is_no_reason_to_leave_out_the_home_folder(tmp_path, monkeypatch):
    home, out = tmp_path / "home", tmp_path / "run"
    home.mkdir(), out.mkdir()
    monkeypatch.setenv("HOME", str(home))

    def refuse() -> str:
        raise FileNotFoundError("No usable temporary directory found")

    monkeypatch.setattr("tempfile.gettempdir", refuse)
    FallbackWriter(out, lambda note: None).write(full(out))
    assert len(list(home.glob("lasgd-run-*/result"))) == 1


def test_a_small_last_file_is_in_the_run_folder_too_where_that_had_no_room_for_the_others(tmp_path, monkeypatch):
    home, out = tmp_path / "home", tmp_path / "run"
    home.mkdir(), out.mkdir()
    monkeypatch.setenv("HOME", str(home))
    folder = FallbackWriter(out, lambda note: None)
    folder.write_last(full())
    assert (out / "result").read_text() == "x" and not any(home.iterdir())
    folder.write(full(out))
    folder.write_last(full())
    assert (out / "result").read_text() == "xx"
    assert [path.read_text() for path in home.glob("lasgd-run-*/result")] == ["xx"]
    folder.write_last(full(out))  # no room at all
