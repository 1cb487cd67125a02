"""`lasgd train --nodes`: ranks of a node train together, and nodes are averaged."""

from __future__ import annotations

import signal

import pytest

from lasgd.run_folder.records import read_metrics
from training_runs import Command, finished, running, wait_checkpoint
from wide_model import WIDE

pytestmark = [pytest.mark.processes, pytest.mark.timeout(180)]

SAMPLES = 3_000
SMALL = (
    "--lr",
    "0.05",
    "--evaluations",
    "5",
    *WIDE,
    "--ranks",
    "4",
    "--nodes",
    "2",
    "--batch-size",
    "16",
    "--samples",
    str(SAMPLES),
)


def test_four_ranks_form_two_nodes_and_a_stopped_run_resumes(tmp_path):
    out = tmp_path / "run"
    slow = ("--condition", "step=10ms", "--checkpoints", "10")
    with running(Command(*SMALL, *slow, "--out", "run", cwd=tmp_path)) as first:
        wait_checkpoint(out, 4, 2)
        first.signal(signal.SIGINT)
        assert first.wait() == 130, first.err
    with running(Command("--resume", "run", *WIDE, cwd=tmp_path)) as second:
        assert second.wait() == 0, second.err
    run = finished(out)
    assert run.settings["nodes"] == 2
    assert run.resumed_from_samples and 0 < run.resumed_from_samples < SAMPLES
    assert [rank.rank for rank in run.ranks] == [0, 1, 2, 3]
    assert SAMPLES <= run.samples == sum(run.counted.values()) <= sum(rank.samples for rank in run.ranks)
    assert run.ranks[0].local_steps == run.ranks[1].local_steps, "the ranks of a node take the same steps"
    assert len(read_metrics(out / "metrics.jsonl")) >= 3
    assert run.final is not None and run.final.top1 > 0.5, "such runs end at 0.84 to 0.88"
