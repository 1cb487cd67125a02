"""DDP programs on GPUs with NCCL if there are two, and otherwise on the simulated device."""

import re
from importlib.util import find_spec
from pathlib import Path

import pytest

import lasgd
from device_programs import Rank, has_gpus, run
from simulated_devices import needs_simulated_device

pytestmark = [pytest.mark.processes, pytest.mark.linux, pytest.mark.slow]

on_any_gpus = pytest.mark.gpu if has_gpus(2) else needs_simulated_device
smoke = pytest.mark.smoke


def assert_equal_means(first: Rank, second: Rank) -> None:
    means = first.result["means"], second.result["means"]
    rounds = means[0].keys() & means[1].keys()
    assert len(rounds) >= 8
    assert [means[0][each] for each in rounds] == [means[1][each] for each in rounds]
    assert first.result["hazards"] == second.result["hazards"] == []


@on_any_gpus
@pytest.mark.parametrize(
    ("wire", "place", "dtype"),
    [
        pytest.param("int8", "auto", "float32", marks=smoke),
        ("int8", "host", "bfloat16"),
        ("sparse", "auto", "bfloat16"),
        ("sparse", "host", "float32"),
        ("fp32", "device", "float32"),
    ],
)
def test_a_program_learns_and_says_where_its_averages_are(wire, place, dtype):
    ranks = run("trains", variables={"LASGD_WIRE": wire, "LASGD_AVERAGES_ON": place}, dtype=dtype)
    assert_equal_means(*ranks)
    for rank in ranks:
        assert rank.result["loss_ratio"] < 0.7
        assert rank.result["is_on_host"] == (place == "host")
        (line,) = [line for line in rank.output.splitlines() if "The averages take about" in line]
        assert line.startswith("lasgd: averaging in the background")
        assert line.endswith("MB on the host" if place == "host" else "MB on the GPU")


@on_any_gpus
@smoke
def test_a_captured_step_is_refused_while_averaging():
    for rank in run("captures", mode="averaging"):
        assert rank.code and "CUDA graph" in rank.output and "LASGD_DDP=exact" in rank.output


@on_any_gpus
def test_a_captured_step_keeps_an_exact_run_exact():
    first, second = run("captures", machines=(0, 0), mode="auto")
    assert first.result == second.result
    assert "using exact DDP, because the program captures" in first.output


@needs_simulated_device
@pytest.mark.parametrize(
    ("used_share", "is_on_host"), [pytest.param(0.5, False, marks=smoke), (0.97, True)]
)
def test_the_averages_take_ten_bytes_per_parameter_where_there_is_room(used_share, is_on_host):
    """24 GB for 400 M parameters are 60 bytes for each."""
    options = {"width": 1024, "bytes_per_parameter": 60, "used_share": used_share}
    result = run("shares_memory", variables={"LASGD_WIRE": "int8"}, **options)[0].result
    assert result["is_on_host"] == is_on_host
    assert result[f"{'host' if is_on_host else 'device'}_bytes_per_parameter"] <= 10


@needs_simulated_device
@pytest.mark.parametrize(
    ("wire", "allocations", "dtype"),
    [
        ("int8", 1, "float32"),  # while the averages move to the GPU
        pytest.param("int8", 40, "float32", marks=smoke),
        ("int8", 61, "bfloat16"),
        ("sparse", 150, "float32"),
        ("sparse", 233, "float32"),
        ("fp32", 30, "float32"),
    ],
)
def test_a_round_that_runs_out_of_memory_ends_and_the_averages_move(wire, allocations, dtype):
    first, second = run(
        "runs_out", variables={"LASGD_WIRE": wire}, allocations=allocations, dtype=dtype
    )
    assert_equal_means(first, second)
    assert second.result["is_on_host"] and not first.result["is_on_host"]
    assert second.output.count("out of memory") == 1
    assert "continuing as" not in first.output


@needs_simulated_device
def test_the_averages_leave_a_gpu_whose_peak_grows():
    first, second = run("grows", variables={"LASGD_WIRE": "int8"})
    assert_equal_means(first, second)
    assert first.result["is_on_host"] and not first.result["was_on_host"]


@needs_simulated_device
@pytest.mark.parametrize("machines", [(0, 1), (0, 0, 1)])
def test_the_training_stream_copies_a_fragment_once_for_its_round(machines):
    options = {"step_s": 0.02, "round_s": 0.2, "rounds": 24}
    first, *_ = run("copies", machines, {"LASGD_AVERAGES_ON": "host"}, **options)
    assert 0.8 <= first.result["fragments_share"] <= 1.2


@needs_simulated_device
@smoke
def test_only_a_node_of_several_ranks_has_a_group_which_is_ready_with_the_programs_timeout():
    leader, _, alone = (rank.result for rank in run("communicators", machines=(0, 0, 1)))
    assert leader["before"] == [[2, 3 * 3600, 2]]
    assert len(leader["after"]) == 1
    assert alone["after"] == []


@needs_simulated_device
def test_a_fallback_frees_the_averages_at_once():
    assert run("falls_back")[0].result["freed_per_parameter"] >= 9


@needs_simulated_device
def test_a_program_that_reads_the_simulation_gets_it_on_a_machine_with_gpus_too(monkeypatch):
    monkeypatch.setattr("device_programs.has_gpus", lambda count: True)
    assert run("falls_back")[0].result["freed_per_parameter"] > 0


FREED_BY_PROGRAM = re.compile(r"Hazard\(kind='use after free', .*later='weakref[^<]*< device_prog")
needs_deepspeed = pytest.mark.skipif(not find_spec("deepspeed"), reason="needs DeepSpeed")


@needs_simulated_device
@pytest.mark.parametrize(
    ("library", "machines"),
    [
        pytest.param("fsdp", (0, 1), marks=smoke),
        ("fsdp", (0, 0, 1, 1)),
        pytest.param("zero2", (0, 1), marks=needs_deepspeed),
        pytest.param("zero3", (0, 0, 1, 1), marks=needs_deepspeed),
    ],
)
def test_a_sharded_program_averages_and_returns_without_a_hazard_or_a_wait(library, machines):
    ranks = run("sharded", machines, {"LASGD_DDP": "averaging"}, library=library)
    results = [rank.result for rank in ranks]
    assert len({result["digest"] for result in results}) == 1
    own_files = {path.name for path in Path(lasgd.__file__).parent.rglob("*.py")}
    # The stand-in for NCCL synchronizes, and is called through this file.
    own_files -= {"program_calls.py", "__init__.py"}
    for result in results:
        assert result["averaged"] == 15 and result["loss_ratio"] < 0.7
        # As in the plain program, `zero_grad` frees memory of a stream that FSDP orders itself.
        assert [each for each in result["hazards"] if not FREED_BY_PROGRAM.match(each)] == []
        sites = result["synchronizations"]
        assert [site for site in sites if site.partition(":")[0] in own_files] == []
