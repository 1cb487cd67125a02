"""On a link that cannot carry the model during a run, the result is that of the best rank alone.

In virtual time. The gradient is constant, so SGD with momentum moves a weight by STEP in each step.
"""

from __future__ import annotations

import copy
from pathlib import Path
from typing import NamedTuple

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

import lasgd
from faults.schedule import Fault
from faults.scripts import Machine, run_script
from lasgd.library.core import averaging_benefit

LR = 1e-3
STEP = 10 * LR
SAMPLES = 300
STEP_S = (0.8, 0.4)
"""The faster machine is not the first, which is usually the leader."""
TOO_SLOW = 2e3
"""The bytes per second at which the model takes three times as long as the run."""
LOST_STEPS = 70
"""Momentum takes ten steps to build up, and steps are short until the link has been measured."""


class Ending(NamedTuple):
    weight: torch.Tensor
    steps: int
    is_leader: bool
    momenta: list[float]
    mean_was_own: bool
    counter: int


def train(
    bytes_per_s: float = TOO_SLOW,
    wire: str = "auto",
    writes: bool = False,
    diverging: int | None = None,
    run: Path | None = None,
    shards: dict[int, dict] | None = None,
    step_s: tuple[float, ...] = STEP_S,
    **options,
):
    """The run resumes from `shards` if there are any, and otherwise fills them in mid-run."""
    saved = [shard for _, shard in sorted((shards or {}).items())]

    def script(machine: Machine) -> Ending:
        model = nn.Linear(512, 256, bias=False)
        nn.init.zeros_(model.weight)
        model.register_buffer("counter", torch.tensor(0))
        optimizer = torch.optim.SGD(model.parameters(), lr=LR, momentum=0.9)
        config = lasgd.AveragingConfig(wire=wire, transport="zeromq", checkpoints=2)
        averaging = lasgd.attach(
            model, optimizer, samples=SAMPLES, batch_size=1, config=config, run=run
        )
        if saved:
            shard = averaging.reshard_checkpoint(saved)
            model.load_state_dict(shard["model"])
            averaging.load_state_dict(shard["averaging"])
        momenta = []
        optimizer.register_step_pre_hook(
            lambda *_: momenta.append(optimizer.param_groups[0]["momentum"])
        )
        mean_was_own = False
        for step, _ in enumerate(averaging.batches(range(1000))):
            machine.compute()
            model.weight.grad = -torch.ones_like(model.weight)
            if step == 150 and machine.index == diverging:
                model.weight.grad.fill_(torch.nan)
            optimizer.step()
            model.counter += 1
            if shards is not None and averaging.checkpoint_due and machine.index not in shards:
                state = {"model": model.state_dict(), "averaging": averaging.state_dict()}
                shards[machine.index] = copy.deepcopy(state)
            if step == 85:
                mean_was_own = torch.equal(averaging.mean_weights()["weight"], model.weight)
            if step == 90 and writes:
                model.weight.data.fill_(100.0 * machine.index)
        steps = averaging.runtime.counters.local_steps
        averaging.finish()
        return Ending(
            model.weight.detach(),
            steps,
            averaging.is_leader,
            momenta,
            mean_was_own,
            int(model.counter),
        )

    return run_script(script, step_s, bytes_per_s=bytes_per_s, **options)


def count(warnings: list[str], text: str) -> int:
    return sum(text in warning for warning in warnings)


def test_the_ranks_stop_averaging_and_the_fastest_one_leads_with_the_model_of_one_machine():
    results = train()
    slow, fast = results.values[0], results.values[1]
    assert STEP * (fast.steps - LOST_STEPS) < fast.weight.mean() < STEP * fast.steps
    assert fast.momenta[0] == 0.5 and fast.momenta[-1] == 0.9
    assert fast.is_leader and not slow.is_leader
    assert fast.mean_was_own
    assert fast.counter > 1.5 * slow.counter  # each keeps its buffers
    assert count(results.warnings, "have stopped averaging") == 2
    assert count(results.warnings, "Use that of rank 1") == 2


def test_without_the_stop_every_rank_still_keeps_more_than_the_mean_has(monkeypatch):
    monkeypatch.setattr(averaging_benefit, "MAX_PROGRESS_TO_STOP", 0.0)  # as without a budget
    monkeypatch.setattr(averaging_benefit, "MIN_FINAL_TRANSFERS", 0.5)
    results = train()
    slow, fast = results.values[0], results.values[1]
    assert fast.is_leader and not torch.equal(slow.weight, fast.weight)
    assert fast.weight.min() > 0
    assert count(results.warnings, "the links can carry only") == 1
    assert count(results.warnings, "every rank ends with its own model") == 2


@pytest.mark.slow
@pytest.mark.parametrize("options", [{"wire": "sparse"}, {"bytes_per_s": 1e5}], ids=str)
def test_a_fixed_wire_format_or_a_sufficient_link_ends_with_identical_replicas(options):
    first, second = sorted(train(**options).values.items())
    assert torch.equal(first[1].weight, second[1].weight)
    assert first[1].is_leader and set(first[1].momenta) == {0.5}


@pytest.mark.slow
def test_a_rank_that_gets_nan_after_the_stop_does_not_lead():
    results = train(diverging=1)
    slow, fast = results.values[0], results.values[1]
    assert slow.is_leader and not fast.is_leader
    assert fast.weight.isfinite().all() and fast.weight.mean() < slow.weight.mean()
    assert count(results.warnings, "NaN")


@pytest.mark.slow
def test_a_shared_run_folder_gets_the_model_of_the_fastest_rank(tmp_path):
    fast = train(run=tmp_path).values[1]
    assert torch.equal(load_file(tmp_path / "model.safetensors")["weight"], fast.weight)


@pytest.mark.slow
def test_the_fastest_rank_writes_the_checkpoints_of_an_elastic_run(tmp_path):
    def script(machine: Machine) -> torch.Tensor:
        model = nn.Linear(512, 256, bias=False)
        nn.init.zeros_(model.weight)
        optimizer = torch.optim.SGD(model.parameters(), lr=LR, momentum=0.9)
        config = lasgd.AveragingConfig(transport="zeromq", checkpoints=2)
        averaging = lasgd.attach(model, optimizer, samples=SAMPLES, batch_size=1, config=config)
        with lasgd.Checkpointer(tmp_path, averaging, {"model": model}) as checkpointer:
            if checkpointer.resume():
                averaging.close()
                return model.weight.detach()
            for _ in averaging.batches(range(1000)):
                machine.compute()
                model.weight.grad = -torch.ones_like(model.weight)
                optimizer.step()
                checkpointer.save_if_due()
            averaging.finish()
            checkpointer.save_final()
        return model.weight.detach()

    trained = run_script(script, STEP_S, bytes_per_s=TOO_SLOW).values
    resumed = run_script(script, step_s=[0.4]).values
    assert not torch.equal(trained[0], trained[1])
    assert torch.equal(resumed[0], trained[1])


@pytest.mark.slow
def test_a_write_stays_on_its_rank_once_averaging_has_stopped():
    fast = train(writes=True).values[1]
    assert fast.weight.mean() == pytest.approx(100 + STEP * (fast.steps - 91), abs=STEP)


@pytest.mark.slow
def test_a_rank_that_has_missed_rounds_keeps_what_it_has_learned_alone():
    fast = train(faults=[Fault("partition", (1,), 50.0, 20.0)]).values[1]
    assert STEP * (fast.steps - LOST_STEPS) < fast.weight.mean() < STEP * fast.steps


@pytest.mark.slow
def test_a_run_that_resumes_on_a_fast_link_does_not_amplify_the_steps_taken_alone():
    shards = {}
    uninterrupted = train(shards=shards).values
    for machine, ending in train(bytes_per_s=1e9, shards=shards).values.items():
        assert set(ending.momenta) == {0.9}
        expected = uninterrupted[machine].weight.mean().item()
        # The test does not save the momentum buffer, which costs ten steps.
        assert ending.weight.mean() == pytest.approx(expected, rel=0.15)

    resharded = train(bytes_per_s=1e9, shards=shards, step_s=(0.4,) * 3).values
    assert all(set(ending.momenta) == {0.9} for ending in resharded.values())
    assert resharded[0].counter == shards[1]["model"]["counter"] + len(resharded[0].momenta)


@pytest.mark.slow
def test_the_fastest_rank_leads_after_resharding_although_it_inherits_no_step_count():
    shards = {}
    train(shards=shards)
    endings = train(bytes_per_s=1e9, shards=shards, step_s=(0.8, 0.4, 0.8)).values
    [leader] = [ending for ending in endings.values() if ending.is_leader]
    assert leader.counter == max(ending.counter for ending in endings.values())
    assert leader.steps == len(leader.momenta), "the fastest machine should be the new rank"


@pytest.mark.slow
def test_adam_moves_as_far_in_sparse_rounds_as_in_dense_ones():
    def moved(wire: str) -> float:
        def script(machine: Machine) -> float:
            weights = nn.ParameterList([torch.zeros(32, 32)])
            optimizer = torch.optim.Adam(weights.parameters(), lr=LR)
            config = lasgd.AveragingConfig(wire=wire)
            averaging = lasgd.attach(weights, optimizer, samples=600, batch_size=1, config=config)
            for _ in averaging.batches(range(1000)):
                machine.compute()
                weights[0].grad = -torch.ones(32, 32)
                optimizer.step()
            averaging.finish()
            return weights[0].mean().item()

        return run_script(script, (0.4,) * 4).values[0]

    # The decay and the steps that are still unsent at the end cost a little.
    assert 0.75 < moved("sparse") / moved("fp32") < 1.05
