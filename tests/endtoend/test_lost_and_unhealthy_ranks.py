"""A rank that dies, that never comes, that disagrees, or that holds NaN: what the others do and
what the user reads.
"""

import os
import re
import signal
import time

import pytest

from lasgd.records.folder.run_info import has_checkpoint, read_run
from training_runs import (
    Command,
    Ranks,
    finished,
    running,
    wait_checkpoint,
    wait_until,
)
from wide_model import WIDE

pytestmark = [pytest.mark.slow, pytest.mark.processes]

SLOW = (
    *WIDE,
    "--samples",
    "20000",
    "--checkpoints",
    "40",
    "--condition",
    "step=20ms",
    "--evaluations",
    "0",
)
QUICK = (*WIDE, "--samples", "2000", "--evaluations", "2", "--checkpoints", "0", "--workers", "0")
TORCHRUN = (
    "-m",
    "torch.distributed.run",
    "--standalone",
    "--nproc-per-node",
    "2",
    "-m",
    "lasgd",
    "train",
)
in_proc = pytest.mark.skipif(not os.path.isdir("/proc/self"), reason="looks for processes in /proc")


@in_proc
def test_a_rank_that_is_killed_ends_the_run_at_once_and_the_run_can_resume(tmp_path):
    out = tmp_path / "run"
    with running(Command("--ranks", "2", *SLOW, "--out", "run", cwd=tmp_path)) as command:
        wait_checkpoint(out, 2)
        os.kill(command.rank(1), signal.SIGKILL)
        killed_s = time.perf_counter()
        assert command.wait() == 1
        assert time.perf_counter() - killed_s < 60
        command.wait_gone()
    assert "Traceback" not in command.out + command.err
    assert "lasgd: rank 1 was killed by SIGKILL" in command.err
    assert "continue with: lasgd train --resume run --model wide_model:Net" in command.err
    record = read_run(out)
    assert record.status == "failed"
    assert "rank 1" in (record.error or "")
    with running(Ranks("--resume", "run", *WIDE, cwd=tmp_path)) as ranks:
        wait_checkpoint(out, 2)  # it continues past the checkpoint
        ranks.signal(0, signal.SIGINT)
        assert ranks.wait() == [130, 0], ranks.output(0) + ranks.output(1)
    assert read_run(out).status == "interrupted"


@in_proc
def test_under_torchrun_a_signal_ends_the_run_cleanly_and_it_can_resume(tmp_path):
    out = tmp_path / "run"
    with running(Command(*SLOW, "--out", "run", cwd=tmp_path, command=TORCHRUN)) as command:
        wait_checkpoint(out)
        # torchrun hands it to everything that its ranks have started
        command.signal(signal.SIGTERM)
        command.wait()
        command.wait_gone()
    record = read_run(out)
    assert record.status == "interrupted"
    assert record.link_emulation == "none"
    assert has_checkpoint(out)
    assert "can continue with" in command.err
    assert "DataLoader" not in command.out + command.err


@in_proc
def test_ranks_whose_torchrun_is_killed_end_by_themselves_and_say_why(tmp_path):
    out = tmp_path / "run"
    with running(Command(*SLOW, "--out", "run", cwd=tmp_path, command=TORCHRUN)) as command:
        wait_checkpoint(out)
        command.signal(signal.SIGKILL)
        command.wait()
        wait_until((out / "run.json").exists, "rank 0 has ended")
    assert (
        "torchrun, which has started it, was killed; all ranks end their training early"
        in command.err
    )
    assert read_run(out).status == "interrupted"


def test_a_rank_that_never_starts_is_named_after_the_time_out(tmp_path):
    with running(
        Ranks(*QUICK, "--out", "run", "--start-timeout-s", "2", cwd=tmp_path, started=[0])
    ) as ranks:
        assert ranks.wait() == [1]
        assert re.search(r"nothing from rank 1 \(.* within 2 s\)", ranks.output(0))
        assert "Traceback" not in ranks.output(0)
    # What the failed start has left does not stand in the way of the next one.
    with running(Ranks(*QUICK, "--out", "run", cwd=tmp_path)) as ranks:
        assert ranks.wait() == [0, 0], ranks.output(0) + ranks.output(1)
    finished(tmp_path / "run")


def test_ranks_started_with_different_settings_all_say_which_and_where(tmp_path):
    own = {2: ("--momentum", "0.8")}
    with running(
        Ranks(*QUICK, "--out", "run", cwd=tmp_path, world_size=3, own_options=own)
    ) as ranks:
        assert ranks.wait() == [2, 2, 2]
    for rank in range(3):
        assert "ranks disagree on momentum: rank 0 has 0.9, rank 2 has 0.8" in ranks.output(rank)
        assert "Traceback" not in ranks.output(rank)


MODELS = '''
import os
import time
import torch
from torch import nn

from lasgd.averaging.model.recovery import DivergenceDetector

examined = []  # one entry for each drift of this rank that was examined


def noted(self, *drift, examine=DivergenceDetector.has_diverged):
    examined.append(drift)
    return examine(self, *drift)


DivergenceDetector.has_diverged = noted


class Net(nn.Sequential):
    """A model of one's own, in the current folder."""

    def __init__(self, num_classes, width=32):
        super().__init__(
            nn.Flatten(), nn.Linear(64, width), nn.ReLU(), nn.Linear(width, num_classes)
        )


def uneven(num_classes):
    return Net(num_classes, width=32 + int(os.environ["RANK"]))


class Unhealthy(Net):
    """Gets NaN weights at the 20th batch on the ranks in UNHEALTHY.

    With PERMANENT, it also gets them at every later batch. With FACTOR, one gradient is that
    multiple of the weights instead, once the usual drift is known.
    """

    def __init__(self, num_classes):
        super().__init__(num_classes)
        self.batches = 0
        self.was_corrupted = False

    def forward(self, images):
        if self.training and not os.path.exists("corrupted"):  # the budget must last until then
            time.sleep(0.05)
        self.batches += self.training
        if self.batches <= 21:  # drift is not compared during the first 20 steps
            examined.clear()
        is_time = len(examined) >= 20 if "FACTOR" in os.environ else self.batches >= 20
        corrupts = is_time and (not self.was_corrupted or "PERMANENT" in os.environ)
        if self.training and corrupts and os.environ["RANK"] in os.environ["UNHEALTHY"]:
            self.was_corrupted = True
            open("corrupted", "w").close()
            weight = self[1].weight
            if "FACTOR" in os.environ:  # scaling the weights themselves would be an external write
                weight.grad = weight.detach() * float(os.environ["FACTOR"])
            else:
                weight.data.fill_(float("nan"))
        return super().forward(images)
'''


@pytest.fixture
def models(tmp_path):
    (tmp_path / "my_models.py").write_text(MODELS)
    return tmp_path


def test_a_model_that_differs_between_ranks_is_refused_with_the_rank_and_the_parameter(models):
    options = ("--model", "my_models:uneven", *QUICK[2:], "--out", "run")
    with running(Ranks(*options, cwd=models)) as ranks:
        assert ranks.wait() == [2, 2]
    for rank in range(2):
        said = ranks.output(rank)
        assert "ranks disagree on the model: rank 0 has 2,410 elements, rank 1 has 2,485." in said
        assert (
            "'1.weight' float32 (32, 64) on rank 0, '1.weight' float32 (33, 64) on rank 1" in said
        )
        assert "Traceback" not in said


UNHEALTHY = (
    "--model",
    "my_models:Unhealthy",
    "--samples",
    "6000",
    *QUICK[4:],
    "--condition",
    "step=5ms",
    "--out",
    "run",
)


def test_nan_on_one_rank_is_reported_and_the_run_finishes(models):
    with running(Ranks(*UNHEALTHY, cwd=models, UNHEALTHY="1")) as ranks:
        assert ranks.wait() == [0, 0], ranks.output(0) + ranks.output(1)
    record = finished(models / "run")
    assert {event.rank for event in record.health} == {1}
    assert "rank 1 had NaN or Inf at round" in ranks.output(0)
    assert record.final is not None
    assert record.final.top1 is not None
    assert record.final.top1 > 0.5


def test_a_diverged_rank_is_reported_and_the_run_finishes(models):
    # enough to know the usual drift first
    options = (*UNHEALTHY[:3], "20000", *UNHEALTHY[4:], "--fragments", "4")
    with running(Ranks(*options, cwd=models, UNHEALTHY="1", FACTOR="10000")) as ranks:
        assert ranks.wait() == [0, 0], ranks.output(0) + ranks.output(1)
    record = finished(models / "run")
    assert {(event.rank, event.found) for event in record.health} == {(1, "diverged")}
    assert "rank 1 diverged at round" in ranks.output(0)
    assert record.final is not None
    assert record.final.top1 is not None
    assert record.final.top1 > 0.5


def test_nan_on_all_ranks_ends_the_run_with_the_round_and_no_traceback(models):
    with running(Ranks(*UNHEALTHY, cwd=models, UNHEALTHY="0,1", PERMANENT="yes")) as ranks:
        assert ranks.wait() == [1, 1]
    for rank in range(2):
        assert "every rank holds NaN or Inf" in ranks.output(rank)
        assert f"rank {rank} of 2: round " in ranks.output(rank)
        assert "Traceback" not in ranks.output(rank)
