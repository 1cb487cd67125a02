"""FSDP2 and DeepSpeed programs get their own result through `-m lasgd.ddp`, or a clear message."""

import functools
import importlib.util
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from function_runs import FAST, MODERATE, SLOW, Rank, run_program

pytestmark = [pytest.mark.processes, pytest.mark.linux, pytest.mark.slow, pytest.mark.timeout(900)]
needs_deepspeed = pytest.mark.skipif(
    not importlib.util.find_spec("deepspeed"), reason="DeepSpeed is not installed"
)
smoke = pytest.mark.smoke

needs_spmd_types = pytest.mark.skipif(
    not importlib.util.find_spec("spmd_types"), reason="spmd_types is not installed"
)

PROGRAMS = Path(__file__).parents[1] / "support" / "sharded_programs.py"
FIRST_LINE = "lasgd: each machine holds one replica of the model, sharded over its 2 ranks"
FALLBACK = "continuing as hybrid sharding with gradients of 4.5 bits"


@pytest.fixture
def run(tmp_path):
    """Runs a program on two machines of two ranks. A `link` of None means the plain program."""

    def run(name, link=SLOW, machines=(0, 0, 1, 1), **variables) -> list[Rank]:
        return run_program(PROGRAMS, name, tmp_path, link, machines, **variables)

    return run


def assert_as_good(own: dict, plain: dict) -> None:
    assert own["loss"] < 1.08 * plain["loss"]


def assert_replicas_equal(ranks: list[Rank]) -> None:
    assert len({rank.result["digest"] for rank in ranks}) == 1


# FSDP2


@pytest.mark.parametrize(
    "name",
    [
        pytest.param("fsdp", marks=smoke),
        "own_mesh_and_options",
        "accumulation_and_recomputation",
        "adapters",
        "skipping_rank",
        "muon",
        pytest.param("named_dimensions", marks=needs_spmd_types),
    ],
)
def test_every_rank_averages_its_shards_and_the_model_is_as_good_as_the_plain_one(run, name):
    # The adapters' gradients are so small that their wait would be noticed only late.
    ranks = run(name, LASGD_DDP="averaging" if name == "adapters" else "auto")
    assert_as_good(ranks[0].result, run(name, None)[0].result)
    assert ranks[0].output.startswith(FIRST_LINE) and "exact" not in ranks[0].output
    assert all(rank.result["averaged"] > 60 and rank.result["sent"] for rank in ranks)


@pytest.mark.parametrize(
    "name",
    [
        pytest.param("accumulation_and_recomputation", marks=smoke),
        "own_mesh_and_options",
        "meta_device_and_own_seeds",
        "adapters",
    ],
)
def test_in_exact_steps_the_replicas_stay_equal_and_have_the_plain_loss(run, name):
    ranks = run(name, MODERATE, STEPS="30")
    assert_replicas_equal(ranks)
    assert ranks[0].result["averaged"] == 0 and "have come to differ" not in ranks[0].output
    if "own_seeds" not in name:  # which draws other weights for other shards
        tolerance = 1e-2 if "options" in name else 1e-4  # bf16
        plain = run(name, None, STEPS="30")[0].result
        assert ranks[0].result["loss"] == pytest.approx(plain["loss"], rel=tolerance)


def test_the_changed_line_needs_no_launcher_and_a_machine_may_have_one_rank(run):
    first, _ = run("changed_line", None, (0, 1), LASGD_DDP="averaging")
    assert first.result["averaged"] == 150 and "on its only rank" in first.output


@pytest.mark.parametrize("machines", [(0, 1), (0, 0, 1, 1)])
def test_a_divisor_of_the_gradients_refers_to_all_ranks(run, machines):
    own, plain = (run("summed_gradients", link, machines)[0].result for link in (MODERATE, None))
    assert own == pytest.approx(plain, rel=1e-5)


def test_the_first_machines_weights_reach_a_model_that_is_unsharded_before_its_forward_pass(run):
    assert_replicas_equal(run("prefetched", MODERATE))


@pytest.mark.parametrize("mode", ["exact", "averaging"])
def test_weights_that_rank_0_loads_reach_all_machines_at_any_time(run, mode):
    plain = run("loaded_on_rank_0", None)[0].result
    for rank in run("loaded_on_rank_0", LASGD_DDP=mode):
        assert rank.result["early_copy"] == plain["early_copy"]
        assert (rank.result["averaged"] > 140) == (mode == "averaging")
        assert_as_good(rank.result, plain)


def test_the_programs_own_hook_is_called_after_an_exact_all_reduce(run):
    ranks = run("own_hook")
    assert_replicas_equal(ranks)
    assert ranks[0].result["calls"] == 30 and "set_all_reduce_hook" in ranks[0].output


def test_all_machines_skip_a_step_in_which_one_overflows(run):
    ranks = run("one_machine_overflows")
    assert {rank.result["scale"] for rank in ranks} == {2.0**15} and ranks[0].result["averaged"]


@smoke
def test_a_fallback_within_an_accumulation_leaves_the_replicas_equal(run):
    ranks = run("skipping_machine")
    assert FALLBACK in ranks[0].output and "keep skipping" in ranks[0].output
    assert "have come to differ" not in ranks[0].output
    assert_replicas_equal(ranks)


def test_a_failure_in_the_rounds_of_any_column_is_noticed_by_all_ranks(run):
    first = run("failing_column")[0]
    assert FALLBACK in first.output and "averaging has stopped" in first.output
    assert first.output.count("averaging in the background") == 2


def test_unlike_data_ends_the_averaging(run):
    ranks = run("unlike_data")
    assert "the ranks have unlike data" in ranks[0].output
    assert_replicas_equal(ranks)


def test_a_killed_rank_ends_all_ranks(run):
    ranks = run("killed")
    assert [rank.code for rank in ranks] == [1, 1, 1, -signal.SIGKILL]
    assert "rank 2 has failed" in ranks[0].output


def test_running_out_of_memory_names_the_switch_that_leaves_the_program_as_it_is(run):
    assert "has caused the error, set LASGD_DDP=off" in run("out_of_memory")[0].output
    first = run("fsdp", STEPS="5", LASGD_DDP="off")[0]
    assert first.result == run("fsdp", None, STEPS="5")[0].result


@needs_spmd_types
@smoke
def test_named_dimensions_give_the_plain_loss_and_pass_the_programs_type_checks(run):
    first = run("named_dimensions", MODERATE, (0, 1), STEPS="5")[0]
    plain = run("named_dimensions", None, (0, 1), STEPS="5")[0]
    assert "each machine holds one replica" in first.output
    assert first.result["loss"] == pytest.approx(plain.result["loss"], rel=1e-4)


@pytest.mark.parametrize(
    ("name", "machines", "reason"),
    [
        pytest.param("fsdp", (0, 0, 1), "different numbers of ranks (2, 1)", marks=smoke),
        ("fsdp", (0, 0), "all ranks are on one machine"),
        ("tensor_parallel", (0, 1), "tensor or expert parallelism"),
        ("part_of_the_ranks", (0, 0, 1, 1), "spans only 2 of the 4 ranks"),
        pytest.param("zero_pipeline", (0, 1), "is a pipeline", marks=needs_deepspeed),
    ],
)
def test_another_program_runs_unchanged_and_says_why(run, name, machines, reason):
    first = run(name, SLOW, machines, STEPS="3")[0]
    assert first.output.count("training without LASGD") == 1 and reason in first.output
    assert first.result == run(name, None, machines, STEPS="3")[0].result


def test_attach_refuses_a_sharded_model_and_points_to_fully_shard(run):
    assert "use lasgd.fully_shard" in run("attached", None, (0,))[0].output


# DeepSpeed


@needs_deepspeed
def test_zero_is_averaged_with_every_stage_precision_and_kind_of_initialization(run):
    ranks = run("zero_variants")
    assert "exact" not in ranks[0].output and "have come to differ" not in ranks[0].output
    averaged = 0
    for name, plain in run("zero_variants", None)[0].result.items():
        if name == "reference":
            assert {rank.result[name]["digest"] for rank in ranks} == {plain["digest"]}
            continue
        for rank in (0, 3):
            own = ranks[rank].result[name]
            assert_as_good(own, plain)
            assert (own["samples"], own["skipped"]) == (plain["samples"], plain["skipped"]), name
        assert own["averaged"] > averaged + 120, name  # a new model is measured for some steps
        averaged = own["averaged"]
    rows = [row for rank in ranks for row in rank.result["zero.Init"]["rows"]]
    assert sorted(rows) == list(range(4 * 48))


@smoke
@needs_deepspeed
def test_exact_zero_has_equal_replicas_and_the_plain_loss(run):
    ranks = run("zero_variants", LASGD_DDP="exact", STEPS="10", STEP_S="0")
    for name, plain in run("zero_variants", None, STEPS="10")[0].result.items():
        assert len({rank.result[name]["digest"] for rank in ranks}) == 1, name
        tolerance = 2e-2 if "16" in name else 1e-4
        assert ranks[0].result[name]["loss"] == pytest.approx(plain["loss"], rel=tolerance), name


@needs_deepspeed
@pytest.mark.skipif(not shutil.which("c++"), reason="DeepSpeed needs a compiler for its optimizers")
def test_deepspeeds_own_optimizers_are_adapted(run):
    plain = run("zero_own_adam", None)[0].result
    first = run("zero_own_adam")[0]
    for name, own in first.result.items():
        assert_as_good(own, plain[name])
        assert f"steps {name} with lr x" in first.output


@pytest.mark.parametrize("name", ["fsdp", pytest.param("zero2", marks=needs_deepspeed)])
def test_a_program_is_left_untouched_on_a_fast_link(run, name):
    first = run(name, FAST, STEPS="5")[0]
    assert "the link is fast" in first.output
    assert first.result == run(name, None, STEPS="5")[0].result


@smoke
@needs_deepspeed
def test_zero_falls_back_to_equal_replicas_on_unlike_data(run):
    ranks = run("zero_unlike_data")
    assert FALLBACK in ranks[0].output
    assert_replicas_equal(ranks)


@needs_deepspeed
def test_weights_that_rank_0_loads_during_zero_3_reach_all_machines(run):
    ranks = run("zero_loaded_on_rank_0", LASGD_DDP="averaging")
    assert ranks[0].result["averaged"] > 0
    assert ranks[0].result["trained"] == ranks[2].result["trained"] != ranks[2].result["digest"]
    assert_replicas_equal(ranks)


# Checkpoints


def test_the_process_of_async_save_writes_the_model_that_all_ranks_see(run):
    ranks = run("saved_by_a_process", LASGD_DDP="averaging", MASTER_ADDR="127.0.0.1")
    assert [rank.result["is_own"] for rank in ranks] == [True] * 4


@needs_deepspeed
def test_with_node_local_storage_each_machine_saves_and_loads_its_own_replica(run):
    for rank in run("zero_node_local_storage", LASGD_DDP="averaging"):
        assert rank.result["digest"] == rank.result["saved"]


def read_checkpoint(name: str, folder: Path) -> dict:
    if name == "zero_checkpoint":
        command = [sys.executable, folder / "zero_to_fp32.py", folder, folder.parent, "--tag=half"]
        subprocess.run(command, check=True, capture_output=True, timeout=120)
        return {"model": torch.load(folder.parent / "pytorch_model.bin")}
    from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

    dcp_to_torch_save(folder, folder.parent / "whole.pt")
    state = torch.load(folder.parent / "whole.pt")
    moments = {name: own["exp_avg"] for name, own in state["optimizer"]["state"].items()}
    return {"model": state["model"], "moments": moments}


@pytest.mark.parametrize(
    ("name", "stage", "folder"),
    [
        ("fsdp_checkpoint", "", "saved0"),
        pytest.param("fsdp_checkpoint", "", "saved{machine}", marks=smoke),
        pytest.param("zero_checkpoint", "2", "saved0", marks=needs_deepspeed),
        pytest.param("zero_checkpoint", "3", "saved{machine}", marks=needs_deepspeed),
    ],
)
def test_a_checkpoint_holds_the_mean_with_the_first_machines_moments_and_a_killed_run_resumes(
    run, tmp_path, name, stage, folder
):
    run = functools.partial(run, name, STAGE=stage, FOLDER=folder)
    assert {rank.code for rank in run()} == {-signal.SIGKILL}
    first, other = (torch.load(tmp_path / f"state-{rank}.pt") for rank in (0, 2))
    torch.testing.assert_close(read_checkpoint(name, tmp_path / "saved0"), first, rtol=0, atol=0)
    torch.testing.assert_close(other["model"], first["model"], rtol=0, atol=0)
    if name == "fsdp_checkpoint":  # zero_to_fp32.py reads only the weights
        assert not torch.equal(first["moments"]["0.weight"], other["moments"]["0.weight"])

    shutil.rmtree(tmp_path / "saved1", ignore_errors=True)
    shutil.copytree(tmp_path / "saved0", tmp_path / "saved1")
    resumed = run()[0].result
    assert 60 < resumed["averaged"] <= 75
    assert_as_good(resumed, run(None, FOLDER="absent", IS_UNINTERRUPTED="1")[0].result)


@pytest.mark.parametrize(("saving", "loading"), [(SLOW, None), (None, SLOW)])
def test_the_plain_program_loads_our_fsdp_checkpoint_and_the_reverse(run, saving, loading):
    run = functools.partial(run, "fsdp_checkpoint", FOLDER="saved")
    run(saving)
    assert_as_good(run(loading)[0].result, run(None, FOLDER="no", IS_UNINTERRUPTED="1")[0].result)


@needs_deepspeed
@pytest.mark.parametrize(("saving", "loading", "stage"), [(SLOW, None, "2"), (None, SLOW, "3")])
def test_a_zero_checkpoint_moves_between_the_plain_program_and_ours_as_a_universal_one(
    run, tmp_path, saving, loading, stage
):
    run = functools.partial(run, "zero_checkpoint", FOLDER="saved", STAGE=stage)
    run(saving)
    refused = run(loading)[0]
    assert refused.code == 1 and "ds_to_universal" in refused.output
    assert not loading or "If this has caused the error, set LASGD_DDP=off" in refused.output

    command = [sys.executable, "-m", "deepspeed.checkpoint.ds_to_universal"]
    command += ["--input_folder=saved/half", "--output_folder=universal/half"]
    command.append("--inject_missing_state")
    subprocess.run(command, cwd=tmp_path, check=True, timeout=300)
    resumed = run(loading, FOLDER="universal", IS_UNIVERSAL="1")[0].result
    assert_as_good(resumed, run(None, FOLDER="no", IS_UNINTERRUPTED="1")[0].result)


@pytest.mark.parametrize(
    "name", ["fsdp_resized", pytest.param("zero_resized", marks=needs_deepspeed)]
)
@pytest.mark.parametrize(
    "starts",
    [
        pytest.param(
            [((0, 0), "averaging"), ((0, 0, 1, 1), "averaging"), ((0, 0), "auto")],
            id="two ranks each",
        ),
        pytest.param(
            [((0, 1), "auto"), ((0, 1, 2), "averaging"), ((0,), "auto"), ((0, 1), "auto")],
            id="one rank each",
        ),
    ],
)
def test_a_checkpoint_resumes_on_another_number_of_machines_even_on_a_fast_link(run, name, starts):
    earlier: list[Rank] = []
    for machines, mode in starts:
        ranks = run(name, FAST, machines, LASGD_MAY_RESIZE="1", LASGD_DDP=mode, STEPS="12")
        for index, rank in enumerate(ranks):
            for variant, own in rank.result.items():
                saved = earlier[0].result[variant]["saved"] if earlier else None
                assert own["loaded"] == saved, (machines, variant)
                if earlier and variant == "stage 3":
                    local_rank = index % machines.count(0)
                    assert own["saver"] == (index if index < len(earlier) else local_rank)
        earlier = ranks
