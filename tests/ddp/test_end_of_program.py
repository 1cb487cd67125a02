"""A program that ends while a round computes exits normally, and saves its model."""

import sys
from pathlib import Path

import pytest

from portable_processes import started

pytestmark = [pytest.mark.processes, pytest.mark.linux, pytest.mark.slow, pytest.mark.smoke]

PROGRAM = str(Path(__file__).parents[1] / "support" / "exit_in_round.py")
ROUND_S = "8"


@pytest.mark.parametrize(
    "launcher", ["torch.distributed.run --standalone --nproc-per-node=2", "lasgd run --ranks=2"]
)
def test_the_launcher_succeeds_and_the_model_is_saved(tmp_path, launcher):
    words = [sys.executable, "-m", *launcher.split(), PROGRAM, ROUND_S, "model.pt"]
    with started(*words, log=tmp_path / "log") as program:
        program.wait_exit(0)
    assert (tmp_path / "model.pt").exists()
