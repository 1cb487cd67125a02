"""What all integrations have in common, on a single rank."""

from __future__ import annotations

from itertools import count
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from helpers import batch, small_model, train_step
from lasgd.errors import ConfigurationError
from lasgd.integrations.framework_adapter import FrameworkAdapter, ProgressScheduler, UserSteppedScheduler
from training_runs import wait_until


@pytest.fixture(autouse=True)
def alone(monkeypatch):
    monkeypatch.delenv("RANK", raising=False)
    monkeypatch.delenv("WORLD_SIZE", raising=False)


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


def run_of(model, **options):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    return optimizer, FrameworkAdapter(model, optimizer, samples=80, epochs=4, batch_size=4, **options)


def train(model, optimizer, run, epochs):
    """Returns the number of steps in each epoch."""
    steps = []
    for number in epochs:
        steps.append(0)
        for x, y in run.epoch(number, [batch(seed) for seed in range(3)]):
            torch.nn.functional.mse_loss(model(x), y).backward()
            optimizer.step()
            optimizer.zero_grad()
            steps[-1] += 1
    return steps


def test_a_training_resumes_from_a_checkpoint_with_the_samples_and_epochs_that_are_left():
    model = small_model()
    optimizer, run = run_of(model, samples_before=40, epochs_before=2)
    assert run.progress == 0.5
    steps = train(model, optimizer, run, [2, 3])
    run.finish()
    assert len(steps) == 2 and sum(steps) >= 10
    assert run.progress == 1 and run.samples_done == 80


def test_a_rank_that_comes_too_late_for_an_epoch_has_one_batch_in_it():
    model = small_model()
    optimizer, run = run_of(model)
    for seed in range(15):  # samples for three of the four epochs
        train_step(model, optimizer, seed)
        wait_until(lambda: run.averaging.run_state.samples >= run.averaging.counters.samples, "a round")
    assert train(model, optimizer, run, range(3)) == [1, 1, 1]
    run.averaging.close()


def test_a_batch_that_was_fetched_ahead_does_not_change_the_final_average():
    model = small_model()
    optimizer, run = run_of(model)
    train(model, optimizer, run, range(4))
    last = {name: tensor.clone() for name, tensor in model.state_dict().items()}
    with torch.no_grad():
        for tensor in model.state_dict().values():
            tensor.add_(1)
    run.finish()
    assert all(torch.equal(tensor, last[name]) for name, tensor in model.state_dict().items())


def test_a_rank_has_its_own_values_again_after_the_mean_was_evaluated():
    model = small_model()
    optimizer, run = run_of(model)
    for x, y in run.epoch(0, [batch(0)]):
        torch.nn.functional.mse_loss(model(x), y).backward()
        optimizer.step()
        own = {name: tensor.clone() for name, tensor in model.state_dict().items()}
        with run.use_mean_weights():
            shown = run.mean()
            assert shown.keys() == own.keys()
        assert all(torch.equal(tensor, own[name]) for name, tensor in model.state_dict().items())
        break
    run.averaging.close()


def test_a_frozen_parameter_is_not_copied_when_the_mean_is_evaluated():
    model = torch.nn.Sequential(torch.nn.Linear(4, 1000), torch.nn.Linear(1000, 2))
    model[0].requires_grad_(False)
    _, run = run_of(model)
    with torch.profiler.profile(profile_memory=True) as profile, run.use_mean_weights():
        pass
    taken = sum(max(0, event.self_cpu_memory_usage) for event in profile.events())
    assert taken == 2 * sum(tensor.nbytes for tensor in model[1].parameters())  # the mean, and this rank's own values
    run.averaging.close()


def test_what_is_saved_is_what_was_evaluated_until_the_next_batch(monkeypatch):
    model = small_model()
    _, run = run_of(model)
    means = ({name: torch.full_like(tensor, n) for name, tensor in model.state_dict().items()} for n in count())
    monkeypatch.setattr(run.averaging, "mean_weights", lambda copy_frozen: next(means))

    def value(state):
        return next(iter(state.values())).mean().item()

    evaluated = []
    for _ in zip(range(2), run.epoch(0, [batch(0)]), strict=False):
        with run.use_mean_weights():
            evaluated.append(value(model.state_dict()))
        assert value(run.mean()) == evaluated[-1]
    assert evaluated == [0, 1]
    run.averaging.close()


@pytest.mark.parametrize("algorithm", ["sync_sgd", "ad_psgd"])
def test_algorithms_without_a_mean_to_validate_are_refused(algorithm):
    with pytest.raises(ConfigurationError, match=f"{algorithm} keeps no mean of the replicas"):
        run_of(small_model(), algorithm=algorithm)
