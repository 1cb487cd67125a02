"""Real ranks of `lasgd train` that are suspended, or whose weights become NaN."""

import os
import signal
import time

import pytest

import simulated_device
from run_states import read_progress
from simulated_devices import assert_used_without_hazards, needs_simulated_device
from training_runs import Command, finished, running, wait_checkpoint, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.processes]

MODEL = """
import os

import torch
from torch import nn


class Small(nn.Linear):
    # Gets a gradient of NaN in the step $NAN_STEP of rank 0.

    def __init__(self, num_classes):
        super().__init__(64, num_classes)
        self.steps = 0

    def forward(self, images):
        logits = super().forward(images.flatten(1))
        self.steps += self.training and torch.is_grad_enabled()
        if self.training and os.environ.get("RANK") == "0":
            if str(self.steps) == os.environ.get("NAN_STEP"):
                return logits * float("nan")
        return logits
"""
OPTIONS = ("--model", "own:Small", "--workers", "0", "--ranks", "2", "--out", "run")


@pytest.fixture
def folder(tmp_path):
    (tmp_path / "own.py").write_text(MODEL)
    return tmp_path


@pytest.mark.posix
def test_a_run_finishes_although_one_rank_is_suspended_and_another_becomes_nan(folder):
    options = (*OPTIONS, "--seconds", "6", "--condition", "step=20ms", "--evaluations", "0")
    with running(Command(*options, cwd=folder, NAN_STEP="20")) as command:
        wait_until(lambda: any(line["rounds"] for line in read_progress(folder / "run")), "a round")
        os.kill(command.rank(1), signal.SIGSTOP)
        time.sleep(0.5)  # the duration of the fault
        os.kill(command.rank(1), signal.SIGCONT)
        assert command.wait() == 0, command.err
    assert [event.rank for event in finished(folder / "run").health] == [0]


@needs_simulated_device
@pytest.mark.parametrize(("first", "second"), [("cuda", "mps"), ("mps", "cuda")])
def test_a_run_recovers_from_nan_on_one_device_and_resumes_on_another(folder, first, second):
    def train(kind: str, *options: str, **environment: str) -> Command:
        variables = simulated_device.environment(kind, log_file=folder / "devices")
        return Command(*options, cwd=folder, **variables, **environment)

    options = (*OPTIONS, "--samples", "12000", "--checkpoints", "10", "--evaluations", "3")
    options += ("--batch-size", "64", "--condition", "step=40ms")
    with running(train(first, *options, NAN_STEP="8")) as command:
        wait_checkpoint(folder / "run", 4)
        command.signal(signal.SIGINT)
        assert command.wait() == 130, command.err
    assert "rank 0 had NaN or Inf" in command.out
    with running(train(second, "--resume", "run", "--model", "own:Small")) as command:
        assert command.wait() == 0, command.err
    finished(folder / "run")
    assert_used_without_hazards(folder / "devices", first, second)
