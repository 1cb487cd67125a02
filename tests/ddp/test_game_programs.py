"""The drop-in gives no outer momentum to a GAN, however the program wraps its networks."""

import importlib.util
from pathlib import Path

import pytest

from function_runs import SLOW, run_program

pytestmark = [pytest.mark.processes, pytest.mark.linux, pytest.mark.slow, pytest.mark.timeout(900)]
needs_deepspeed = pytest.mark.skipif(
    not importlib.util.find_spec("deepspeed"), reason="DeepSpeed is not installed"
)

PROGRAMS = Path(__file__).parents[1] / "support" / "game_programs.py"
REASON = "outer momentum 0, because the optimizers follow several objectives"


@pytest.mark.parametrize(
    "name",
    [
        pytest.param("two_wrappers", marks=pytest.mark.smoke),
        "one_wrapper_with_toggling",
        "fsdp",
        pytest.param("two_zero_engines", marks=needs_deepspeed),
    ],
)
def test_no_rank_of_a_gan_has_outer_momentum_and_the_first_says_why(tmp_path, name):
    ranks = run_program(PROGRAMS, name, tmp_path, SLOW, (0, 1), LASGD_DDP="averaging")
    assert [rank.result["momenta"] for rank in ranks] == [[0], [0]]
    assert REASON in ranks[0].output


def test_two_optimizers_with_one_backward_pass_keep_their_outer_momentum(tmp_path):
    ranks = run_program(PROGRAMS, "one_objective", tmp_path, SLOW, (0, 1), LASGD_DDP="averaging")
    assert [rank.result["momenta"] for rank in ranks] == [[0.5], [0.5]]
