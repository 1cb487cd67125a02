"""Ray Train on a real local cluster. ray_driver.py has the training function."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

LOCAL_AND_SILENT = {
    "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",  # on all systems, this makes Ray listen on loopback only
    "RAY_USAGE_STATS_ENABLED": "0",
    "RAY_TRAIN_METRICS_ENABLED": "0",
    "RAY_TRAIN_ENABLE_STATE_TRACKING": "0",
    "RAY_TRAIN_HEALTH_CHECK_INTERVAL_S": "0.3",
    "RAY_memory_monitor_refresh_ms": "0",  # or Ray kills workers when other tests fill the memory
}


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.timeout(530)
def test_a_killed_worker_is_replaced_while_the_other_trains_and_loses_no_report(tmp_path):
    command = [sys.executable, str(Path(__file__).with_name("ray_driver.py")), str(tmp_path)]
    # Ray's sockets need a short path.
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as scratch, open(tmp_path / "log", "w") as log:
        environment = os.environ | LOCAL_AND_SILENT | {"RAY_TMPDIR": scratch}
        with subprocess.Popen(command, env=environment, stdout=log, stderr=log, start_new_session=True) as driver:
            with contextlib.suppress(subprocess.TimeoutExpired):
                driver.wait(500)
            with contextlib.suppress(ProcessLookupError):
                os.killpg(driver.pid, signal.SIGKILL)
    output = (tmp_path / "log").read_text()
    assert driver.returncode == 0, output[-5000:]

    reports = [json.loads(line) for line in (tmp_path / "reports.jsonl").read_text().splitlines()]
    survivor = [report for report in reports if report["world_rank"] == 1]
    assert [report["step"] for report in survivor] == list(range(1, len(survivor) + 1))
    assert survivor[-1]["members"] == 0, "the report after the final average is missing"
    members = "".join(str(report["members"]) for report in survivor)
    assert "21111" in members and "1222" in members, "it should train alone, and then with the replacement"
    assert len({report["pid"] for report in reports}) == 3
    assert (tmp_path / "weights0.json").read_text() == (tmp_path / "weights1.json").read_text()

    checkpoints = json.loads((tmp_path / "result.json").read_text())
    assert checkpoints == [report for report in reports if report["checkpoint"]]
    assert all(report["checkpoint"] == str(report["pid"]) for report in checkpoints), "one has overwritten another"
    assert "does not support what waits for all workers" in (tmp_path / "barrier.txt").read_text()
