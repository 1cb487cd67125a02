"""The file that tells how a run is doing."""

from __future__ import annotations

import math

import pytest

from lasgd.library.common.errors import LasgdError
from lasgd.library.run_folder.progress import PROGRESS_FILE, ProgressWriter, read_progress


def line(elapsed_s: float, **said) -> dict:
    return {
        "elapsed_s": elapsed_s,
        "samples": round(10 * elapsed_s),
        "ranks": {"rank": [0, 1]},
    } | said


def test_the_file_ends_with_the_newest_state_and_only_that_has_the_ranks(tmp_path):
    file = ProgressWriter(tmp_path)
    for tenths in range(1, 35):
        file.write(line(tenths / 10, loss=math.nan))
        assert read_progress(tmp_path)[-1]["elapsed_s"] == tenths / 10
    *history, latest = read_progress(tmp_path)
    assert [round(each["elapsed_s"], 1) for each in history] == [0.1, 1.1, 2.1, 3.1]
    assert not any("ranks" in each for each in history)
    assert latest["ranks"] == {"rank": [0, 1]} and latest["loss"] is None and latest["at"] > 0


def test_a_run_of_a_month_leaves_a_few_thousand_lines(tmp_path):
    file = ProgressWriter(tmp_path)
    elapsed_s = 0.0
    while elapsed_s < 30 * 86400:
        file.write(line(elapsed_s))
        elapsed_s += max(1.0, elapsed_s / 1000)
    assert 1000 < len(read_progress(tmp_path)) < 5000


def test_a_resumed_run_continues_the_file_and_another_one_replaces_it(tmp_path):
    first = ProgressWriter(tmp_path)
    for second in range(1, 6):
        first.write(line(float(second)))
    resumed = ProgressWriter(tmp_path, resumed_samples=35)
    resumed.write(line(4.6))
    assert [each["elapsed_s"] for each in read_progress(tmp_path)] == [1, 2, 3, 4.6, 4.6]
    ProgressWriter(tmp_path).write(line(0.5))
    assert {each["elapsed_s"] for each in read_progress(tmp_path)} == {0.5}


def test_a_returning_leader_keeps_the_lines_of_the_interim_leader(tmp_path):
    first = ProgressWriter(tmp_path)
    first.write(line(1.0))
    second = ProgressWriter(tmp_path, resumed_samples=10)
    for moment in (2.0, 3.0, 4.0):
        second.write(line(moment))
    first.write(line(5.0))
    second.write(line(6.0))
    assert sorted({each["elapsed_s"] for each in read_progress(tmp_path)}) == [1, 2, 3, 4, 5, 6]


def test_a_line_that_is_being_written_is_left_out(tmp_path):
    ProgressWriter(tmp_path).write(line(1.0))
    with open(tmp_path / PROGRESS_FILE, "a") as file:
        file.write('{"elapsed_s":2.0,"sam')
    assert read_progress(tmp_path)[-1]["elapsed_s"] == 1.0
    assert read_progress(tmp_path / "nowhere") == []


def test_a_file_that_cannot_be_written_is_named(tmp_path):
    with pytest.raises(LasgdError, match=rf"{PROGRESS_FILE} could not be written"):
        ProgressWriter(tmp_path / "gone").write(line(1.0))
