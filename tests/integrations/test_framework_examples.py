"""Each library's example trains on two ranks, one of them slow, and ends with one model, which is what it has saved."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from training_runs import Command, running

EXAMPLES = Path(__file__).parents[2] / "examples"
RANKS = Path(__file__).with_name("example_ranks.py")

SAVED = {
    "lightning_digits": lambda folder: torch.load(folder / "digits.ckpt", weights_only=False)["state_dict"],
    "accelerate_digits": lambda folder: torch.load(folder / "digits.pt"),
    "transformers_gpt2": lambda folder: load_file(folder / "gpt2-characters/model.safetensors"),
}
"""What an example has written to its folder."""


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("name", SAVED)
def test_ranks_of_unequal_speed_end_with_the_model_that_is_saved(name, tmp_path):
    command = (str(RANKS), name.partition("_")[0], str(EXAMPLES / f"{name}.py"))
    with running(Command(command=command, cwd=tmp_path)) as example:
        assert example.wait() == 0, example.err
    fast, slow = (torch.load(tmp_path / f"rank-{rank}.pt") for rank in (0, 1))
    saved = SAVED[name](tmp_path)
    assert saved
    for tensor_name, tensor in saved.items():
        assert torch.equal(tensor, fast[tensor_name])
        assert torch.equal(tensor, slow[tensor_name])
