"""The check of the devices in `lasgd doctor`, on the CPU and on simulated devices."""

from __future__ import annotations

import math

import pytest
import torch

import simulated_device
from lasgd.commands import device_checks
from simulated_devices import assert_used_without_hazards, needs_simulated_device
from training_runs import Command, running

CPU = torch.device("cpu")
TRAINED = {"digest": "a", "losses": [2.3, 0.1]}


@pytest.mark.slow
@pytest.mark.processes
def test_the_cpu_passes_whatever_run_the_environment_describes(monkeypatch):
    monkeypatch.setenv("LASGD_LIGHTHOUSE", "127.0.0.1:1")
    result = device_checks.check_device(CPU)
    assert not result.is_error, result.detail


@pytest.mark.slow
@pytest.mark.processes
@needs_simulated_device
@pytest.mark.parametrize("kind", ["cuda", "mps"])
def test_a_device_that_rounds_differently_passes(kind, tmp_path):
    variables = simulated_device.environment(kind, rounding="other", log_file=tmp_path / "log")
    with running(Command(cwd=tmp_path, command=("-m", "lasgd", "doctor"), **variables)) as command:
        assert command.wait() == 0, command.out + command.err
    assert f"ok    training on {kind}:0: " in command.out
    assert_used_without_hazards(tmp_path / "log", kind)


@pytest.mark.processes
@pytest.mark.parametrize(
    ("program", "timeout_s", "detail"),
    [
        ("raise OSError('no driver')", 60, "exited with code 1: OSError: no driver"),
        ("import time; time.sleep(600)", 0.1, "no result after 0.1 s"),
    ],
)
def test_an_exception_or_a_hang_is_an_error(monkeypatch, program, timeout_s, detail):
    monkeypatch.setattr(device_checks, "TRIAL", ("-S", "-c", program))
    monkeypatch.setattr(device_checks, "TIMEOUT_S", timeout_s)
    result = device_checks.check_device(CPU)
    assert result.is_error and detail in result.detail


@pytest.mark.parametrize(
    "change", [{}, {"digest": "b"}, {"losses": [2.3, 2.2]}, {"losses": [2.3, math.nan]}]
)
def test_different_weights_or_a_loss_that_has_not_fallen_are_an_error(monkeypatch, change):
    monkeypatch.setattr(device_checks, "_wait_trial", lambda _: [TRAINED | change, TRAINED])
    assert device_checks.check_device(CPU).is_error == bool(change)
