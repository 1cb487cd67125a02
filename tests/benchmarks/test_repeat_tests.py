"""Tests how repeat_tests.py runs a command and judges the outcomes."""

from __future__ import annotations

import os
import signal

import psutil
import pytest

from overhead.repeat_tests import Outcome, bars, machine_load, wait_run

OUTPUT = """
======== 12 passed, 1 skipped in 3.10s ========
FAILED tests/test_a.py::test_b[1 - 2]
ERROR tests/test_c.py - ImportError: no such module
ERROR    lasgd:api.py:12 a captured log record
======== 1 failed, 30 passed, 1 error in 64.00s (0:01:04) ========
"""


@pytest.mark.processes
def test_a_run_reports_the_exit_code_and_the_tests_of_all_calls_of_pytest(tmp_path):
    outcome = wait_run(
        ["sh", "-c", 'echo "$0"; exit 2', OUTPUT], True, tmp_path / "log", timeout_s=60.0
    )
    assert (outcome.exit_code, outcome.passed) == (2, 42)
    assert outcome.failed == ["tests/test_a.py::test_b[1 - 2]", "tests/test_c.py"]


@pytest.mark.processes
def test_a_run_that_hangs_is_killed(tmp_path):
    assert (
        wait_run(["sleep", "600"], False, tmp_path / "log", timeout_s=0.01).exit_code
        == -signal.SIGKILL
    )


@pytest.mark.processes
def test_a_job_that_serves_as_the_busy_process_is_suspended_during_an_idle_run():
    job = psutil.Popen(["sleep", "600"])
    try:
        with machine_load(False, job):
            assert os.WIFSTOPPED(os.waitpid(job.pid, os.WUNTRACED)[1])
        assert os.WIFCONTINUED(os.waitpid(job.pid, os.WCONTINUED)[1])
    finally:
        job.kill()
        job.communicate()


def test_every_run_must_pass_but_only_those_on_an_idle_machine_must_be_fast():
    def outcome(is_busy: bool, duration_s: float, exit_code: int = 0) -> Outcome:
        return Outcome(is_busy, duration_s, exit_code, passed=1, failed=[])

    assert [bar.holds for bar in bars("test", [outcome(False, 200), outcome(True, 300)])] == [
        True,
        True,
    ]
    assert [
        bar.holds for bar in bars("test", [outcome(False, 250), outcome(True, 1, exit_code=1)])
    ] == [False, False]
