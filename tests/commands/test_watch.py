"""`lasgd watch`, on folders as runs leave them."""

import json
from pathlib import Path

import pytest

from lasgd.commands import watch as module
from lasgd.commands.app import main
from lasgd.records.folder.run_info import write_run
from run_states import record, write_state


def test_json_is_one_object_with_a_row_for_each_rank(tmp_path, capsys):
    write_state(tmp_path)
    assert main(["watch", str(tmp_path), "--json"]) == 0
    state = json.loads(capsys.readouterr().out)
    assert (state["status"], state["samples"]) == ("running", 960)
    assert [rank["steps_per_s"] for rank in state["ranks"]] == [1.0, 2.0]


def test_without_a_folder_the_newest_run_is_watched(tmp_path, capsys, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "runs" / "one").mkdir(parents=True)
    write_state(tmp_path / "runs" / "one")
    assert main(["watch", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["folder"] == str(Path("runs/one"))


def test_a_pipe_gets_plain_lines_and_at_the_end_the_summary(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr("lasgd.lab.recipe.display.LOG_INTERVAL_S", 0.0)
    write_state(tmp_path)

    def next_second(_):
        write_run(tmp_path, record(status="finished", samples=1920, wall_s=20.0))

    monkeypatch.setattr(module.time, "sleep", next_second)
    assert main(["watch", str(tmp_path)]) == 0
    said = capsys.readouterr().out
    assert "50%, 960 samples, 10.0 s left" in said and "\x1b" not in said
    assert "finished" in said


@pytest.mark.parametrize(("status", "code"), [("finished", 0), ("failed", 1), ("interrupted", 1)])
def test_a_run_that_is_over_is_summed_up_at_once(tmp_path, capsys, status, code):
    write_run(tmp_path, record(status=status, error=None if code == 0 else "rank 1 was killed"))
    assert main(["watch", str(tmp_path)]) == code
    said = capsys.readouterr().out
    assert status in said and ("rank 1 was killed" in said) == bool(code)


def test_a_missing_run_is_one_line(tmp_path, capsys):
    assert main(["watch", str(tmp_path / "gone")]) == 2
    assert capsys.readouterr().err.splitlines() == [
        f"lasgd: {tmp_path / 'gone'} is not a run folder."
    ]
