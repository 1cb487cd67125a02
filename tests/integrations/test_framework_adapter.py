"""What all integrations have in common, on ranks that are threads."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from itertools import count, pairwise
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader, TensorDataset

from helpers import LIMIT_S, small_model
from lasgd.errors import ConfigurationError
from lasgd.integrations.framework_adapter import (
    FrameworkAdapter,
    ProgressScheduler,
    UserSteppedScheduler,
    multiples,
    wait_plan,
)
from lasgd.integrations.ranks import Ranks
from lasgd.transport.scripted import ScriptedNetwork

DATA = TensorDataset(torch.arange(22), torch.randn(22, 4))


def on_ranks(world_size, script):
    """Returns what `script` returns on each rank."""
    network = ScriptedNetwork(world_size, deliver_at_once=True)
    with ThreadPoolExecutor(world_size) as threads:
        calls = [
            threads.submit(lambda r=r: script(Ranks.connect({"group": network.group(r)}))) for r in range(world_size)
        ]
        return [call.result(LIMIT_S) for call in calls]


@pytest.mark.parametrize(
    ("arguments", "samples", "steps", "epochs"),
    [
        ({"epochs": 2}, 1440, 72, 2),
        ({"epochs": 0.5}, 360, 18, 1),
        ({"max_steps": 30}, 600, 30, 1),
        ({"epochs": 2, "accumulation": 5}, 1440, 16, 2),
        ({"max_steps": 9, "epochs": 3, "accumulation": 5}, 820, 9, 2),
        ({"epochs": 2, "dataset_size": 715, "drop_last": True}, 1400, 70, 2),
        ({"max_steps": 50, "dataset_size": None}, 1000, 50, 1),
        ({"epochs": 1, "is_shared": False}, 1440, 72, 1),
        ({"max_steps": 10, "saved": {"step_samples": 8, "seed": 0}}, 80, 10, 1),
    ],
)
def test_ranks_with_batch_sizes_16_and_4_plan_the_training_of_ddp(arguments, samples, steps, epochs):
    plans = on_ranks(2, lambda ranks: wait_plan(ranks, (16, 4)[ranks.index], **{"dataset_size": 720} | arguments))
    assert plans[0] == plans[1]
    assert (plans[0].samples, plans[0].steps, plans[0].epochs) == (samples, steps, epochs)


def test_ranks_with_different_limits_are_refused():
    def script(ranks):
        with pytest.raises(ConfigurationError, match="Give all ranks the same number of steps or epochs"):
            wait_plan(ranks, 4, 100, epochs=1 + ranks.index)

    on_ranks(2, script)


def test_every_multiple_is_reached_once_by_a_counter_that_skips_and_repeats_values():
    values = [0, 3, 5, 5, 16, 19, 20]
    assert [m for before, after in pairwise(values) for m in multiples(before, after, 5)] == [5, 10, 15, 20]


def test_an_object_that_could_run_code_is_not_received():
    def script(ranks):
        with pytest.raises(ConfigurationError, match="could run code"):
            ranks.wait_gather(SimpleNamespace())

    on_ranks(2, script)


def schedule(progress):
    optimizer = torch.optim.SGD([torch.nn.Parameter(torch.zeros(1))], lr=1.0)
    scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, 100)
    optimizer.step()
    return optimizer, ProgressScheduler(scheduler, 100, progress)


@pytest.mark.parametrize("own_steps", [5, 1000])
def test_a_schedule_ends_with_the_training_however_many_steps_this_rank_takes(own_steps):
    taken = 0
    optimizer, shared = schedule(lambda: taken / own_steps)
    for taken in range(1, own_steps + 1):
        shared.step()
        assert optimizer.param_groups[0]["lr"] == pytest.approx(1 - taken / own_steps, abs=0.011)
    assert shared.last_epoch == 100


def test_a_schedule_whose_length_the_script_has_rounded_down_stays_at_its_end():
    optimizer, _ = schedule(lambda: 0)
    one_cycle = torch.optim.lr_scheduler.OneCycleLR(optimizer, 1.0, total_steps=98)
    ProgressScheduler(one_cycle, 100, lambda: 1).step()
    assert one_cycle.last_epoch == 98


def test_a_schedule_that_advances_with_the_epochs_does_so_on_a_rank_with_a_single_step_in_one():
    counters = SimpleNamespace(local_steps=0)
    run: Any = SimpleNamespace(progress=0.5, averaging=SimpleNamespace(counters=counters))
    optimizer, _ = schedule(lambda: 0)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)
    scripted = UserSteppedScheduler(scheduler, 100, run)
    for steps in (3, 1, 0):
        counters.local_steps += steps
        scripted.step()
    assert scheduler.last_epoch == 3


def run_of(model, saved=None, ranks=None, **options):
    ranks = ranks or Ranks.connect({"group": ScriptedNetwork(1, deliver_at_once=True).group(0)})
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    plan = wait_plan(ranks, 4, len(DATA), epochs=3, saved=saved)
    return optimizer, FrameworkAdapter(ranks, plan, model, optimizer, saved, batch_size=4, **options)


def train(model, optimizer, run, epoch):
    """Yields the indices of each batch after its step."""
    for indices, x in run.epoch(epoch, run.share(DataLoader(DATA, 4, shuffle=True))):
        model(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        yield indices.tolist()


def test_a_single_rank_counts_its_own_steps_and_the_last_one_when_the_epoch_ends():
    model = small_model()
    optimizer, run = run_of(model)
    for epoch in range(3):
        steps = [run.global_step for _ in train(model, optimizer, run, epoch)] + [run.global_step]
        assert steps == [6 * epoch + step for step in (1, 2, 3, 4, 5, 5, 6)]
    run.finish()
    assert (run.global_step, run.progress, run.epochs_done) == (18, 1, 3)


def test_a_resumed_training_continues_with_the_step_and_the_samples_of_its_checkpoint():
    model = small_model()
    optimizer, run = run_of(model)
    list(train(model, optimizer, run, 0))
    seen = [index for _, batch in zip(range(2), train(model, optimizer, run, 1), strict=False) for index in batch]
    saved = run.state_dict()
    run.close("the test kills it")

    torch.seed()
    optimizer, run = run_of(model, saved)
    assert (run.first_epoch, run.global_step) == (1, 8)
    assert sorted(seen + [index for batch in train(model, optimizer, run, 1) for index in batch]) == list(range(22))
    run.finish()


def test_a_rank_that_stops_the_training_leaves_all_with_the_same_model_and_step():
    def script(ranks):
        model = small_model()
        optimizer, run = run_of(model, ranks=ranks)
        list(train(model, optimizer, run, 0))
        run.finish(stop=ranks.is_main)
        return ranks.wait_gather([run.global_step, [tensor.tolist() for tensor in model.parameters()]])

    (first, second), _ = on_ranks(2, script)
    assert first == second
    assert first[0] == 3


def test_the_mean_is_evaluated_and_saved_until_the_next_batch_and_the_rank_keeps_its_own_weights(monkeypatch):
    model = small_model()
    optimizer, run = run_of(model)
    means = ({name: torch.full_like(tensor, n) for name, tensor in model.state_dict().items()} for n in count())
    monkeypatch.setattr(run.averaging, "mean_weights", lambda copy_frozen: next(means))

    def value(state):
        return next(iter(state.values())).mean().item()

    for number, _ in zip(range(2), train(model, optimizer, run, 0), strict=False):
        own = value(model.state_dict())
        with run.use_mean_weights(), run.use_mean_weights():
            assert value(model.state_dict()) == value(run.mean()) == number
        assert (value(run.mean()), value(model.state_dict())) == (number, own)
    run.close("the test is over")


def test_a_frozen_parameter_is_not_copied_when_the_mean_is_evaluated():
    model = torch.nn.Sequential(torch.nn.Linear(4, 1000), torch.nn.Linear(1000, 2))
    model[0].requires_grad_(False)
    _, run = run_of(model)
    with torch.profiler.profile(profile_memory=True) as profile, run.use_mean_weights():
        pass
    taken = sum(max(0, event.self_cpu_memory_usage) for event in profile.events())
    # The mean, and one tensor at a time while it is exchanged with this rank's values and back.
    assert taken == 3 * sum(tensor.nbytes for tensor in model[1].parameters())
    run.averaging.close()


@pytest.mark.parametrize("algorithm", ["sync_sgd", "ad_psgd"])
def test_algorithms_without_a_mean_to_validate_are_refused(algorithm):
    with pytest.raises(ConfigurationError, match=f"{algorithm} keeps no mean of the replicas"):
        run_of(small_model(), algorithm=algorithm)
