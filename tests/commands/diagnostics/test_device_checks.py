"""The check of the devices in `lasgd doctor`, on the CPU and on simulated devices."""

from __future__ import annotations

import getpass
import math
import socket
from pathlib import Path

import pytest

import simulated_device
from lasgd.commands.diagnostics.device_checks import CHECKS
from lasgd.commands.diagnostics.host_checks import DiagnosticResult, check_host, failure
from lasgd.commands.diagnostics.issue_report import format_report
from simulated_devices import assert_used_without_hazards, needs_simulated_device
from training_runs import Command, running

# The ranks are forks of this process, so they inherit its changes.
DOCTOR = """
import os, sys, time
from lasgd.commands.diagnostics import device_checks, device_trials

device_trials.MIN_STEPS = 15
device_trials.MIN_ROUNDS = 6
device_trials.CPU_COST_WIDTH = device_trials.GPU_COST_WIDTH = 64
device_trials.COST_PAIRS = 1
device_trials.TIMED_S = 0.1

def keep_checks(*names, **trials):
    checks = device_checks.CHECKS
    kept = {{name: checks["arithmetic"]._replace(trial=trial) for name, trial in trials.items()}}
    kept |= {{name: checks[name] for name in names}}
    checks.clear()
    checks.update(kept)

{changes}

from lasgd.commands import doctor

doctor.check_host = lambda folder: []
sys.exit(doctor.doctor())
"""


def run_doctor(folder: Path, changes: str = "", **variables: str) -> tuple[int, dict[str, str]]:
    """Returns the exit code, and the rest of each row of the report by the name of its check."""
    program = DOCTOR.format(changes=changes)
    with running(Command(cwd=folder, command=("-c", program), **variables)) as command:
        code = command.wait()
        command.wait_gone()
    assert not command.err
    rows = [line.split(" | ", 1) for line in command.out.splitlines() if line.startswith("| ")]
    return code, {topic.split(", ")[-1].removeprefix("| "): rest for topic, rest in rows[2:]}


@pytest.mark.slow
@pytest.mark.processes
def test_the_cpu_passes_all_checks(tmp_path):
    code, rows = run_doctor(tmp_path, LASGD_LIGHTHOUSE="127.0.0.1:1")
    assert (code, list(rows)) == (0, list(CHECKS)), rows
    assert "ms with lasgd" in rows["cost"] and "copies" not in rows["cost"]


@pytest.mark.slow
@pytest.mark.processes
@needs_simulated_device
@pytest.mark.parametrize("kind", ["cuda", "mps"])
def test_a_device_that_rounds_differently_passes_all_checks(kind, tmp_path):
    variables = simulated_device.environment(kind, rounding="other", log_file=tmp_path / "log")
    code, rows = run_doctor(tmp_path, **variables)
    assert (code, list(rows)) == (0, list(CHECKS)), rows
    assert "float32 copies" in rows["cost"]
    assert_used_without_hazards(tmp_path / "log", kind)


@pytest.mark.slow
@pytest.mark.processes
@needs_simulated_device
def test_a_device_that_computes_wrongly_is_reported(tmp_path):
    variables = simulated_device.environment("cuda", rounding="broken")
    code, rows = run_doctor(tmp_path, "keep_checks('arithmetic')", **variables)
    assert code == 1 and rows["arithmetic"].startswith("**error** | without lasgd, five steps")


@pytest.mark.slow
@pytest.mark.processes
def test_the_other_checks_run_after_a_crash(tmp_path):
    changes = "keep_checks('arithmetic', crash=lambda rank: rank.number or os.kill(os.getpid(), 9))"
    code, rows = run_doctor(tmp_path, changes)
    assert code == 1 and rows["crash"] == "**error** | rank 0 was killed by SIGKILL |"
    assert rows["arithmetic"].startswith("ok")


@pytest.mark.slow
@pytest.mark.processes
def test_an_exception_and_a_hang_are_reported_and_end_the_checks(tmp_path):
    changes = """
def fail(rank):
    return {} if rank.number else open(rank.folder / "missing")

keep_checks("arithmetic", exception=fail, hang=lambda rank: time.sleep(600))
from lasgd.commands.diagnostics import device_processes

def shorten_timeout(ranks, check, wait=device_processes._RankProcesses.wait_measurements):
    device_processes.TIMEOUT_S = 1 if check == "hang" else 60
    return wait(ranks, check)

device_processes._RankProcesses.wait_measurements = shorten_timeout
"""
    code, rows = run_doctor(tmp_path, changes)
    assert code == 1
    assert "rank 0 has raised FileNotFoundError" in rows["exception"]
    assert "'.../missing' (device_rank.py:" in rows["exception"]
    assert rows["hang"] == "**error** | no result after 1 s: it hangs, or the machine is busy |"
    assert rows["cpu"] == "**error** | not checked: arithmetic |"


TRAINED = {"digest": "a", "losses": [2.3, 0.1], "restored_loss": 0.2}
UPDATED = {"total_update": 10.0, "range": [10.0, 10.0]}


@pytest.mark.parametrize(
    ("check", "correct", "change"),
    [
        ("arithmetic", {"relative_error": 1e-3}, {"relative_error": math.nan}),
        ("exact averaging", UPDATED, {"range": [10.0, 10.375]}),
        ("exact averaging", UPDATED, {"range": [10.0, math.nan]}),
        ("sparse rounds", TRAINED, {"digest": "b"}),
        ("sparse rounds", TRAINED, {"losses": [2.3, 2.2]}),
        ("sparse rounds", TRAINED, {"losses": [2.3, math.nan]}),
        ("checkpoint", TRAINED, {"restored_loss": 2.3}),
        ("checkpoint", TRAINED, {"digest": "b"}),
    ],
)
def test_a_wrong_measurement_fails_its_check(check, correct, change):
    judge = CHECKS[check].judge
    assert judge(correct, correct).is_correct
    assert not judge(correct | change, correct).is_correct


def test_the_report_has_no_names_addresses_or_folders(monkeypatch, tmp_path):
    monkeypatch.setattr(getpass, "getuser", lambda: "ada")
    monkeypatch.setattr(socket, "gethostname", lambda: "lovelace")
    host = [
        *check_host(tmp_path),
        DiagnosticResult("network", "other hosts reach this one at 192.0.2.7"),
        failure("disk", "/home/ada/runs is not writable", "Choose another folder."),
    ]
    message = (
        r"ada on lovelace | 192.0.2.7:80, [2001:db8::7]:80, '/home/byron/a.pt', "
        r"'C:\Users\Ada King\b.pt'"
    )
    report = format_report(host, [failure("cuda:0, checkpoint", message, "Report it.")])
    assert report.endswith(
        "| disk | **error** |  |\n| cuda:0, checkpoint | **error** | "
        "USER on HOST \\| ADDRESS:80, ADDRESS:80, '.../a.pt', '.../b.pt' |"
    )
    assert "| versions | ok | Python" in report
    assert "192.0.2.7" not in report and str(tmp_path) not in report
