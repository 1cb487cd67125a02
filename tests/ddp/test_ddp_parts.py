"""The decisions of the DDP wrapper that need no second rank."""

from __future__ import annotations

import os
import subprocess
import sys

import numpy as np
import pytest
import torch

import lasgd
from lasgd.core.status.health import PersistenceTest
from lasgd.ddp import optimizers, timing
from lasgd.ddp.handshake import AllReduceCost
from lasgd.ddp.optimizers import WarmUp


def test_a_missing_process_group_is_explained():
    with pytest.raises(lasgd.ConfigurationError, match="init_process_group first"):
        lasgd.DistributedDataParallel(torch.nn.Linear(1, 1))


def test_a_misspelled_mode_is_refused(monkeypatch):
    monkeypatch.setenv("LASGD_DDP", "average")
    with pytest.raises(lasgd.ConfigurationError, match="averaging"):
        lasgd.DistributedDataParallel(torch.nn.Linear(1, 1))


@pytest.mark.parametrize(
    ("all_reduce_s", "step_s", "expected"),
    [(10, 1, 1), (0.4, 0.04, 2), (0.05, 0.02, 8), (1, 11, None), (0.002, 0.001, None)],
)
def test_the_slower_the_link_the_sooner_averaging_is_chosen(
    monkeypatch, all_reduce_s, step_s, expected
):
    now_s = 1.0
    monkeypatch.setattr(timing.time, "perf_counter", lambda: now_s)
    measurement = timing.Measurement(AllReduceCost(0.0, 1e6 / all_reduce_s))
    measurement.start_clock()
    now_s += step_s / 3
    chosen = None
    while not chosen and measurement.passes < timing.MAX_PASSES:
        if measurement.add_pass(10**6, is_on_cpu=False) and measurement.favors_averaging():
            chosen = measurement.passes
        now_s += step_s + all_reduce_s
    assert chosen == expected


def test_each_trainable_parameter_needs_exactly_one_optimizer():
    weight, bias = torch.nn.Linear(1, 1).parameters()
    both, one = torch.optim.SGD([weight, bias]), torch.optim.SGD([bias])
    assert optimizers.optimizers_of([weight], optimizers.find_optimizers()[0]) == [both]
    assert not optimizers.find_mismatch([weight, bias], [both])
    assert "no optimizer" in optimizers.find_mismatch([weight, bias], [one])
    assert "does not synchronize" in optimizers.find_mismatch([weight], [both])
    assert "several optimizers" in optimizers.find_mismatch([weight, bias], [both, one])


def test_a_warm_up_shortens_ten_steps_and_leaves_the_learning_rate_of_the_program():
    weight = torch.zeros((), requires_grad=True)
    weight.grad = -torch.ones(())
    optimizer = torch.optim.SGD([weight], lr=10.0)
    warm_up = WarmUp()
    warm_up.steps[optimizer] = 0
    for length in (*range(1, 11), 10, 10):
        before = weight.item()
        warm_up.before_step(optimizer)
        optimizer.step()
        warm_up.after_step()
        assert weight.item() - before == pytest.approx(length)
        assert optimizer.param_groups[0]["lr"] == 10.0


@pytest.mark.parametrize("dimensions", [1, 4, 256])
def test_noise_is_not_mistaken_for_unlike_data_in_a_long_run(dimensions):
    first, second = np.random.default_rng(0).choice([-1, 1], (2, 10_000, dimensions))
    assert not any(map(PersistenceTest().add, first - second))


def test_a_direction_that_appears_late_is_found():
    generator = np.random.default_rng(0)
    test = PersistenceTest()
    assert not any(map(test.add, generator.integers(-1, 2, (1000, 256))))
    assert any(map(test.add, generator.integers(0, 2, (30, 256))))  # the threshold is 21 by now


@pytest.mark.processes
@pytest.mark.parametrize("program", [["show.py"], ["-m", "show"]])
def test_a_program_gets_its_arguments_before_pytorch_is_imported(tmp_path, program):
    source = "import sys; print(__name__, sys.argv[1:], 'torch' in sys.modules); sys.exit(3)"
    (tmp_path / "show.py").write_text(source)
    command = [sys.executable, "-m", "lasgd.ddp", *program, "-m", "--help"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stdout) == (3, "__main__ ['-m', '--help'] False\n")


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.processes
def test_a_rank_that_the_program_starts_gets_the_class_too(tmp_path):
    child = "import torch; print(torch.nn.parallel.DistributedDataParallel.__module__)"
    source = f"import subprocess, sys; subprocess.run([sys.executable, '-c', {child!r}])"
    (tmp_path / "parent.py").write_text(source)
    command = [sys.executable, "-m", "lasgd.ddp", "parent.py"]
    output = subprocess.check_output(command, cwd=tmp_path, text=True, timeout=120)
    assert output == "lasgd.ddp.wrapper\n"


@pytest.mark.processes
@pytest.mark.parametrize("program", [["missing.py"], ["-m", "missing.train"]])
def test_a_missing_program_is_reported_in_one_line(tmp_path, program):
    command = [sys.executable, "-m", "lasgd.ddp", *program]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60)
    assert done.returncode == 1
    (line,) = done.stderr.splitlines()
    assert "does not exist" in line


@pytest.mark.slow
@pytest.mark.smoke
def test_a_program_without_a_wrapper_is_told_so_and_does_not_load_the_runtime(tmp_path):
    script = tmp_path / "train.py"
    script.write_text("import sys, torch; assert 'lasgd.runtime.workers' not in sys.modules")
    command = [sys.executable, "-m", "lasgd.ddp", str(script)]
    environment = os.environ | {"RANK": "0"}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=240)
    assert done.returncode == 0 and "nothing was averaged" in done.stdout + done.stderr
