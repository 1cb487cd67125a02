"""Runs in virtual time with the recipe's own gradients, and the run folders that they leave."""

import gzip
import json

import pytest
import safetensors.torch
import torch

from lasgd.algorithms import registry
from lasgd.commands.app import main
from lasgd.errors import ConfigurationError, DivergenceError
from lasgd.lab.emulation.cluster.spec import parse_condition
from lasgd.lab.recipe import training
from lasgd.lab.recipe.data.dataset import open_data
from lasgd.lab.recipe.settings import SimulationSettings
from lasgd.lab.recipe.training import make_model, make_optimizer
from lasgd.lab.simulator import recipe_run
from lasgd.lab.simulator.recipe_run import ShardBatches, run_simulation
from lasgd.records.folder.run_info import read_lines, read_run
from training_batches import training_batches

pytestmark = pytest.mark.slow

SMALL = {
    "model": "wide_model:Net",
    "batch_size": 8,
    "workers": 0,
    "ranks": 3,
    "samples": 8 * 3 * 10,
    "evaluations": 2,
}

CONVOLUTIONS = {"model": "cnn4"}
"""For layers with a norm, where several threads might add up in another order."""


def settings(**changes) -> SimulationSettings:
    return SimulationSettings(**(SMALL | changes))


def run(out, **changes):
    out.mkdir()
    assert run_simulation(settings(**changes), out) == 0
    return read_run(out)


def weights(out) -> dict[str, torch.Tensor]:
    return safetensors.torch.load((out / "model.safetensors").read_bytes())


def trace(out) -> bytes:
    return gzip.decompress((out / "timeline.json.gz").read_bytes())


# What is computed


def test_one_rank_is_torch_sgd_on_its_own_batches_bit_for_bit(tmp_path):
    chosen = settings(
        ranks=1, samples=8 * 10, algorithm="sync_sgd", momentum=0.9, weight_decay=1e-3
    )
    tmp_path.joinpath("run").mkdir()
    run_simulation(chosen, tmp_path / "run")
    steps = read_run(tmp_path / "run").ranks[0].local_steps
    data = open_data("digits")
    model = make_model(chosen, data)
    optimizer = make_optimizer(chosen, model)
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    batches = training_batches(data, seed=0, rank=0, batch_size=8, workers=0)
    for step in range(steps):
        batch = next(batches)
        training.compute_gradients(model, *batch.on("cpu"), chosen)
        # the header tells of the steps before
        training.step_optimizer(optimizer, chosen, min(1.0, step * 8 / 80))
    torch.set_num_threads(threads)
    found = weights(tmp_path / "run")
    assert all(torch.equal(found[name], tensor) for name, tensor in model.state_dict().items())


def test_the_same_settings_give_the_same_bits_and_the_same_trace_with_any_number_of_threads(
    tmp_path,
):
    threads = torch.get_num_threads()
    condition = "link=20mbit+straggler=last:4x+step=20ms"
    run(tmp_path / "one", condition=condition, **CONVOLUTIONS)
    torch.set_num_threads(2)
    try:
        run(tmp_path / "two", condition=condition, **CONVOLUTIONS)
    finally:
        torch.set_num_threads(threads)
    one, two = weights(tmp_path / "one"), weights(tmp_path / "two")
    assert all(torch.equal(one[name], two[name]) for name in one)
    assert trace(tmp_path / "one") == trace(tmp_path / "two")


def test_replicas_are_identical_at_the_end_and_the_model_has_learned_something(tmp_path):
    record = run(tmp_path / "run", samples=8 * 3 * 60, lr=0.05)
    assert record.replicas_identical is True
    assert record.final is not None and record.final.loss is not None
    assert record.final.loss < 2.1, "chance is ln 10 = 2.3"


def test_a_rank_that_diverges_with_all_the_others_ends_the_run_with_the_round(tmp_path):
    with pytest.raises(DivergenceError, match=r"round \d+: every rank holds NaN or Inf"):
        run(tmp_path / "run", lr=1e30)


# The run folder


@pytest.mark.smoke
def test_a_simulated_run_leaves_the_run_folder_of_a_real_one_with_virtual_seconds(tmp_path):
    record = run(
        tmp_path / "run", condition="link=20mbit+step=100ms", algorithm="sync_sgd", evaluations=4
    )
    assert (record.status, record.link_emulation, record.world_size) == ("finished", "virtual", 3)
    assert record.virtual_s is not None
    rank = record.ranks[0]
    assert rank.compute_s == pytest.approx(0.1 * rank.local_steps)
    assert rank.waited_s + rank.compute_s == pytest.approx(record.virtual_s)
    assert rank.bytes_sent > rank.rounds * 1_000_000
    lines = read_lines(tmp_path / "run" / "metrics.jsonl")
    assert len(lines) == 4
    assert [line["virtual_s"] for line in lines] == sorted(line["virtual_s"] for line in lines)
    assert lines[-1]["virtual_s"] == record.virtual_s
    events = json.loads(trace(tmp_path / "run"))["traceEvents"]
    kinds = {event["name"] for event in events if event["ph"] == "X"}
    assert kinds == {"compute", "wait", "round", "update"}


def test_the_final_model_is_dated_by_the_arrival_of_the_final_average(tmp_path):
    record = run(tmp_path / "run", condition="link=20mbit+step=100ms", fragments=2)
    *_, final = read_lines(tmp_path / "run" / "metrics.jsonl")
    link = parse_condition("link=20mbit+step=100ms").network_model(3)
    bytes_sent = (tmp_path / "run" / "model.safetensors").stat().st_size
    assert record.virtual_s is not None
    assert final["virtual_s"] - record.virtual_s == pytest.approx(
        link.all_reduce_s(bytes_sent), rel=0.01
    )


# Memory


def test_more_replicas_than_memory_holds_are_refused_before_they_are_made(tmp_path, monkeypatch):
    monkeypatch.setattr(recipe_run, "available_memory_bytes", lambda: 10_000_000)
    with pytest.raises(
        ConfigurationError, match=r"1,000 replicas need about 8\.6\d* GB .* 0\.01 GB"
    ):
        run(tmp_path / "run", ranks=1000, samples=8 * 1000)


# Batches


def test_without_fixed_shards_each_request_gets_the_next_batch_of_one_order():
    data = open_data("digits")
    order = training_batches(data, seed=5, batch_size=4, workers=0)
    shared = ShardBatches(data, seed=5, batch_size=4, shards=1)
    assert all(
        shared.take(rank).indices == next(order).indices for rank in [0, 1, 2, 2, 2, 2, 0, 1, 1, 0]
    )


# Settings


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (["--compute", "50ms", "--condition", "step=100ms"], "`step=` is given twice"),
        (["--network", "20mbit", "--condition", "link=1mbit"], "`link=` is given twice"),
        (["--network", "20mbit+rank=1:0mbit"], "'0mbit' is not a bandwidth"),
        (["--network", "20mbit,loss=1%"], "does not model"),
        (["--compute", "50ms+straggler=9:2x"], "not among 4 ranks"),
        (["--ranks", "100000000"], "--ranks"),
        (["--nework", "20mbit"], "network"),
    ],
)
def test_what_cannot_work_is_refused_in_a_line_before_anything_is_computed(
    tmp_path, monkeypatch, capsys, options, message
):
    monkeypatch.chdir(tmp_path)
    assert main(["simulate", *options]) == 2
    output = capsys.readouterr().err
    assert message in output
    assert "Traceback" not in output
    assert all(line.startswith("lasgd: ") for line in output.splitlines())
    assert not list(tmp_path.iterdir())


def test_a_folder_that_is_not_empty_is_not_said_to_hold_a_run_to_continue(tmp_path, capsys):
    out = tmp_path / "run"
    run(out)
    assert main(["simulate", "--out", str(out)]) == 2
    output = capsys.readouterr().err
    assert "is not empty. Name another folder or remove it." in output and "--resume" not in output


# Several cores


def test_gradients_computed_ahead_on_several_threads_are_the_same_bit_for_bit(
    tmp_path, monkeypatch
):
    for cores in (1, 3):
        monkeypatch.setattr(recipe_run, "usable_cores", lambda cores=cores: cores)
        run(tmp_path / str(cores), condition="link=20mbit+stall=1s@10%+step=50ms", **CONVOLUTIONS)
    one, three = weights(tmp_path / "1"), weights(tmp_path / "3")
    assert all(torch.equal(one[name], three[name]) for name in one)
    assert trace(tmp_path / "1") == trace(tmp_path / "3")


class WithDropout(torch.nn.Sequential):
    def __init__(self):
        super().__init__(torch.nn.Flatten(), torch.nn.Dropout(), torch.nn.Linear(64, 10))


def test_only_what_does_not_depend_on_when_is_computed_ahead():
    data = open_data("digits")
    assert recipe_run.may_compute_ahead(make_model(settings(), data), data)
    assert not recipe_run.may_compute_ahead(
        make_model(settings(norm="batch", **CONVOLUTIONS), data), data
    )
    assert not recipe_run.may_compute_ahead(WithDropout(), data)


@pytest.mark.parametrize("algorithm", registry.names())
def test_every_algorithm_leaves_a_folder_that_says_how_far_apart_the_replicas_were(
    tmp_path, algorithm
):
    changes = {"condition": "link=50mbit+step=100ms", "evaluations": 4, "samples": 360, "lr": 0.01}
    record = run(tmp_path / "run", algorithm=algorithm, **changes)
    assert record.replicas_identical is True
    lines = read_lines(tmp_path / "run" / "metrics.jsonl")
    assert len(lines) >= 3
    assert all(line["consensus"] >= 0 for line in lines)
    assert lines[-1]["consensus"] < 1e-6
    if algorithm in ("lasgd", "d_psgd", "sgp", "osgp", "ad_psgd", "parameter_server"):
        assert lines[0]["consensus"] > 1e-3
    for rank in record.ranks:
        counted = rank.staleness_steps.histogram
        assert max(counted, default=0) == rank.staleness_steps.max
        assert rank.rounds > 0
