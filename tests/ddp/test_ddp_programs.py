"""DDP programs on real ranks get DDP's result through `-m lasgd.ddp`, or a clear error."""

import re
from pathlib import Path

import pytest

from function_runs import FAST, SLOW, TIMEOUT_S, Rank, run_program
from lasgd.records.folder.progress import read_state, read_status
from simulated_devices import needs_simulated_device
from two_hosts import two_hosts

pytestmark = [pytest.mark.processes, pytest.mark.linux, pytest.mark.slow, pytest.mark.smoke]
pytestmark.append(pytest.mark.timeout(900))

PROGRAMS = str(Path(__file__).parents[1] / "support" / "ddp_programs.py")


@pytest.fixture
def run(tmp_path_factory):
    """Runs a program on ranks with these `machines`. A `link` of None means PyTorch's DDP."""

    def run(name, link=SLOW, machines=(0, 1), awaited=None, **variables) -> list[Rank]:
        folder = tmp_path_factory.mktemp(name)
        return run_program(PROGRAMS, name, folder, link, machines, awaited, **variables)

    return run


def assert_averaged(first: Rank, reference: Rank) -> None:
    assert first.result["loss"] < 1.05 * reference.result["loss"]
    assert first.result["random"] == reference.result["random"]  # the seeds are the program's
    assert "averaging in the background" in first.output
    assert not re.search("exact DDP|with gradients of", first.output)


@pytest.mark.parametrize(
    "name",
    [
        "plain",
        "sgd_with_batch_norm",
        "compiled",
        "static_graph",
        "unused_parameters",
        "one_rank_overflows",
        "second_training",
        "second_optimizer",
        "chained_wrappers",
        "optimizer_subclass",
        "skipped_update",
        "container",
        "wrapper_freed_on_one_rank",
    ],
)
def test_a_program_is_averaged_on_a_slow_link_and_has_the_quality_of_ddp(run, name):
    first, second = run(name)
    assert_averaged(first, run(name, None)[0])
    assert first.result["loss"] == second.result["loss"]


def test_a_moving_average_that_a_rank_swaps_in_stays_its_own_and_has_the_quality_of_ddp(run):
    name = "accumulation_clipping_and_moving_average"
    first, second = run(name)
    reference = run(name, None)[0]
    assert_averaged(first, reference)
    assert second.result["loss"] < 1.05 * reference.result["loss"]
    assert first.result["digest"] != second.result["digest"]


def test_a_second_training_is_averaged_as_soon_as_the_first(run):
    stats = run("second_training")[0].result["stats"]
    first, both = (each["lasgd/steps"] - each["lasgd/averaged_steps"] for each in stats)
    assert both == 2 * first


def test_the_last_line_names_a_slow_rank_which_costs_no_quality(run):
    first, _ = run("slow_rank")
    assert_averaged(first, run("plain", None)[0])
    expected = r"lasgd: 200 steps took .* instead of about .* 12\d.\d ms .* Rank 1 was slower .*"
    assert re.match(expected, first.output.splitlines()[-1])
    assert "slower than the others, by 20.0 ms" in first.output


def test_the_time_that_ddp_waits_for_a_slow_rank_is_measured(run):
    fast, slow = (rank.result["stats"] for rank in run("slow_rank", "real", LASGD_DDP="exact"))
    assert fast["lasgd/waited_s"] - slow["lasgd/waited_s"] == pytest.approx(200 * 0.02, rel=0.5)


def test_learning_rates_that_differ_end_the_averaging_and_all_ranks_use_those_of_rank_0(run):
    first, second = run("own_learning_rate")
    assert second.result["loss"] < 1.05 * run("plain", None)[0].result["loss"]
    assert first.output.count("values of 'lr' have come to differ") == 1
    assert second.result["rates"] == pytest.approx(first.result["rates"])
    assert first.result["digest"] == second.result["digest"]


@pytest.mark.parametrize("machines", [(0, 1), (0, 0, 1, 1)])
def test_parameters_without_an_optimizer_are_no_obstacle(run, machines):
    first, *_ = run("head_first", machines=machines)
    assert_averaged(first, run("head_first", None, machines)[0])
    assert first.result["stats"]["lasgd/is_averaging"]


def test_a_program_may_rename_and_unfreeze_parameters_and_drop_buffers(run):
    first, *_ = run("renamed_and_frozen", machines=(0, 0, 1, 1))
    assert_averaged(first, run("renamed_and_frozen", None, (0, 0, 1, 1))[0])


def test_a_parameter_that_ddp_does_not_synchronize_is_left_as_it_is(run):
    ranks = run("parameter_outside_the_wrapper")
    references = run("parameter_outside_the_wrapper", None)
    assert_averaged(ranks[0], references[0])
    assert [rank.result["own"] for rank in ranks] == [rank.result["own"] for rank in references]


def test_buffers_get_what_ddp_gives_them(run):
    ranks = run("buffers")
    assert [rank.result["total"] for rank in ranks] == [60, 61]
    assert "such as 'total', have come to differ" in ranks[0].output


def test_averaging_begins_soon_after_the_link_has_become_slow(run):
    first, _ = run("link_becomes_slow", FAST)
    assert "would save little" in first.output
    assert 140 < first.result["stats"]["lasgd/averaged_steps"] < 150
    assert first.result["loss"] < 1.05 * run("plain", None)[0].result["loss"]


def test_averaging_that_is_no_faster_ends_with_equal_weights(run):
    first, second = run("short", AVERAGING_S="0.2")
    assert re.search("continuing as .* bits.*averaged steps were no faster", first.output)
    assert first.result == second.result


def test_fixed_shards_of_a_small_data_set_are_no_unlike_data(run):
    first, _ = run("small_data_set")
    assert "196 were averaged" in first.output


def test_a_silent_rank_is_reported_and_the_run_goes_on(run):
    first, second = run("pause_with_the_interpreter_lock")
    assert_averaged(first, run("plain", None)[0])
    assert re.search("rank 0 has not responded for 2 s.* 1800 s\n.*rank 0 responds", second.output)
    assert "respond" not in first.output


def test_a_run_can_be_watched_and_its_mean_model_is_identical_on_all_ranks(run, tmp_path):
    first, second = run("watched", LASGD_RUN=str(tmp_path / "run"))
    assert first.result["mean"] == second.result["mean"]
    biases = first.result["bias"], second.result["bias"]
    assert biases[0] != biases[1] and first.result["mean_bias"] == pytest.approx(sum(biases) / 2)

    stats = first.result["stats"]
    assert stats.pop("lasgd/compressed_steps") == 0
    assert all(isinstance(value, int | float) and value > 0 for value in stats.values()), stats
    assert stats["lasgd/saved_s"] == pytest.approx(0.13 * stats["lasgd/averaged_steps"], rel=0.1)
    assert read_status(tmp_path / "run") == "finished"
    assert read_state(tmp_path / "run")["steps"] == 150  # pyright: ignore
    assert list((tmp_path / "run" / "tensorboard").iterdir())


def test_a_run_folder_that_cannot_be_written_costs_one_warning(run):
    first, _ = run("plain", LASGD_RUN="/dev/null/run")
    assert_averaged(first, run("plain", None)[0])
    assert first.output.count("/dev/null/run") == 1
    assert "nothing is recorded in LASGD_RUN: /dev/null/run cannot be used" in first.output


def test_one_switch_leaves_the_optimizer_as_it_is(run):
    first, _ = run("plain", LASGD_OPTIMIZER_FAMILY="unchanged")
    assert first.output.splitlines()[1].endswith("AdamW with your hyperparameters")


@pytest.mark.parametrize("machines", [(0, 0, 1, 1), (0, 0, 1)])
def test_the_ranks_of_a_machine_stay_identical(run, machines):
    ranks = run("plain", machines=machines)
    assert_averaged(ranks[0], run("plain", None, machines)[0])
    digests = [rank.result["digest"] for rank in ranks]
    assert len(set(digests)) == 1


def test_the_ranks_of_a_machine_stay_identical_with_clipping_and_a_clamp(run):
    ranks = run("clipped_sgd_with_a_clamp", machines=(0, 0, 1, 1))
    assert_averaged(ranks[0], run("clipped_sgd_with_a_clamp", None, (0, 0, 1, 1))[0])
    assert ranks[0].result["digest"] == ranks[1].result["digest"]


def test_a_named_family_is_averaged_and_the_run_prints_its_rule(run):
    first, _ = run("unknown_optimizer", LASGD_OPTIMIZER_FAMILY="adam")
    assert_averaged(first, run("unknown_optimizer", None)[0])
    assert "Adamax with lr x 0.648, betas (0.9, 0.999) -> (0.5, 0.999)" in first.output


def test_averaging_can_be_forced_on_one_machine(run):
    first, _ = run("plain", FAST, (0, 0), LASGD_DDP="averaging")
    assert_averaged(first, run("plain", None)[0])


def test_a_gan_learns_although_averaging_begins_within_an_iteration(run):
    first, _ = run("gan", "1.5e5")  # the second pass decides
    assert first.result["error"] < 0.2
    assert "were averaged" in first.output


def test_a_frozen_base_is_not_sent(run):
    assert run("frozen_base")[0].result["bytes"] < 10_000


@needs_simulated_device
def test_a_step_on_cuda_does_not_synchronize_and_the_memory_is_released(run):
    first, _ = run("on_simulated_cuda")
    assert first.result == {"synchronizations": [], "hazards": [], "kept_bytes": 0}
    assert "80 were averaged" in first.output


def test_a_node_has_the_timeout_of_the_program(run):
    for rank in run("long_evaluation", machines=(0, 0, 1, 1)):
        assert rank.result and "continuing as" not in rank.output


def test_a_node_of_one_rank_creates_no_process_group(run):
    first, _ = run("like_trainer", LASGD_DDP="averaging")
    assert first.result == {"groups": 1}
    assert "20 were averaged" in first.output


def test_a_deleted_model_is_freed_and_its_rounds_end(run):
    result = run("deleted")[0].result
    assert result["is_freed"]
    assert "lasgd-communicator" not in result["threads"]


@pytest.mark.parametrize(
    ("name", "options", "reason"),
    [
        ("sgd_with_batch_norm", {"link": FAST, "machines": (0, 1, 2)}, "would save little"),
        ("plain", {"LASGD_DDP": "exact"}, 'the mode is "exact"'),
        ("plain", {"machines": (0, 0)}, "on one machine"),
        ("sharded_optimizer", {"link": FAST, "LASGD_DDP": "averaging"}, "ZeroRedundancyOptimizer"),
        ("unknown_optimizer", {"link": FAST}, "would save little"),
        ("own_hook", {}, "communication hook"),
        ("own_hook", {"LASGD_DDP": "compressed"}, "communication hook"),
        ("uneven_inputs", {"link": FAST}, "would save little"),
    ],
)
def test_an_exact_run_is_bit_identical_to_ddp_and_says_why(run, name, options, reason):
    ranks = run(name, **options)
    references = run(name, None, options.get("machines", (0, 1)))
    assert [rank.result for rank in ranks] == [rank.result for rank in references]
    (line,) = re.findall("using exact DDP, because .*", ranks[0].output)
    assert reason in line


@pytest.mark.parametrize(
    ("name", "options", "reason"),
    [
        ("sharded_optimizer", {}, "ZeroRedundancyOptimizer"),
        ("communicating_optimizer", {}, "communicates in its step"),
        ("unknown_optimizer", {"machines": (0, 0, 1, 2)}, "LASGD_OPTIMIZER_FAMILY=Adamax=FAMILY"),
        ("foreign_optimizer", {"link": "1e5"}, "no torch.optim.Optimizer"),
        ("uneven_inputs", {}, "uneven inputs"),
    ],
)
def test_a_program_that_cannot_be_averaged_gets_compressed_gradients(run, name, options, reason):
    first, *others = run(name, **options)
    reference = run(name, None, options.get("machines", (0, 1)))[0]
    assert all(other.result == first.result for other in others)
    assert first.result["loss"] < 1.05 * reference.result["loss"]
    assert first.result["random"] == reference.result["random"]
    (line,) = re.findall("using .*", first.output)
    assert "with gradients of 4.5 bits" in line and reason in line


@pytest.mark.parametrize("machines", [(0, 1), (0, 0, 1, 1)])
def test_unlike_data_continues_with_one_gradient(run, machines):
    ranks = run("unlike_data", machines=machines)
    assert ranks[0].result == ranks[-1].result
    assert ranks[0].result["loss"] < 1.05 * run("unlike_data", None, machines)[0].result["loss"]
    assert re.search("continuing as .* bits.*same direction\n.*unlike data", ranks[0].output)


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("skipped_step", "continuing as .* bits.*keep skipping optimizer steps"),
        ("skipped_step_with_state_in_groups", "continuing as .* bits.*keep skipping"),
        ("optimizer_that_communicates_later", "continuing as .* bits.*communicates"),
        ("manual_updates", "continuing as .* bits.*no optimizer has stepped"),
        (
            "body_updated_by_hand",
            "continuing as .* bits.*frozen weights have come to differ",
        ),
        ("master_copy_of_one_layer", "using DDP with gradients.*master copies"),
        (
            "unlike_data_with_an_unused_head",
            "continuing as .* bits.*same direction\n.*unlike data",
        ),
        ("exact_beside_another_wrapper", "All were exact"),
    ],
)
def test_ranks_that_must_not_be_averaged_end_with_equal_weights(run, name, message):
    first, second = run(name)
    assert first.result == second.result
    assert re.search(message, first.output)


def test_averaging_begins_again_when_the_data_has_become_alike(run):
    first, _ = run("unlike_data_at_first")
    switches = re.findall("averaging in|continuing as", first.output)
    assert switches == ["averaging in", "continuing as", "averaging in"]


def test_ranks_that_resume_from_different_checkpoints_stop_after_one_step(run):
    for rank in run("other_checkpoint"):
        assert rank.code == 1 and "step 1 done" not in rank.output
        assert re.search("rank 0 begins after 50 steps.* rank 1 without optimizer", rank.output)


def test_ctrl_c_is_called_ctrl_c(run):
    first, second = run("interrupted")
    assert "Ctrl-C has stopped rank 1" in first.output
    assert "decided differently" not in first.output + second.output


def test_ranks_that_resume_from_their_own_replicas_become_equal_in_an_exact_run(run):
    first, second = run("resumed_from_own_replica", FAST)
    assert first.result == second.result


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("stops_early", "rank 0 continues to train, but rank 1 has ended"),
        ("stops_early_at_barrier", "rank 1 waits in a collective that rank 0 has not called"),
        ("stops_early_and_trains_again", "rank 1 creates a new wrapper"),
        ("resumed_on_rank_0_alone", "start them with `lasgd run --sync FOLDER`"),
        ("other_model", "disagree on the model"),
        ("other_family", "rank 0 has adamw, and rank 1 has lion"),
        ("unfit_family", "rank 1: the optimizer family 'adam' does not fit SGD"),
        ("other_version", "disagree on the version of lasgd"),
    ],
)
def test_ranks_that_differ_all_stop_with_the_cause(run, name, message):
    ranks = run(name)
    for rank in ranks:
        assert rank.code == 1, rank.output
        assert message in rank.output
    assert "Traceback" not in ranks[0].output


@pytest.mark.parametrize(
    ("name", "link", "message"),
    [
        ("killed", SLOW, "rank 1 was killed"),
        ("killed", FAST, "rank 1 was killed"),
        ("frozen", SLOW, "rank 1 has not responded for 5 s"),
        ("frozen_in_collective", FAST, "rank 1 has not responded for 5 s"),
        ("rank_without_lasgd", SLOW, "rank 1 uses PyTorch's DistributedDataParallel"),
    ],
)
def test_a_missing_rank_is_named(run, name, link, message):
    (first,) = run(name, link, awaited=1, LASGD_DDP_TIMEOUT_S="5")
    assert first.code == 1, first.output
    assert message in first.output


def test_the_exit_code_is_that_of_the_program(run):
    assert [rank.code for rank in run("exits")] == [7, 7]


@pytest.mark.root
def test_torchrun_on_two_hosts_needs_no_further_setting(tmp_path):
    with two_hosts(tmp_path) as both:
        processes = []
        for index, host in enumerate(both.hosts):
            options = f"--nnodes 2 --node-rank {index} --master-addr {both.hosts[0].name}".split()
            command = [
                "-m",
                "torch.distributed.run",
                *options,
                "-m",
                "lasgd.ddp",
                PROGRAMS,
                "plain",
            ]
            variables = both._network.environment(index)  # which DDP needs on such hosts too
            processes.append(
                host.start(*command, **variables, INIT_METHOD="env://", LASGD_DDP="averaging")
            )
        for host, process in zip(both.hosts, processes, strict=True):
            assert process.wait(TIMEOUT_S) == 0, host.said
            assert "200 were averaged" in host.said
