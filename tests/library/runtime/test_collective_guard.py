"""A script's own collectives either work or end in an error that names them, and the model
survives.
"""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import safetensors.torch
import torch

from training_runs import Command, running

SCRIPT = Path(__file__).with_name("collectives_script.py")
WRONG = {
    "other_operation": "other_operation.pt",
    "same_operation_after_the_epoch": "stopped/model.safetensors",
    "other_rank_finishes": "finished/model.safetensors",
    "other_rank_trains_on": "other_rank_trains_on.pt",
    "own_loop": "own_loop.pt",
}

pytestmark = [pytest.mark.slow, pytest.mark.processes]


def test_unmatched_collectives_raise_on_all_ranks_after_saving_the_average_and_matched_ones_work(
    tmp_path,
):
    torchrun = ("-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2")
    with running(Command(str(SCRIPT), command=torchrun, cwd=tmp_path)) as command:
        assert command.wait(180) == 0, command.err
    results = {
        (name, rank): result for name, rank, result in map(json.loads, command.out.splitlines())
    }
    lines = SCRIPT.read_text().splitlines()
    for name, file in WRONG.items():
        [line] = [number for number, text in enumerate(lines, 1) if text.endswith(f"# {name}")]
        saved = (torch.load if file.endswith(".pt") else safetensors.torch.load_file)(
            tmp_path / file
        )
        for result in (results[name, 0], results[name, 1]):
            assert f"inside the training loop at {SCRIPT}, line {line}:" in result["error"], name
            assert "averaging.all_reduce" in result["error"]
            assert result["bias"] == saved["bias"].tolist() != result["initial"], name
    assert "ended at 100.0%" in results["other_rank_finishes", 1]["error"]
    assert json.loads((tmp_path / "stopped/run.json").read_text())["status"] == "interrupted"
    assert results["right", 0]["error"] == results["right", 1]["error"] == ""
    assert all(result["is_restored"] for result in results.values())
