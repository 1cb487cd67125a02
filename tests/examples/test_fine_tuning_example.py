"""The LoRA example under `lasgd run` on two ranks, with the real pretrained model."""

import json
from pathlib import Path

import pytest
from safetensors.torch import load_file

from training_runs import Command, running

EXAMPLE = Path(__file__).parents[2] / "examples" / "finetune_lora.py"
MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.timeout(600)
@pytest.mark.filterwarnings("ignore")  # those of the Hub's client
def test_lora_lowers_the_loss_of_the_pretrained_model_and_saves_the_adapter(tmp_path):
    from huggingface_hub import snapshot_download

    try:
        model = snapshot_download(
            MODEL, allow_patterns=["*.json", "*.txt", "model.safetensors"], etag_timeout=10
        )
    except Exception as error:  # the client raises its own errors and those of its HTTP library
        pytest.skip(f"{MODEL} cannot be downloaded: {error}")
    options = ("--model", model, "--steps", "3", "--batch-size", "1")
    launcher = ("run", "--ranks", "2", "--bind", "127.0.0.1", "--port", "0", str(EXAMPLE))
    command = Command(
        *launcher,
        *options,
        command=("-m", "lasgd"),
        cwd=tmp_path,
        XDG_CACHE_HOME=str(tmp_path / "cache"),
    )
    with running(command) as example:
        assert example.wait(500) == 0, example.err
    history = json.loads((tmp_path / "smollm-lora/checkpoint-3/trainer_state.json").read_text())[
        "log_history"
    ]
    before, after = (line["eval_loss"] for line in history if "eval_loss" in line)
    assert after < before < 5  # a model with random weights has a loss of 10.8
    assert load_file(tmp_path / "smollm-lora" / "adapter_model.safetensors")
