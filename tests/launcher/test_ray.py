"""Ray Train on a real local cluster. ray_driver.py has the training functions."""

import ast
import contextlib
import json
import os
import re
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

import lasgd

DRIVER = Path(__file__).with_name("ray_driver.py")
EXAMPLE = Path(__file__).parents[2] / "examples" / "ray_digits.py"
LOCAL_AND_SILENT = {
    # on all systems, this makes Ray listen on loopback only
    "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",
    "RAY_USAGE_STATS_ENABLED": "0",
    "RAY_TRAIN_METRICS_ENABLED": "0",
    "RAY_TRAIN_ENABLE_STATE_TRACKING": "0",
    "RAY_TRAIN_HEALTH_CHECK_INTERVAL_S": "0.3",
    "RAY_memory_monitor_refresh_ms": "0",  # or Ray kills workers when other tests fill the memory
    "RAY_worker_niceness": "0",  # or Ray's own processes starve the workers on a busy machine
}


def on_real_ray(test):
    return pytest.mark.slow(pytest.mark.processes(pytest.mark.timeout(530)(test)))


def run_script(folder: Path, *arguments: object) -> tuple[int, str]:
    """Runs a script that starts a Ray cluster, and returns its exit code and its output."""
    command = [sys.executable, *map(str, arguments)]
    # Ray's sockets need a short path.
    with (
        tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as scratch,
        open(folder / "log", "w") as log,
    ):
        environment = (
            os.environ | LOCAL_AND_SILENT | {"RAY_TMPDIR": scratch, "XDG_CACHE_HOME": scratch}
        )
        with subprocess.Popen(
            command, env=environment, stdout=log, stderr=log, start_new_session=True
        ) as driver:
            with contextlib.suppress(subprocess.TimeoutExpired):
                driver.wait(500)
            with contextlib.suppress(ProcessLookupError):
                os.killpg(driver.pid, signal.SIGKILL)
    return driver.returncode, (folder / "log").read_text()


def test_the_integration_names_nothing_private_of_ray():
    source = (Path(lasgd.__file__).parent / "launcher" / "ray.py").read_text()
    names = []
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import | ast.ImportFrom):
            names += [getattr(node, "module", ""), *(alias.name for alias in node.names)]
        elif isinstance(node, ast.Attribute) and ast.unparse(node.value) != "self":
            assert isinstance(node.ctx, ast.Load), f"{ast.unparse(node)} is patched"
            names.append(node.attr)
    private = {name for name in names if re.search(r"(^|\.)_", name)}
    assert private <= {"__future__", "__init__", "__name__"}


@on_real_ray
def test_a_killed_worker_is_replaced_while_the_other_trains_and_the_final_model_is_saved(tmp_path):
    code, output = run_script(tmp_path, DRIVER, "killed_twice", tmp_path)
    assert code == 0, output[-5000:]
    assert sorted((tmp_path / "starts.txt").read_text().split()) == ["0", "0", "0", "1"]
    replacement, survivor = (
        json.loads((tmp_path / f"worker{worker}.json").read_text()) for worker in (0, 1)
    )
    members = "".join(map(str, survivor["members"]))
    assert "21111" in members and "1222" in members, (
        "it should train alone, and then with the replacement"
    )
    saved = load_file(tmp_path / "run" / "model.safetensors")
    assert saved["weight"].tolist() == replacement["weight"] == survivor["weight"]


@on_real_ray
@pytest.mark.parametrize(
    ("function", "message"),
    [
        ("reports", "which LasgdTrainer does not support"),
        ("fails_after_the_end", "the model could not be saved"),
    ],
)
def test_an_error_that_no_replacement_can_repair_makes_fit_fail(function, message, tmp_path):
    code, output = run_script(tmp_path, DRIVER, function, tmp_path)
    assert code == 1, output[-5000:]
    assert message in output.rpartition("WorkerGroupError")[2], output[-5000:]


@on_real_ray
def test_a_static_run_under_rays_own_trainer_can_report_once_per_epoch(tmp_path):
    code, output = run_script(tmp_path, DRIVER, "reports_each_epoch", tmp_path)
    assert code == 0, output[-5000:]
    checkpoints = dict(json.loads((tmp_path / "checkpoints.json").read_text()))
    assert sorted(checkpoints) == [0, 1, 2]
    reported = torch.load(Path(checkpoints[2], "model.pt"))
    for worker in (0, 1):
        torch.testing.assert_close(
            torch.load(tmp_path / f"worker{worker}.pt"), reported, rtol=0, atol=0
        )


@on_real_ray
@pytest.mark.smoke
def test_the_example_learns_the_digits(tmp_path):
    code, output = run_script(tmp_path, EXAMPLE, "--storage", tmp_path)
    assert code == 0, output[-5000:]
    accuracy = re.search(r"([\d.]+)% test accuracy", output)
    assert accuracy and float(accuracy[1]) > 90
