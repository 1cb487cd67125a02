"""`lasgd compare` with real runs of two entries, and with a Ctrl-C in the middle."""

import signal

import pytest

from lasgd.records.folder.run_info import read_json
from training_runs import Command, running, wait_until
from wide_model import WIDE

OPTIONS = (
    *(
        "--algorithms",
        "lasgd,sync_sgd",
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
        second = out / "runs" / "step=5ms" / "sync_sgd" / "seed-0"
        wait_until(lambda: (second / "settings.json").exists(), "the second run starts")
        command.signal(signal.SIGINT)
        assert command.wait() == 130
        assert "run the same command with --out compared" in command.err
        command.wait_gone()
    first = (out / "runs" / "step=5ms" / "lasgd" / "seed-0" / "run.json").stat().st_mtime_ns

    with running(Command(*OPTIONS, cwd=tmp_path, command=COMPARE)) as command:
        assert command.wait(150) == 0, command.err
    runs = read_json(out / "results.json")["runs"]
    assert [run["label"] for run in runs] == ["lasgd", "sync_sgd"]
    assert all(0 < run["top1"] <= 1 and run["samples"] >= 1200 for run in runs)
    assert (out / "runs" / "step=5ms" / "lasgd" / "seed-0" / "run.json").stat().st_mtime_ns == first
    assert "| sync_sgd " in (out / "report.md").read_text(encoding="utf-8")
    assert "sync_sgd" in (out / "accuracy.svg").read_text(encoding="utf-8")
