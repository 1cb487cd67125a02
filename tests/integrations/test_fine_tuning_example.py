"""The LoRA example on two ranks, with the real pretrained model."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from training_runs import Command, running

EXAMPLE = Path(__file__).parents[2] / "examples" / "finetune_lora.py"
RANKS = Path(__file__).with_name("example_ranks.py")
MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.timeout(600)
@pytest.mark.filterwarnings("ignore")  # those of the Hub's client
def test_lora_lowers_the_loss_of_the_pretrained_model_and_all_ranks_end_with_the_saved_adapter(tmp_path):
    from huggingface_hub import snapshot_download

    try:
        model = snapshot_download(MODEL, allow_patterns=["*.json", "*.txt", "model.safetensors"], etag_timeout=10)
    except Exception as error:  # the client raises its own errors and those of its HTTP library
        pytest.skip(f"{MODEL} cannot be downloaded: {error}")
    options = ("--model", model, "--steps", "3", "--batch-size", "1")
    with running(Command(*options, command=(str(RANKS), "transformers", str(EXAMPLE)), cwd=tmp_path)) as example:
        assert example.wait(500) == 0, example.err
    history = json.loads((tmp_path / "smollm-lora/checkpoint-3/trainer_state.json").read_text())["log_history"]
    before, after = (line["eval_loss"] for line in history if "eval_loss" in line)
    assert after < before < 5  # a model with random weights has a loss of 10.8
    adapter = load_file(tmp_path / "smollm-lora/adapter_model.safetensors")
    for rank in (0, 1):
        weights = torch.load(tmp_path / f"rank-{rank}.pt", mmap=True)
        assert all(torch.equal(adapter[name], weights[name.replace(".weight", ".default.weight")]) for name in adapter)
