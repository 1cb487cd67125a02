"""`lasgd train --elastic` with real ranks that are killed and replaced."""

import os
import signal

import pytest

from lasgd.elastic.checkpoint.file_format import read_newest
from run_states import read_progress
from training_runs import Command, finished, running, wait_until

pytestmark = pytest.mark.processes

MODEL = """
import os, time
from torch import nn


class Net(nn.Sequential):
    def __init__(self, num_classes):
        super().__init__(nn.Flatten(), nn.Linear(64, 32), nn.ReLU(), nn.Linear(32, num_classes))

    def forward(self, images):
        if not os.path.exists("fast"):  # the budget must last until the membership has changed
            time.sleep(0.1)
        return super().forward(images)
"""


@pytest.mark.slow
def test_a_run_that_loses_rank_0_ends_with_its_model_and_the_record_of_all(tmp_path):
    (tmp_path / "my_models.py").write_text(MODEL)
    options = (
        "--elastic",
        "--ranks",
        "2",
        "--model",
        "my_models:Net",
        "--workers",
        "0",
        "--batch-size",
        "8",
    )
    run = Command(
        *options, "--samples", "4000", "--condition", "step=10ms", "--out", "run", cwd=tmp_path
    )
    out = tmp_path / "run"
    with running(run):
        wait_until(lambda: any(line["rounds"] > 5 for line in read_progress(out)), "some rounds")
        os.kill(run.rank(0), signal.SIGKILL)
        wait_until((out / "logs" / "rank-2.log").exists, "the replacement")
        (tmp_path / "fast").touch()
        assert run.wait() == 0, run.err
    record = finished(out)
    assert (out / "model.safetensors").exists()
    assert record.final is not None
    assert record.final.top1 is not None
    assert record.final.top1 > 0.5
    assert {0, 1} <= record.counted.keys()
    assert ("gone", 0) in {(event.what, event.rank) for event in record.members}
    assert "rank 0 was killed by SIGKILL; rank 2 replaces it" in run.out
    assert "status" in run.out
    latest, _ = read_newest(out / "checkpoints")
    assert latest.contents.position["data"]["trained"]
