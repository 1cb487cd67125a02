"""A program that needs one model gets it with compressed gradients, and any other is averaged."""

import importlib.util
from pathlib import Path

import pytest
import torch

from function_runs import SLOW, Rank, on_simulated_cuda, run_program

pytestmark = [pytest.mark.processes, pytest.mark.linux, pytest.mark.slow, pytest.mark.timeout(900)]
needs_deepspeed = pytest.mark.skipif(
    not importlib.util.find_spec("deepspeed"), reason="DeepSpeed is not installed"
)
smoke = pytest.mark.smoke

PROGRAMS = Path(__file__).parents[1] / "support" / "one_model_programs.py"
ONE_EACH = (0, 1)
TWO_EACH = (0, 0, 1, 1)


@pytest.fixture
def run(tmp_path):
    """Runs a program. A `link` of None means the plain program."""

    def run(name, machines=ONE_EACH, link=SLOW, **variables) -> list[Rank]:
        return run_program(PROGRAMS, name, tmp_path, link, machines, **variables)

    return run


def common(ranks: list[Rank]) -> dict:
    """Returns the result, which must be equal on all ranks."""
    results = [rank.result for rank in ranks]
    assert results == results[:1] * len(ranks)
    return results[0]


@pytest.mark.parametrize(
    ("machines", "variables"),
    [
        (ONE_EACH, {"BF16": "1"}),
        ((0, 0), {"LASGD_GRADIENT_BITS": "8"}),
        on_simulated_cuda((0, 0, 1, 2)),
        pytest.param(TWO_EACH, {"WRAPPER": "fsdp"}, marks=smoke),
        pytest.param(ONE_EACH, {"WRAPPER": "zero2", "BF16": "1"}, marks=[needs_deepspeed, smoke]),
        pytest.param(TWO_EACH, {"WRAPPER": "zero3"}, marks=needs_deepspeed),
    ],
    ids=str,
)
def test_compressed_runs_have_one_model_with_the_plain_loss_and_are_repeatable(
    run, machines, variables
):
    plain = run("trains", machines, None, **variables)[0].result
    first, second = (
        common(run("trains", machines, LASGD_DDP="compressed", **variables)) for _ in range(2)
    )
    assert first == second
    assert (first["compressed"], first["averaged"]) == (40, 0)
    assert first["bits"] == (8.125 if "LASGD_GRADIENT_BITS" in variables else 4.5)
    assert first["digest"] != plain["digest"] and first["random"] == plain["random"]
    assert first["loss"] < 1.05 * plain["loss"]


def assert_rounded(gradients: dict, plain: dict, roundings: int) -> None:
    for name, values in plain.items():
        own, exact = torch.tensor(gradients[name]), torch.tensor(values)
        # One rounding has a relative error of about 0.14, and a rank's gradient exceeds the mean.
        assert (own - exact).norm() <= 0.25 * roundings**0.5 * exact.norm(), name
        assert not own[exact == 0].any(), name


@pytest.mark.parametrize(
    ("machines", "variables"),
    [pytest.param(ONE_EACH, {}, marks=smoke), ((0, 1, 1, 2), {"VIEW": "1"})],
    ids=str,
)
def test_every_kind_of_gradient_is_the_rounded_mean_and_a_sparse_one_is_exact(
    run, machines, variables
):
    plain = run("gradients_of_all_kinds", machines, None, **variables)[0].result["gradients"]
    own = common(run("gradients_of_all_kinds", machines, LASGD_DDP="compressed", **variables))
    assert own["has overflowed"]
    assert_rounded(own["gradients"], plain, roundings=len(set(machines)) - 1)
    assert own["gradients"]["table.weight"] == pytest.approx(plain["table.weight"], abs=1e-7)
    assert own["gradients"]["body.0.weight"] != plain["body.0.weight"]


@pytest.mark.parametrize(
    ("machines", "variables"),
    [pytest.param(TWO_EACH, {}, marks=smoke), (ONE_EACH, {"STEPS_IN_HOOK": "1"})],
    ids=str,
)
def test_sharded_gradients_are_the_rounded_mean_whenever_they_are_used(run, machines, variables):
    plain = run("sharded_gradients", machines, None, **variables)[0].result
    own = common(run("sharded_gradients", machines, LASGD_DDP="compressed", **variables))
    assert_rounded(own["gradients"], plain["gradients"], roundings=2)


@needs_deepspeed
@pytest.mark.parametrize(
    ("machines", "mode"),
    [(TWO_EACH, "compressed"), (ONE_EACH, "compressed"), (ONE_EACH, "exact")],
    ids=str,
)
def test_zero_shows_one_gradient_and_compresses_it_in_the_backward_pass(run, machines, mode):
    plain = run("zero_gradients", machines, None)[0].result
    ranks = [rank.result for rank in run("zero_gradients", machines, LASGD_DDP=mode)]
    for name, own in ranks[0].items():
        assert all(rank[name]["gradients"] == own["gradients"] for rank in ranks), name
        assert_rounded(own["gradients"], plain[name]["gradients"], roundings=2)
        in_backward, later = own["sent"]
        if mode == "compressed" and name != "2 2":
            assert in_backward > 10 * later, name


@pytest.mark.parametrize("machines", [pytest.param(ONE_EACH, marks=smoke), TWO_EACH], ids=str)
def test_merging_and_unmerging_an_adapter_leaves_the_frozen_weights_as_they_were(run, machines):
    ranks = run("merges_its_adapter", machines, LASGD_DDP="averaging")
    assert common(ranks)["drift"] < 1e-5
    assert "frozen weights have come to differ" in ranks[0].output


@smoke
def test_a_mask_that_grows_by_the_gradient_is_the_same_on_all_ranks(run):
    result = common(run("grows_its_mask"))
    assert result["loss"] < 1.05 * run("grows_its_mask", link=None)[0].result["loss"]
    assert result["compressed"] > 60


@pytest.mark.parametrize("machines", [pytest.param(ONE_EACH, marks=smoke), TWO_EACH], ids=str)
def test_a_mask_that_a_module_holds_is_made_equal(run, machines):
    assert common(run("masks_its_forward_pass", machines))["compressed"] > 10


def test_masks_that_differ_before_they_can_be_noticed_stop_the_run_with_the_remedy(run):
    for rank in run("prunes_once_by_its_gradient"):
        assert rank.code == 1 and "Start again with LASGD_DDP=compressed" in rank.output


@smoke
def test_a_forked_child_evaluates_the_mean(run):
    result = common(run("evaluates_in_a_fork"))
    assert result["child"] == result["parent"] and result["averaged"] > 30


@pytest.mark.parametrize("variables", [{}, pytest.param({"CONTINUES": "1"}, marks=smoke)], ids=str)
def test_ranks_that_save_a_step_apart_finish(run, variables):
    first, second = run("saves_a_step_apart", **variables)
    assert first.result["averaged"] > 15 and second.result["averaged"] > 15
    assert first.result.get("digest") == second.result.get("digest")
    assert "waits in a collective at an earlier step" in first.output


@pytest.mark.parametrize(
    ("how", "averaged", "compressed"),
    [
        ("disabled", 55, 0),
        pytest.param("validation", 55, 0, marks=smoke),
        ("once", 20, 10),
        pytest.param("uneven", 0, 50, marks=smoke),
    ],
)
def test_only_the_steps_within_an_enabled_join_are_not_averaged(run, how, averaged, compressed):
    first, second = (rank.result for rank in run("joins", HOW=how))
    assert first["digest"] == second["digest"]
    assert first["averaged"] >= averaged and first["compressed"] >= compressed
    assert first["loss"] < 1.1 * run("joins", link=None, HOW=how)[0].result["loss"]


def test_a_join_may_divide_by_the_ranks_that_still_have_inputs(run):
    _, second = run("divides_by_the_ranks_with_inputs", LASGD_DDP="compressed")
    assert second.result["gradient"] == pytest.approx(1, abs=0.15)


@pytest.mark.parametrize("wrapper", [pytest.param("ddp", marks=smoke), "fsdp"])
def test_an_accumulation_that_varies_is_averaged_throughout(run, wrapper):
    first, _ = run("varies_its_accumulation", WRAPPER=wrapper)
    assert first.result["averaged"] > 55 and "continuing as" not in first.output
