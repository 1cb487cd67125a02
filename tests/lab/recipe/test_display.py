"""The live display and the summary of a run."""

import io

import pytest
from rich.console import Console

from lasgd.lab.recipe import display as live
from lasgd.lab.recipe.display import print_summary
from lasgd.records.folder.job_state import CheckpointState, JobState, write_job_state
from lasgd.records.folder.run_info import write_run
from run_states import record, write_state


@pytest.fixture(autouse=True)
def no_pauses(monkeypatch):
    monkeypatch.setattr(live, "POLL_INTERVAL_S", 0.0)
    monkeypatch.setattr(live, "LOG_INTERVAL_S", 0.0)


def shown(folder, is_terminal: bool, polls: int = 1) -> str:
    console = Console(file=io.StringIO(), force_terminal=is_terminal, width=120, height=50)
    with live.ProgressDisplay(folder, console) as display:
        for _ in range(polls):
            display.poll()
    return console.file.getvalue()


def test_a_log_gets_plain_lines_and_each_warning_once(tmp_path):
    write_state(tmp_path, notes=["the [link] is slow"])
    line = "50%, 960 samples, 10.0 s left, 96 samples/s, loss 0.5000, 9 rounds in fp32\n"
    assert shown(tmp_path, is_terminal=False, polls=2) == "! the [link] is slow\n" + 2 * line


def test_a_terminal_gets_a_table_of_the_first_ranks(tmp_path, monkeypatch):
    monkeypatch.setenv("TERM", "xterm")
    assert "waiting for the first step" in shown(tmp_path, is_terminal=True)
    write_state(tmp_path, ranks=live.MAX_ROWS + 3)
    text = shown(tmp_path, is_terminal=True)
    assert (
        "lasgd: a model" in text
        and "relay, 8.00 Mbit/s, 20 ms" in text
        and "and 3 more ranks" in text
    )


@pytest.mark.parametrize("is_terminal", [False, True])
@pytest.mark.parametrize(
    ("checkpoint", "line"),
    [
        (None, "no complete checkpoint yet"),
        (CheckpointState(1200, 600.0, 1), "step 1,200, 10.0 min old, only on one machine"),
        (CheckpointState(1200, 600.0, 3), "step 1,200, 10.0 min old, on 3 machines"),
    ],
)
def test_a_job_shows_whether_it_is_safe(tmp_path, monkeypatch, checkpoint, line, is_terminal):
    monkeypatch.setenv("TERM", "xterm")
    write_state(tmp_path)
    write_job_state(tmp_path, JobState(3, 1250, True, is_synced=True, checkpoint=checkpoint))
    text = shown(tmp_path, is_terminal)
    assert line in text and "960 samples" in text


@pytest.mark.parametrize(
    ("machines", "line"),
    [(1, "1,250 steps taken, now on 1 machine\n"), (0, "waiting for the next start\n")],
)
def test_the_statistics_of_an_earlier_start_give_way_to_the_job(tmp_path, machines, line):
    write_state(tmp_path)
    write_job_state(tmp_path, JobState(machines, 1250, False, is_synced=False, checkpoint=None))
    assert shown(tmp_path, is_terminal=False) == line


def test_a_state_that_stays_the_same_is_reported(tmp_path, monkeypatch):
    monkeypatch.setattr(live, "HEARTBEAT_TIMEOUT_S", -1.0)
    write_state(tmp_path)
    assert "no update from this run" in shown(tmp_path, is_terminal=False)


@pytest.mark.parametrize(
    ("fields", "text"),
    [
        ({"final": {"top1": 0.9, "top5": 1.0, "loss": None}}, "90.00%"),
        ({"replicas_identical": False}, "the replicas differ"),
        ({"padding_overrun": 0.5}, "throughput of this run is unreliable"),
        ({"skipped_images": ["a.jpg: truncated", "b.jpg"]}, "skipped 2 images, such as a.jpg"),
        ({"health": [{"rank": 1, "round": 7}]}, "rank 1 had NaN or Inf at round 7"),
        ({"members": [{"rank": 1, "round": 7, "what": "gone"}]}, "rank 1"),
        ({"notes": list("abcdefghijk")}, "more warnings in run.json"),
        ({"status": "failed", "error": "no [GPU]"}, "error: no [GPU]"),
    ],
)
def test_the_summary_shows_results_and_problems(tmp_path, capsys, fields, text):
    write_run(tmp_path, record(**fields))
    print_summary(tmp_path)
    assert text in capsys.readouterr().out
