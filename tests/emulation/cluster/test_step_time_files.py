"""Traces of step times: what runs write, and what is refused."""

from __future__ import annotations

import gzip
import json

import pytest

from lasgd.emulation.cluster.step_time_files import read_step_times
from lasgd.library.common.errors import DataError
from lasgd.library.run_folder.timeline import Timeline, write_chrome_trace


def timeline(tmp_path, events, compress=gzip.compress):
    path = tmp_path / "timeline.json.gz"
    path.write_bytes(compress(json.dumps({"traceEvents": events}).encode()))
    return path


def step(rank, duration_us, name="compute"):
    return {"ph": "X", "pid": rank, "tid": 0, "name": name, "ts": 0.0, "dur": duration_us}


def refused(path) -> str:
    with pytest.raises(DataError) as error:
        read_step_times(path)
    assert str(path) in str(error.value)
    return str(error.value)


def test_the_compute_intervals_of_a_runs_timeline_are_read_rank_by_rank(tmp_path):
    timelines = [Timeline(1), Timeline(0)]
    for written in timelines:
        begin_s = 50.0
        for k in range(3):
            end_s = begin_s + 0.1 * (k + 1) + written.rank
            written.add("compute", begin_s, end_s)
            written.add("round", begin_s, end_s + 7.0)
            begin_s = end_s
    write_chrome_trace(tmp_path / "timeline.json.gz", timelines)
    times = read_step_times(tmp_path / "timeline.json.gz")
    assert len(times) == 2
    assert times[0] == pytest.approx([0.1, 0.2, 0.3])
    assert times[1] == pytest.approx([1.1, 1.2, 1.3])


@pytest.mark.parametrize(
    "events, shown",
    [
        ([step(0, 1e5), step(0, -1.0)], "rank 0, local step 1: -1.0 is not a step time"),
        ([step(0, 0)], "rank 0, local step 0: 0 is not a step time"),
        ([step(0, float("nan"))], "rank 0, local step 0: nan is not a step time"),
        ([step(0, float("inf"))], "rank 0, local step 0: inf is not a step time"),
        ([step(0, "100")], "rank 0 has a `compute` interval without a duration"),
        ([step(0, None)], "rank 0 has a `compute` interval without a duration"),
        ([step(0, 1e5), step(2, 1e5)], "has no step times of rank 1."),
        ([step(0, 1e5), step(1, 1e5, "round")], "has no step times of rank 1"),
        ([step(0, 1e5, "round")], "has no step times of rank 0"),
        ([], "has no step times"),
        ([step("zero", 1e5)], "is not a timeline that a run has written: a pid is not a rank"),
        ([{"ph": "X"}], "is not a timeline that a run has written: no 'pid'"),
        ("events", "is not a timeline that a run has written"),
    ],
)
def test_bad_timelines_are_refused_with_the_rank(tmp_path, events, shown):
    assert shown in refused(timeline(tmp_path, events))


def test_a_timeline_that_is_cut_off_or_not_compressed_is_refused(tmp_path):
    whole = [step(0, 1e5 + k) for k in range(100)]
    assert "is not a timeline" in refused(
        timeline(tmp_path, whole, lambda data: gzip.compress(data)[:-20])
    )
    assert "is not a timeline" in refused(timeline(tmp_path, whole, lambda data: data))
    assert "is not a timeline" in refused(
        timeline(tmp_path, whole, lambda data: gzip.compress(data[:-20]))
    )


def test_a_file_that_does_not_exist_is_named(tmp_path):
    assert "No such file" in refused(tmp_path / "timeline.json.gz")
