"""`lasgd compare` with real runs of two entries, and with a Ctrl-C in the middle."""

from __future__ import annotations

import signal

import pytest

from lasgd.library.run_folder.records import read_json
from training_runs import Command, running, wait_until
from wide_model import WIDE

OPTIONS = (
    *(
        "--algorithms",
        "lasgd,independent",
        "--ranks",
        "2",
        "--samples",
        "1200",
        *WIDE,
        "--batch-size",
        "16",
    ),
    *("--condition", "step=5ms", "--evaluations", "3", "--workers", "0", "--out", "compared"),
)
COMPARE = ("-m", "lasgd", "compare")


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.smoke
def test_two_algorithms_are_compared_interrupted_and_resumed(tmp_path):
    out = tmp_path / "compared"
    with running(Command(*OPTIONS, cwd=tmp_path, command=COMPARE)) as command:
        second = out / "runs" / "step=5ms" / "independent" / "seed-0"
        wait_until(lambda: (second / "settings.json").exists(), "the second run starts")
        command.signal(signal.SIGINT)
        assert command.wait() == 130
        assert "resume with: lasgd compare --algorithms lasgd,independent" in command.err
        command.wait_gone()
    statuses = {run["algorithm"]: run["status"] for run in read_json(out / "results.json")["runs"]}
    assert statuses == {"lasgd": "finished", "independent": "interrupted"}
    assert (out / "report.html").exists()
    first = (out / "runs" / "step=5ms" / "lasgd" / "seed-0" / "run.json").stat().st_mtime_ns

    with running(Command(*OPTIONS, cwd=tmp_path, command=COMPARE)) as command:
        assert command.wait(150) == 0, command.err
    results = read_json(out / "results.json")
    for run in results["runs"]:
        assert run["status"] == "finished", run["error"]
        assert run["replicas_identical"] is (run["algorithm"] == "lasgd")
        assert run["retention"] > 0 and 0 < run["final_top1"] <= 1 and run["samples"] >= 1200
    assert results["target"]["top1"]["step=5ms"] == pytest.approx(
        0.95 * next(run["final_top1"] for run in results["runs"] if run["algorithm"] == "lasgd")
    )
    assert (out / "runs" / "step=5ms" / "lasgd" / "seed-0" / "run.json").stat().st_mtime_ns == first
    page = (out / "report.html").read_text()
    assert page.count('<svg class="timeline"') == 2
