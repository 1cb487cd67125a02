"""A program that pauses to evaluate or save has one model, the mean."""

import importlib.util
import math
from pathlib import Path

import pytest

from function_runs import SLOW, Rank, on_simulated_cuda, run_program

pytestmark = [pytest.mark.processes, pytest.mark.linux, pytest.mark.slow, pytest.mark.timeout(900)]
needs_deepspeed = pytest.mark.skipif(
    not importlib.util.find_spec("deepspeed"), reason="DeepSpeed is not installed"
)
smoke = pytest.mark.smoke

PROGRAMS = Path(__file__).parents[1] / "support" / "pause_programs.py"
ONE_EACH = (0, 1)
TWO_EACH = (0, 0, 1, 1)
ZERO_2 = pytest.param("zero2", marks=needs_deepspeed)


@pytest.fixture
def run(tmp_path):
    """Runs a program. A `link` of None means the plain program."""

    def run(name, machines=ONE_EACH, link=SLOW, **variables) -> list[Rank]:
        return run_program(PROGRAMS, name, tmp_path, link, machines, **variables)

    return run


def common(ranks: list[Rank], key: str):
    """Returns a value of the result, which must be equal on all ranks."""
    values = [rank.result[key] for rank in ranks]
    assert values == values[:1] * len(ranks)
    return values[0]


@pytest.mark.parametrize(
    ("machines", "variables"),
    [
        ((0, 1, 2), {"LASGD_WIRE": "fp32"}),
        (ONE_EACH, {"LASGD_WIRE": "int8", "BF16": "1"}),
        pytest.param(ONE_EACH, {"LASGD_WIRE": "sparse"}, marks=smoke),
        on_simulated_cuda((0, 0, 1)),
        (TWO_EACH, {"WRAPPER": "fsdp"}),
        pytest.param(ONE_EACH, {"WRAPPER": "zero1"}, marks=needs_deepspeed),
        pytest.param(TWO_EACH, {"WRAPPER": "zero2", "BF16": "1"}, marks=needs_deepspeed),
        pytest.param(TWO_EACH, {"WRAPPER": "zero3"}, marks=needs_deepspeed),
    ],
    ids=str,
)
def test_every_kind_of_look_sees_the_same_bits_on_all_ranks(run, machines, variables):
    ranks = run("every_kind_of_look", machines, **variables)
    seen = common(ranks, "seen")
    assert ranks[0].result["averaged"] > 60
    assert seen["saved"] == seen["after saving"]
    assert seen["among frequent looks"] < seen["eval"]


@pytest.mark.parametrize(
    ("machines", "wrapper"),
    [
        pytest.param(ONE_EACH, "ddp", marks=smoke),
        (TWO_EACH, "ddp"),
        pytest.param(TWO_EACH, "zero2", marks=needs_deepspeed),
    ],
)
def test_any_rank_may_pause_alone_or_late(run, machines, wrapper):
    ranks = run("each_rank_alone", machines, WRAPPER=wrapper)
    assert common(ranks, "loss") < ranks[0].result["alone"][0]
    assert common(ranks, "late") < ranks[0].result["alone"][0]
    assert [rank.result["pauses"] for rank in ranks] == [4] * len(ranks)


@pytest.mark.parametrize("saver", [0, 1])
@pytest.mark.parametrize("wrapper", ["ddp", ZERO_2])
def test_a_rank_gets_the_mean_after_all_others_have_exited(run, wrapper, saver):
    ranks = run("saves_after_the_others_have_ended", TWO_EACH, WRAPPER=wrapper, SAVER=str(saver))
    assert ranks[saver].result["loss"] == ranks[3].result["loss"]


def test_a_module_that_outlives_its_wrapper_is_the_mean(run):
    ranks = run("returns_the_module", (0, 0, 1))
    common(ranks, "digest")
    assert common(ranks, "pauses in finalizers") == 0


@pytest.mark.parametrize("wrapper", ["ddp", "fsdp"])
def test_a_model_may_be_built_on_one_thread_and_trained_on_others(run, wrapper):
    ranks = run("trains_on_other_threads", WRAPPER=wrapper)
    assert len(common(ranks, "seen")) == 3
    assert ranks[0].result["averaged"] > 40


@pytest.mark.parametrize(
    ("machines", "variables"),
    [
        pytest.param(ONE_EACH, {"LASGD_WIRE": "int8"}, marks=smoke),
        (ONE_EACH, {"LASGD_WIRE": "fp32", "BF16": "1"}),
        ((0, 0, 1), {"LASGD_WIRE": "sparse"}),
        (TWO_EACH, {"WRAPPER": "fsdp"}),
    ],
    ids=str,
)
def test_the_mean_does_not_move_between_two_pauses_without_a_step(run, machines, variables):
    ranks = run("passes_without_steps", machines, **variables)
    before, after, later = common(ranks, "seen")
    assert ranks[0].result["pauses"] == 3
    assert before == after != later


@pytest.mark.parametrize(
    ("machines", "variables"),
    [
        (ONE_EACH, {"IS_INNER": "1"}),
        pytest.param((0, 0, 1), {}, marks=smoke),
        on_simulated_cuda(ONE_EACH, WRAPPER="fsdp"),
        (TWO_EACH, {"WRAPPER": "fsdp"}),
        pytest.param(TWO_EACH, {"WRAPPER": "zero2"}, marks=needs_deepspeed),
        pytest.param(ONE_EACH, {"WRAPPER": "zero3"}, marks=needs_deepspeed),
    ],
    ids=str,
)
def test_a_validation_needs_neither_eval_nor_no_grad(run, machines, variables):
    ranks = run("validates_with_gradients", machines, **variables)
    assert common(ranks, "seen")[-1] == common(ranks, "saved")
    assert ranks[0].result["pauses"] == 3


@pytest.mark.parametrize(
    ("machines", "variables"),
    [
        pytest.param((0, 0, 1), {"LASGD_WIRE": "int8"}, marks=smoke),
        (ONE_EACH, {"LASGD_WIRE": "sparse"}),
        (ONE_EACH, {"LASGD_WIRE": "fp32", "WRAPPER": "fsdp"}),
    ],
    ids=str,
)
def test_a_layer_that_is_not_trained_after_a_pause_stays_as_it_was(run, machines, variables):
    ranks = run("stops_training_a_layer", machines, **variables)
    idle, *trained = common(ranks, "changes")
    assert idle < 1e-7 and min(trained) > 1e-3
    assert ranks[0].result["averaged"] > 60


def test_pauses_lose_no_progress(run):
    variables = {"LASGD_DDP": "averaging", "LASGD_OPTIMIZER_FAMILY": "unchanged"}
    ranks = run("keeps_its_progress", LASGD_WIRE="fp32", **variables)
    assert ranks[0].result["pauses"] > 5
    assert common(ranks, "moved") == pytest.approx([120, 120], rel=1e-5)


@pytest.mark.parametrize("machines", [(0, 1, 2), (0, 0, 1)])
def test_running_statistics_are_equal_and_fit_the_mean(run, machines):
    ranks = run("with_statistics", machines)
    common(ranks, "buffers")
    assert common(ranks, "loss") < 1.1 * run("with_statistics", machines, None)[0].result["loss"]


def test_looks_in_every_step_are_no_pauses_but_validations_are(run):
    ranks = run("looks_in_every_step")
    common(ranks, "loss")
    for rank in ranks:
        assert rank.result["early"] <= 8
        assert rank.result["pauses"] - rank.result["early"] == 3


@pytest.mark.parametrize("wrapper", ["ddp", ZERO_2])
def test_a_pause_keeps_what_the_program_has_written(run, wrapper):
    ranks = run("swaps_in_other_weights", TWO_EACH, WRAPPER=wrapper)
    assert common(ranks, "swapped") == pytest.approx(math.log(6))
    assert common(ranks, "restored") < 1.2
    common(ranks, "one write")
    for rank in ranks:
        first, *later = rank.result["biases"]
        assert first == [5.0] * 6
        assert all(each == pytest.approx(first, abs=0.1) for each in later)


def test_a_pause_after_a_rollback_does_not_bring_the_later_weights_back(run):
    before, trained, loaded, stepped = common(run("rolls_back", (0, 0, 1)), "losses")
    assert loaded == before > 1.5 * trained
    assert stepped == pytest.approx(before, rel=0.15)


@smoke
def test_a_pause_keeps_a_load_into_weights_that_are_clamped_in_every_step(run):
    best, trained, loaded = common(run("loads_into_clamped_weights", (0, 0, 1)), "losses")
    assert loaded == best > 1.1 * trained


@pytest.mark.parametrize(
    ("machines", "variables"),
    [
        on_simulated_cuda((0, 0, 1)),
        (ONE_EACH, {"LASGD_WIRE": "sparse"}),
        (TWO_EACH, {"WRAPPER": "fsdp"}),
    ],
    ids=str,
)
def test_the_mean_meets_the_mask_and_the_clamp_of_every_step(run, machines, variables):
    ranks = run("masks_and_clamps", machines, **variables)
    earlier, later = common(ranks, "losses")
    assert common(ranks, "meets both")
    assert later < earlier
    assert ranks[0].result["averaged"] > 60


def test_the_mean_meets_a_clamp_that_an_optimizer_applies_within_its_step(run):
    ranks = run("clamps_within_its_step", LASGD_WIRE="sparse")
    assert common(ranks, "is_clamped")
    assert ranks[0].result["averaged"] > 45


@smoke
def test_a_pause_does_not_undo_the_steps_that_have_bypassed_the_wrapper(run):
    ranks = run("trains_on_without_the_wrapper")
    for rank in ranks:
        assert rank.result["after"] < 0.9 * ranks[0].result["before"]
        assert "stepped without a backward pass" in rank.output
    assert common(ranks, "later") < ranks[0].result["after"]


def test_all_ranks_of_a_machine_keep_a_load_that_a_step_without_a_pass_has_followed(run):
    early, trained, loaded = common(run("swaps_and_steps_without_gradients", (0, 0, 1)), "losses")
    assert loaded == early > trained


def test_the_weights_that_fsdp_unshards_are_the_mean(run):
    ranks = run("unshards", TWO_EACH, WRAPPER="fsdp")
    assert common(ranks, "seen")
    assert ranks[0].result["averaged"] > 20


@needs_deepspeed
def test_the_master_weights_that_zero_hands_out_are_the_mean(run):
    ranks = run("reads_master_weights", WRAPPER="zero2")
    assert common(ranks, "seen")
    assert ranks[0].result["averaged"] > 20


def test_a_program_that_reads_its_weights_now_and_then_gets_the_mean_each_time(run):
    assert len(set(common(run("reads_through_its_modules"), "seen"))) == 6


def test_a_second_pruning_selects_by_the_mean(run):
    assert len(set(common(run("prunes_again"), "masks"))) == 2


def test_a_pause_soon_after_a_small_write_or_a_pruning_has_that_change(run):
    ranks = run("writes_now_and_then", (0, 0, 1))
    common(ranks, "losses")
    assert common(ranks, "biases") == pytest.approx([7, 8, 9, 10], abs=0.1)


def test_a_compiled_training_step_is_averaged(run):
    ranks = run("compiled_step")
    assert ranks[0].result["averaged"] > 10
    common(ranks, "loss")


def test_a_pause_between_the_forward_and_the_backward_pass_does_no_harm(run):
    ranks = run("looks_before_the_backward_pass")
    assert ranks[0].result["pauses"] == 5
    plain = run("looks_before_the_backward_pass", link=None)[0]
    assert common(ranks, "loss") < 1.1 * plain.result["loss"]


def test_a_compiled_model_gets_the_mean_and_no_further_graphs(run):
    ranks = run("compiled")
    common(ranks, "loss")
    assert common(ranks, "graphs") == run("compiled", link=None)[0].result["graphs"]


def test_a_lost_rank_is_named_and_costs_no_checkpoint(run, tmp_path):
    first, _ = run("is_killed_in_a_pause")
    assert (tmp_path / "saved.pt").exists()
    assert first.code == 1
    assert "rank 0 evaluates or saves its own replica" in first.output
    assert "rank 1 was killed or has crashed" in first.output


def test_the_saved_optimizer_state_suits_exact_steps(run):
    ranks = run("resumes")
    assert max(common(ranks, "after")) < 1.1 * common(ranks, "before")


def test_a_failed_assertion_is_explained(run):
    _, second = run("asserts_equal_averages")
    assert second.code == 1
    assert "such as a moving average" in second.output
