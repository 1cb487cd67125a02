"""What is shown of a comparison, on a terminal and in a log."""

from __future__ import annotations

import pytest

import lasgd.lab.compare.progress as module
from compare_folders import plan, write_comparison
from consoles import make_console, written
from lasgd.lab.compare.plan import ComparisonEntry, PlannedRun
from lasgd.lab.compare.progress import ComparisonProgress, build_runs_table
from lasgd.lab.compare.results import RunOutput

A, B = ComparisonEntry("a", "a"), ComparisonEntry("b", "b")
RUNS = [
    PlannedRun(A, "fast", 0, 0.1),
    PlannedRun(B, "fast", 0),
    PlannedRun(A, "slow", 0),
    PlannedRun(B, "slow", 0),
]


def done(took_s: float = 10.0) -> RunOutput:
    return RunOutput({"final": {"top1": 0.812}}, (), "finished", None, took_s)


@pytest.fixture
def clock(monkeypatch):
    """Seconds that pass only when the test says so."""

    class Clock:
        now_s = 100.0

        def perf_counter(self) -> float:
            return self.now_s

    clock = Clock()
    monkeypatch.setattr(module, "time", clock)
    return clock


def render(progress: ComparisonProgress) -> str:
    console = make_console()
    console.print(progress.render())
    return written(console)


def test_a_log_gets_a_line_when_a_run_begins_and_one_when_it_ends():
    console = make_console()
    with ComparisonProgress(console) as progress:
        progress.set_remaining(RUNS)
        progress.start_run(RUNS[0], lambda: "")
        progress.tick()
        progress.end_run(RUNS[0], done())
    assert written(console).splitlines() == [
        "run 1 of 4: a, fast, seed 0, lr 0.1; time left unknown",
        "a, fast, seed 0, lr 0.1: top-1 81.2 % after 0:00:10",
    ]


def test_a_failure_is_reported_at_once_with_its_reason():
    console = make_console()
    with ComparisonProgress(console) as progress:
        progress.set_remaining(RUNS)
        progress.end_run(RUNS[0], RunOutput({}, (), "failed", "out of memory", 1.0))
    assert "! a, fast, seed 0, lr 0.1: failed: out of memory" in written(console)
    assert ", 1 failed" in render(progress)


def test_the_time_left_is_that_of_runs_like_those_that_are_left(clock):
    progress = ComparisonProgress(make_console())
    for run, took_s in ((RUNS[0], 10.0), (RUNS[1], 20.0)):
        progress.end_run(run, done(took_s))
    # 10, 20, and 15 for want of a better
    progress.set_remaining(
        [
            PlannedRun(A, "fast", 1),
            PlannedRun(B, "fast", 1),
            PlannedRun(A, "slow", 1),
        ]
    )
    assert "about 0:00:45 left" in render(progress)
    progress.start_run(PlannedRun(B, "fast", 1), lambda: "")
    clock.now_s += 5
    assert "about 0:00:40 left" in render(progress)
    clock.now_s += 100  # longer than expected takes nothing from the others
    assert "about 0:00:25 left" in render(progress)


def test_the_present_run_shows_what_it_last_reported():
    progress = ComparisonProgress(make_console())
    progress.set_remaining(RUNS)
    progress.start_run(RUNS[0], lambda: "2,000 of 4,000 samples (50%), 0:00:05 left")
    assert "starting ..." in render(progress)
    progress.tick()
    assert "2,000 of 4,000 samples (50%)" in render(progress)
    assert "0 of 4 runs" in render(progress)


def test_an_interrupted_run_is_not_done():
    progress = ComparisonProgress(make_console())
    progress.set_remaining(RUNS)
    progress.end_run(RUNS[0], RunOutput({}, (), "interrupted", None, 3.0))
    assert "0 of" in render(progress)


def test_the_table_shows_finished_runs_and_how_the_others_ended(tmp_path):
    comparison = plan("a,b", target=0.6)
    runs = list(comparison.runs(0, "fast"))
    results = write_comparison(
        tmp_path,
        comparison,
        {runs[0]: {}, runs[1]: {"status": "failed", "error": "x"}, runs[2]: {}},
    )
    console = make_console()
    console.print(build_runs_table(results["runs"]))
    first, second = written(console).splitlines()[1:]
    assert first.split() == [
        "a",
        "fast",
        "0",
        "0.1",
        "6.25",
        "s",
        "80.0",
        "%",
        "100.0",
        "%",
        "0.00",
        "s",
    ]
    assert second.split() == ["b", "fast", "0", "0.1", "failed"]


@pytest.mark.parametrize("width", [40, 80, 200])
def test_every_width_is_drawn(width):
    console = make_console(terminal=True, width=width)
    with ComparisonProgress(console) as progress:
        progress.set_remaining(RUNS)
        progress.start_run(RUNS[0], lambda: "training")
        progress.tick()
    assert "\x1b[?25h" in written(console)  # the cursor is back
