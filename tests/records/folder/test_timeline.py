"""The trace of each rank's computation and communication."""

import pytest

from lasgd.errors import MalformedMessageError
from lasgd.records.folder.timeline import Timeline, write_chrome_trace
from run_states import read_chrome_trace


def test_the_trace_has_a_process_per_rank_and_a_row_per_thread_from_the_common_start(tmp_path):
    timeline = Timeline(3, capacity=2)
    for kind in ("compute", "round", "dropped"):
        timeline.add(kind, 50.5, 50.75)
    received = Timeline.from_bytes(timeline.to_bytes(start_s=50.0))
    write_chrome_trace(tmp_path / "trace", [received])
    name, *events = read_chrome_trace(tmp_path / "trace")
    assert name["args"] == {"name": "rank 3"}
    assert [(e["pid"], e["tid"], e["name"], e["ts"], e["dur"]) for e in events] == [
        (3, 0, "compute", 500_000, 250_000),
        (3, 1, "round", 500_000, 250_000),
    ]


def test_other_contents_are_refused(tmp_path):
    with pytest.raises(MalformedMessageError):
        Timeline.from_bytes(b"something else")
