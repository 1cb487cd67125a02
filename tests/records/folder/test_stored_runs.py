"""The run folders of every format can be watched, evaluated, used for predictions and resumed.

stored/ has what the programs of stored_runs.py have written in each format. In format 1, "early"
has the options that were removed later.
"""

import json
import os
import shutil
import sys
from pathlib import Path

import pytest

import lasgd
from lasgd.commands.app import main
from lasgd.commands.options import read_resumed_settings
from lasgd.elastic.checkpoint.file_format import read_newest
from lasgd.lab.recipe.settings import TrainSettings
from lasgd.records.folder.run_info import read_json, read_lines, read_run
from lasgd.records.folder.versions import FORMAT_VERSION, VERSION_KEY
from stored_runs import MODEL, PREDICT, train_attached, write_pictures
from training_runs import Command, finished, running, saved_samples

STORED = Path(__file__).with_name("stored")
FORMATS = sorted(path.name for path in STORED.iterdir())
CURRENT = str(FORMAT_VERSION)

every_format = pytest.mark.parametrize("runs", FORMATS, indirect=True)
early_format = pytest.mark.parametrize("runs", ["1-early"], indirect=True)
current_format = pytest.mark.parametrize("runs", [CURRENT], indirect=True)


@pytest.fixture
def runs(request, tmp_path, monkeypatch) -> Path:
    """Returns a copy of one format's folders. Their pictures are in the working directory."""
    monkeypatch.chdir(tmp_path)
    write_pictures(tmp_path / "pictures")
    return shutil.copytree(STORED / request.param, tmp_path / "runs")


def output(capsys, *arguments: object, code: int = 0) -> str:
    assert main(list(map(str, arguments))) == code
    return "".join(capsys.readouterr())


def edit(path: Path, **changes: object) -> None:
    path.write_text(json.dumps(read_json(path) | changes))


def contents(folder: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def test_the_stored_folders_of_the_current_format_have_the_current_fields():
    """If this fails, raise FORMAT_VERSION, convert the earlier versions, and store new folders."""
    folder = STORED / CURRENT / "finished"
    assert read_json(folder / "settings.json").keys() == {VERSION_KEY, *TrainSettings.model_fields}
    assert read_json(folder / "run.json").keys() == {VERSION_KEY, *read_run(folder).model_dump()}
    for path in folder.glob("*.json"):
        assert read_json(path)[VERSION_KEY] == FORMAT_VERSION


@pytest.mark.parametrize("folder", sorted(STORED.glob("*/*/")), ids=lambda path: str(path)[-18:])
def test_watch_shows_the_summary_and_the_state(folder, capsys):
    status = read_json(folder / "run.json")["status"]
    summary = output(capsys, "watch", folder, code=int(status != "finished"))
    assert summary.split()[:2] == ["status", status]
    state = read_json(folder / "status.json")
    state.pop(VERSION_KEY, None)
    shown = json.loads(output(capsys, "watch", folder, "--json"))
    assert shown == {"folder": str(folder), "status": status, **state}


@every_format
def test_evaluate_gives_the_result_that_it_gave_then(runs, capsys):
    command = ["evaluate", runs / "finished", "--model", MODEL, "--workers", 0, "--json"]
    expected = read_json(runs / "evaluated.json")
    # Rounding errors of the logits change a small loss in proportion.
    expected["loss"] = pytest.approx(expected["loss"], rel=0.01, abs=1e-7)
    assert json.loads(output(capsys, *command)) == expected


@every_format
def test_evaluate_does_not_hold_out_other_images_than_the_run_did(runs, capsys):
    Path("pictures/left/0.pgm").unlink()
    command = ["evaluate", runs / "finished", "--model", MODEL]
    assert "have changed since the run" in output(capsys, *command, code=2)


@every_format
def test_predict_gives_the_classes_that_it_gave_then(runs, capsys):
    rows = json.loads(output(capsys, *PREDICT))
    for row, expected in zip(rows, read_json(runs / "predicted.json"), strict=True):
        assert row["class"] == expected["class"]
        assert row["probability"] == pytest.approx(expected["probability"], abs=1e-4)  # rounding


@every_format
def test_the_settings_and_every_checkpoint_of_lasgd_train_are_read_whole(runs):
    stored = read_json(runs / "stopped" / "settings.json")
    settings = read_resumed_settings(runs / "stopped").model_dump(mode="json")
    assert all(settings[name] == stored[name] for name in settings.keys() & stored.keys())
    assert all(stored[name] is None for name in stored.keys() - settings.keys() - {VERSION_KEY})
    for name in ("stopped", "finished"):
        checkpoint, problems = read_newest(runs / name / "checkpoints")
        assert checkpoint is not None and not problems


@every_format
def test_attach_resumes_with_the_states_with_which_it_resumed_then(runs):
    assert train_attached(runs / "attach") == read_json(runs / "attach-resumed.json")
    record = read_run(runs / "attach")
    assert (record.status, record.notes) == ("finished", [])


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize(
    "runs, name, options",
    [
        pytest.param(version, "stopped", [], marks=[pytest.mark.smoke] * (version == "1-early"))
        for version in FORMATS
    ]
    + [(version, "finished", ["--samples", "600"]) for version in FORMATS],
    indirect=["runs"],
)
def test_lasgd_train_resumes_a_stopped_run_and_extends_a_finished_one(runs, name, options):
    folder = runs / name
    samples = saved_samples(folder)
    earlier_lines = read_lines(folder / "metrics.jsonl")
    search_path = os.pathsep.join(sys.path)
    arguments = ["--resume", str(folder), "--model", MODEL, *options]
    with running(Command(*arguments, cwd=runs.parent, PYTHONPATH=search_path)) as command:
        assert command.wait() == 0, command.err
    record = finished(folder)
    assert record.resumed_from_samples == samples
    assert not [note for note in record.notes if "the script sets" in note]
    assert read_lines(folder / "metrics.jsonl")[: len(earlier_lines)] == earlier_lines
    assert read_json(folder / "settings.json")[VERSION_KEY] == FORMAT_VERSION


@early_format
@pytest.mark.parametrize(
    "changes, words",
    [
        ({"boost": 2.0}, "trains with --boost 2.0, which this version of lasgd does not have"),
        ({"algorithm": "diloco", "outer_lr": 0.5}, "trains with diloco, which this version"),
    ],
)
def test_a_run_that_uses_something_removed_is_not_resumed_without_it_but_stays_usable(
    runs, capsys, changes, words
):
    folder = runs / "finished"
    edit(folder / "settings.json", **changes)
    before = contents(folder)
    command = ["train", "--resume", folder, "--model", MODEL, "--samples", 600]
    assert words in output(capsys, *command, code=2)
    assert contents(folder) == before
    output(capsys, "watch", folder)
    output(capsys, "evaluate", folder, "--model", MODEL, "--workers", 0)


@early_format
def test_a_removed_mechanism_that_was_turned_off_is_no_obstacle(runs):
    settings = read_resumed_settings(runs / "stopped")
    edit(runs / "stopped" / "settings.json", boost=0.0)
    assert read_resumed_settings(runs / "stopped") == settings


@current_format
@pytest.mark.parametrize(
    "command",
    [
        "watch runs/finished",
        "watch runs/finished --json",
        f"evaluate runs/finished --model {MODEL}",
        f"predict runs/finished pictures --model {MODEL}",
        f"train --resume runs/finished --model {MODEL} --samples 600",
        "train --out runs/finished",
    ],
)
def test_every_command_refuses_a_newer_folder_and_leaves_it_as_it_is(runs, capsys, command):
    for path in runs.glob("finished/*.json"):
        edit(path, **{VERSION_KEY: FORMAT_VERSION + 1, "unknown": 1})
    before = contents(runs)
    assert "written by a newer version of lasgd" in output(capsys, *command.split(), code=2)
    assert contents(runs) == before


@current_format
def test_attach_refuses_a_newer_folder_and_leaves_it_as_it_is(runs):
    edit(runs / "attach" / "run.json", **{VERSION_KEY: FORMAT_VERSION + 1})
    before = contents(runs)
    with pytest.raises(lasgd.ConfigurationError, match="Upgrade lasgd"):
        train_attached(runs / "attach")
    assert contents(runs) == before
