"""A DDP program records its run even if LASGD_RUN has been used, and no earlier record is lost."""

import shutil
from pathlib import Path
from unittest import mock

import pytest

from lasgd.ddp.reporting.monitor import Monitor
from lasgd.ddp.reporting.recording import DdpRecorder
from lasgd.records.folder.run_info import read_lines, read_run

STORED = Path(__file__).parents[1] / "records" / "folder" / "stored" / "1-late"


@pytest.fixture(autouse=True)
def no_trackers(monkeypatch):
    monkeypatch.setenv("LASGD_TRACKERS", "")


def start(folder: Path | str, model: str) -> tuple[DdpRecorder, list[str]]:
    """Returns a started recorder, and the list that gets its messages."""
    monitor = Monitor([[0], [1]], is_speaker=True)
    return DdpRecorder(str(folder), monitor, model, 2), monitor.notes


def record(folder: Path | str, model: str) -> list[str]:
    recorder, messages = start(folder, model)
    recorder.stop_logging()
    recorder.write_result("finished", "")
    return messages


def contents(folder: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in folder.iterdir() if path.is_file()}


@pytest.mark.parametrize("was_killed", [False, True])
def test_each_earlier_run_is_kept_in_a_subfolder_and_the_programs_files_stay(tmp_path, was_killed):
    folder = shutil.copytree(STORED / "ddp", tmp_path / "run")
    if was_killed:
        (folder / "run.json").unlink()
    earlier = contents(folder)
    for name in ("tensorboard/events.out.1", "weights.pt"):
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).touch()

    assert record(folder, "second") == record(folder, "third") == []
    assert contents(folder / "earlier-1") == earlier
    assert read_run(folder / "earlier-2").settings["model"] == "second"
    assert read_run(folder).settings["model"] == "third"
    assert {line["steps"] for line in read_lines(folder / "progress.jsonl")} == {0}
    assert [path.parts[-3] for path in folder.rglob("events.*")] == ["earlier-1"]
    assert (folder / "weights.pt").exists()


def test_a_run_in_progress_keeps_its_folder(tmp_path):
    first, _ = start(tmp_path, "first")
    [message] = record(tmp_path, "second")
    first.stop_logging()
    first.write_result("finished", "")
    assert "another lasgd process is using" in message
    assert read_run(tmp_path).settings["model"] == "first" and not any(tmp_path.glob("earlier-*"))


@pytest.mark.parametrize("name", ["stopped", "attach"])
def test_the_folder_of_another_kind_of_run_is_left_as_it_is(tmp_path, name):
    folder = shutil.copytree(STORED / name, tmp_path / "run")
    [message] = record(folder, "second")
    assert "holds a run of lasgd train or lasgd.attach" in message
    assert contents(folder) == contents(STORED / name)


def test_the_folder_and_the_trackers_are_read_as_people_type_them(tmp_path, monkeypatch):
    checked = []
    monkeypatch.setattr("lasgd.ddp.reporting.recording.check_trackers", checked.extend)
    monkeypatch.setattr("lasgd.ddp.reporting.recording.TrackerSink", lambda *_: mock.Mock())
    monkeypatch.setenv("LASGD_TRACKERS", "TensorBoard, wandb\r")
    assert record(f'"{tmp_path}"\r', "first") == []
    assert checked == ["tensorboard", "wandb"] and read_run(tmp_path).status == "finished"
