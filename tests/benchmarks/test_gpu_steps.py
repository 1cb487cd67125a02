"""The benchmark for one GPU: what it says without one, its tables, and its rehearsal."""

import json
import subprocess
import sys

import pytest

from gpu import card, steps, tables
from shared.reporting import FOLDER
from simulated_devices import needs_simulated_device


def test_without_a_gpu_one_sentence_says_so(monkeypatch):
    monkeypatch.setattr(card, "has_card", lambda: False)
    monkeypatch.setattr(sys, "argv", ["steps.py"])
    with pytest.raises(SystemExit, match=r"^This needs an NVIDIA GPU with NCCL, .* has none\.$"):
        steps.main()


@pytest.mark.linux
def test_without_root_one_sentence_says_so(monkeypatch):
    monkeypatch.setattr(card, "has_card", lambda: True)
    monkeypatch.setattr("os.geteuid", lambda: 1000)
    assert card.find_obstacle() == "This needs emulated hosts, but network namespaces need root."


def test_the_tables_and_bars_have_the_runs_of_a_benchmark_that_was_cut_off():
    runs = {tables.name_limit("gpt-124m"): {"step_s": 0.05}}
    runs[tables.name_overhead("gpt-124m", "1 Gbit/s", "device")] = {"step_s": 0.06, "wire_bits": 8}
    runs[tables.name_peer("gpt-124m", "1 Gbit/s", "ddp")] = {"step_s": 4.0}
    runs[tables.name_learner(2, 10)] = {"loss": 3.0}
    text = tables.describe(runs)
    assert "| GPT, 124 M | 1 Gbit/s | 50 ms | 1.20 (8 bits) | not run |" in text
    assert "| GPT, 124 M | 1 Gbit/s | not run | 4,000 ms | not run | not run |" in text
    (bar,) = tables.bars(runs)
    assert bar.value == pytest.approx(1.2) and not bar.holds


@pytest.mark.slow
@pytest.mark.root
@pytest.mark.processes
@needs_simulated_device
def test_it_runs_on_the_simulated_device(tmp_path):
    if obstacle := card.find_obstacle(is_simulated=True):
        pytest.skip(obstacle)
    options = ["--quick", "--models", "gpt-124m", "--hosts", "2", "--out", tmp_path / "out.json"]
    command = [sys.executable, FOLDER / "gpu" / "steps.py", *options]
    output = subprocess.run(command, capture_output=True, text=True, timeout=280).stdout
    assert "has failed" not in output and "not run" not in output
    runs = json.loads((tmp_path / "out.json").read_text())["figures"]["runs"]
    assert len(runs) == 5 + 8 + 6
    assert all(run["has_one_model"] for run in runs.values() if "averaged_steps" in run)
