"""The current state of a run, and its history."""

import math

from lasgd.records.folder.progress import ProgressWriter, read_state
from lasgd.records.folder.run_info import PROGRESS_FILE, read_lines, truncate_lines
from run_states import read_progress


def test_only_the_state_has_the_details(tmp_path):
    assert read_state(tmp_path) is None and read_progress(tmp_path) == []
    ProgressWriter(tmp_path).write({"elapsed_s": 1.0, "loss": math.nan}, ranks=[1])
    history, state = read_progress(tmp_path)
    assert history == {"elapsed_s": 1.0, "loss": None} and state["ranks"] == [1]


def test_the_history_of_a_long_run_gets_sparse(tmp_path):
    writer = ProgressWriter(tmp_path)
    for second in range(40_000, 40_150):
        writer.write({"elapsed_s": second})
    assert [line["elapsed_s"] for line in read_lines(tmp_path / PROGRESS_FILE)] == [40_000, 40_100]
    assert read_state(tmp_path)["elapsed_s"] == 40_149


def test_lines_after_a_checkpoint_and_incomplete_lines_are_dropped(tmp_path):
    path = tmp_path / PROGRESS_FILE
    path.write_text('{"samples": 1}\n{"samples": 2}\n{"sam')
    assert len(read_lines(path)) == 2
    truncate_lines(path, 1)
    assert path.read_text() == '{"samples": 1}\n'
