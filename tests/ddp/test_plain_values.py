"""A program that reads or writes its weights, shards or gradients gets the plain values."""

import importlib.util
import re
import statistics
from pathlib import Path

import pytest

from function_runs import MODERATE, SLOW, Rank, on_simulated_cuda, run_program

pytestmark = [pytest.mark.processes, pytest.mark.linux, pytest.mark.slow, pytest.mark.timeout(900)]
needs_deepspeed = pytest.mark.skipif(
    not importlib.util.find_spec("deepspeed"), reason="DeepSpeed is not installed"
)
smoke = pytest.mark.smoke

PROGRAMS = Path(__file__).parents[1] / "support" / "plain_value_programs.py"
ONE_EACH = (0, 1)
TWO_EACH = (0, 0, 1, 1)
on_both_layouts = pytest.mark.parametrize(
    "machines", [pytest.param(ONE_EACH, marks=smoke, id="1"), pytest.param(TWO_EACH, id="2")]
)


@pytest.fixture
def run(tmp_path):
    """Runs a program. A `link` of None means the plain program."""

    def run(name, link=SLOW, machines=ONE_EACH, **variables) -> list[Rank]:
        return run_program(PROGRAMS, name, tmp_path, link, machines, **variables)

    return run


# Computing with shards


@pytest.mark.parametrize(
    ("machines", "variables"),
    [pytest.param(ONE_EACH, {}, marks=smoke), (TWO_EACH, {}), ((0, 1, 2, 3), {"IS_HYBRID": "1"})],
)
def test_a_sum_of_shards_and_an_export_have_the_plain_value(run, machines, variables):
    plain = run("sums_of_shards", None, machines, **variables)[0].result
    for rank in run("sums_of_shards", MODERATE, machines, **variables):
        assert "each machine holds" in rank.output or len(machines) == 4
        assert rank.result["exports"] == plain["exports"]
        for name, value in plain["sums"].items():
            assert rank.result["sums"][name] == pytest.approx(value, rel=1e-5), name


@on_both_layouts
def test_any_other_collective_of_shards_stops_with_the_remedy(run, machines):
    for rank in run("other_collectives_of_shards", MODERATE, machines):
        assert [name for name, error in rank.result.items() if "LASGD_DDP=off" not in error] == []


@pytest.mark.parametrize("variables", [{}, {"ON_ALL_RANKS": "1"}])
def test_a_logged_statistic_of_shards_changes_no_other_sum(run, variables):
    for rank in run("logged_shards", **variables):
        assert rank.result["counts"] == [96] and rank.result["averaged"]


def test_taking_the_address_of_a_shard_reads_no_values(run):
    assert [rank.result for rank in run("addresses_of_unallocated_shards")] == [{"address": 0}] * 2


@pytest.mark.parametrize("interval", [pytest.param("25", marks=smoke), "5"])
def test_an_untraceable_sum_of_shards_stops_before_its_first_use(run, interval):
    for rank in run("reads_shards_now_and_then", SUMS_IT="1", READS_EVERY=interval):
        assert rank.code == 1 and "a sum of Python numbers that lasgd cannot trace" in rank.output
        assert "has summed" not in rank.output


def test_a_program_whose_readings_lose_their_mark_gets_one_model_and_may_sum_its_loss(run):
    first, second = run("reads_shards_now_and_then")
    assert first.output.count("with float(), NumPy or compiled code") == 1
    assert first.result == second.result


def test_a_sum_of_norms_from_several_averaged_steps_is_right(run):
    for rank in run("accumulates_norms_of_shards"):
        assert rank.result["ratios"] == pytest.approx([1] * 8) and rank.result["averaged"] > 70


@on_both_layouts
def test_no_value_is_changed_or_stopped_because_it_equals_a_number_from_shards(run, machines):
    for rank in run("ordinary_readers", machines=machines):
        assert (rank.result["changed"], rank.result["sums"]) == (0, 240)
        assert rank.result["averaged"] > 50


@smoke
def test_pytorch_still_recognizes_its_constructors_and_loads_a_marked_number(run):
    expected = {"device": "meta", "sums": [2, 2], "is_scaled": True}
    expected |= {"is_saved": True, "is_dumped": True}
    assert [rank.result for rank in run("uses_constructors", MODERATE)] == [expected] * 2


def test_compiled_and_fused_optimizers_on_shards_have_the_plain_loss_and_graphs(run):
    plain = run("optimizers_on_shards", None)[0].result
    for name, own in run("optimizers_on_shards", MODERATE)[0].result.items():
        assert own["loss"] == pytest.approx(plain[name]["loss"], rel=1e-4)
        assert own["graphs"] <= plain[name]["graphs"]


# Writes


@on_both_layouts
def test_frozen_weights_and_subclasses_are_made_equal_and_ignored_ones_are_not(run, machines):
    results = [rank.result for rank in run("unusual_weights", MODERATE, machines)]
    assert [each["experts"] for each in results] == list(range(len(machines)))
    assert results[0]["shards"] == results[len(machines) // 2]["shards"]


@on_both_layouts
@pytest.mark.parametrize("mode", ["exact", "averaging"])
def test_what_rank_0_distributes_reaches_all_machines_at_once(run, machines, mode):
    plain = run("late_writes", None, machines)[0].result
    for rank in run("late_writes", SLOW, machines, LASGD_DDP=mode):
        assert rank.result["digests"] == plain["digests"]
        assert "without LASGD" not in rank.output


@pytest.mark.parametrize(
    ("machines", "variables"),
    [
        pytest.param(ONE_EACH, {"LASGD_DDP": "exact"}, marks=smoke),
        (TWO_EACH, {"LASGD_DDP": "averaging", "IS_FROZEN": "1"}),
    ],
)
def test_one_element_in_which_the_machines_should_not_differ_is_repaired(run, machines, variables):
    ranks = run("unseen_write", SLOW, machines, **variables)
    assert len({rank.result["written"] for rank in ranks}) == 1
    assert ranks[0].output.count("have come to differ") == 1


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("projected_weights", "distributes tensors from its first rank"),
        ("rolls_back_to_own_replica", "the weights of the ranks differ"),
        ("without_a_matrix", "continuing as .*no dense gradient in common"),
    ],
)
def test_a_program_that_must_not_be_averaged_ends_with_one_model(run, name, message):
    first, second = run(name)
    assert first.result["digest"] == second.result["digest"]
    assert re.search(message, first.output)


@needs_deepspeed
@pytest.mark.parametrize(
    ("machines", "mode"),
    [
        pytest.param(ONE_EACH, "averaging", marks=smoke),
        (ONE_EACH, "exact"),
        (TWO_EACH, "averaging"),
    ],
)
def test_gathered_writes_and_client_states_reach_the_same_ranks_as_under_zero(run, machines, mode):
    plain = run("zero_writes", None, machines)
    ranks = run("zero_writes", SLOW, machines, LASGD_DDP=mode)
    assert [rank.result for rank in ranks] == [rank.result for rank in plain]


@needs_deepspeed
def test_only_one_machine_writes_to_node_local_storage_that_is_shared(run):
    first, second = run("zero_shared_node_local_storage", LASGD_DDP="averaging")
    assert first.result["saved"] == first.result["digest"] == second.result["digest"]
    assert (first.result["rank"], second.result["rank"]) == (0, 1)


# A return to the safe state


@pytest.mark.parametrize("optimizer", [pytest.param("Adagrad", marks=smoke), "AdamW"])
def test_a_return_to_the_safe_state_keeps_the_state_of_the_optimizer(run, optimizer):
    first, second = run("returns_to_exact_steps", OPTIMIZER=optimizer)
    assert "continuing as" in first.output
    assert first.result["steps"] == [306]
    assert first.result["state"] == second.result["state"]
    assert first.result["loss"] < 1.1 * first.result["before"]


# Decisions on the gradient's norm


@pytest.mark.parametrize(
    "variables", [pytest.param({}, marks=smoke), {"IS_SHARDED": "1"}, {"IN_TWO_CALLS": "1"}]
)
def test_clipping_returns_a_norm_of_the_plain_size(run, variables):
    plain = run("skips_by_norm", None, **variables)[0].result
    own = run("skips_by_norm", **variables)[0].result
    assert own["averaged"] > 120
    # A local norm is 1.4 times as large.
    ratio = statistics.median(own["norms"]) / statistics.median(plain["norms"])
    assert ratio == pytest.approx(1, abs=0.15)


@pytest.mark.parametrize(
    ("machines", "variables"),
    [
        on_simulated_cuda((0, 0, 1)),
        (ONE_EACH, {"IN_TWO_CALLS": "1"}),
        (ONE_EACH, {"HAS_SCALER": "1"}),
        ((0, 0, 1, 1), {"IS_SHARDED": "1"}),
    ],
)
def test_all_ranks_skip_the_step_in_which_one_has_a_bad_batch(run, machines, variables):
    for rank in run("skips_bad_batches", machines=machines, **variables):
        assert rank.result["skipped"] == [20, 30]
        assert rank.result["averaged"] > 25


@pytest.mark.parametrize("variables", [{}, {"HAS_SCALER": "1"}], ids=str)
def test_a_program_that_logs_its_norm_after_the_step_does_not_wait_for_it(run, variables):
    first, _ = run("logs_its_norm", **variables)
    assert first.result["averaged"] > 20
    assert "waits for the norms" not in first.output


def test_a_rank_that_leaves_out_its_clipping_does_not_block_the_others(run):
    first, _ = run("logs_its_norm", LEAVES_OUT="1")
    assert first.result["averaged"] > 20
    assert first.output.count("waits for the norms") == 1


@smoke
def test_a_program_that_skips_steps_by_its_own_norm_leaves_the_averaging(run):
    threshold = 1.05 * max(run("skips_by_norm", None, BY_HAND="1")[0].result["norms"])
    first, _ = run("skips_by_norm", BY_HAND="1", THRESHOLD=str(threshold))
    assert "without their optimizer step" in first.output
    assert first.output.count("averaging in the background") == 1


@pytest.mark.parametrize(
    ("kind", "message"),
    [
        pytest.param("skipped", "collective", marks=smoke),
        pytest.param("alone", "rank 1 waits in a collective that rank 0 has not", marks=smoke),
        ("other name", "rank 1 has called allreduce"),
        ("other group", "wait for each other in different process groups"),
    ],
)
def test_ranks_in_different_collectives_are_named(run, kind, message):
    for rank in run("mismatched_collectives", KIND=kind):
        assert rank.code == 1 and message in rank.output and "LASGD_DDP=compressed" in rank.output


def test_messages_and_a_slow_rank_are_no_mismatch(run):
    assert all(rank.result for rank in run("mismatched_collectives", KIND="none"))


# Objects that the program replaces


def test_an_optimizer_that_is_regrouped_or_initialized_again_is_averaged(run):
    first, second = (rank.result for rank in run("rebuilds_its_optimizer"))
    assert first["digest"] == second["digest"]
    assert first["loss"][-1] < first["loss"][0]
    assert first["averaged"][-1] > 100


@pytest.mark.parametrize("variables", [{}, {"IS_SHARDED": "1"}], ids=str)
def test_the_weights_that_a_new_optimizer_leaves_out_become_equal(run, variables):
    first, second = (rank.result for rank in run("goes_on_with_its_head", **variables))
    assert first["digest"] == second["digest"]
    assert first["averaged"] > 45


@pytest.mark.parametrize(
    ("machines", "variables"),
    [pytest.param(ONE_EACH, {"ON_FIRST_MACHINE": "1"}, marks=smoke), (TWO_EACH, {})],
)
def test_shards_that_a_load_has_assigned_are_averaged(run, machines, variables):
    ranks = run("assigns_trained_weights", machines=machines, **variables)
    before, _, after = ranks[0].result.values()
    for rank in ranks:
        assert rank.result["loaded"]["digest"] == before["digest"]
        assert rank.result["after"]["digest"] == after["digest"]
    assert after["loss"] < before["loss"]
    assert after["averaged"] > before["averaged"] + 60
    assert "come to differ" not in ranks[0].output


@needs_deepspeed
def test_the_collectives_of_zero_are_not_taken_for_those_of_a_program_with_fsdp(run):
    first, second = (rank.result for rank in run("zero_beside_fsdp", MODERATE))
    assert first["digest"] == second["digest"]
    assert first["ranks"] == 2


# Unusual ways to call and to step


@on_both_layouts
def test_a_registered_forward_method_trains_and_evaluates_one_model(run, machines):
    first, *others = (rank.result for rank in run("calls_a_registered_method", machines=machines))
    assert all(other["losses"] == first["losses"] for other in others)
    untrained, earlier, later = first["losses"]
    assert later < 0.95 * earlier < 0.9 * untrained
    assert first["averaged"] > 30


def test_optimizers_that_step_within_the_backward_pass_are_averaged(run):
    first, second = (rank.result for rank in run("steps_within_the_backward_pass"))
    assert first["digest"] == second["digest"]
    assert first["averaged"] > 55
    assert first["loss"] < 1.1 * run("steps_within_the_backward_pass", None)[0].result["loss"]


def test_a_wrapper_that_has_averaged_before_a_sharded_model_appeared_becomes_equal(run):
    first, second = run("ddp_head_on_a_sharded_body")
    assert first.result["digest"] == second.result["digest"]
    assert "the weights of the ranks differ" not in first.output


# Programs with several phases


@pytest.mark.parametrize(
    "variables",
    [
        pytest.param({"PHASE": "LBFGS"}, marks=smoke),
        {"PHASE": "LBFGS", "FINDS_UNUSED": "1"},
        {"PHASE": "a sharded optimizer"},
        {"PHASE": "optimizers in turns"},
        {"PHASE": "three steps"},
        {"PHASE": "join"},
        {"PHASE": "a hook"},
    ],
    ids=str,
)
def test_a_second_phase_ends_with_one_model(run, variables):
    results = [rank.result for rank in run("second_phase", machines=(0, 0, 1), **variables)]
    plain = run("second_phase", None, (0, 0, 1), **variables)[0].result
    assert len({each["digest"] for each in results}) == 1
    assert results[0]["averaged"] > 30
    assert results[0]["loss"] < 1.1 * plain["loss"]


def test_a_wrapper_without_further_passes_becomes_equal_too(run):
    first, second = (rank.result for rank in run("leaves_one_wrapper_idle"))
    assert first["digest"] == second["digest"]
    assert first["averaged"] > 30
