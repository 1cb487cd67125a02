"""What distance.py measures: gradients of all ranks at once, at their own values or nearer to the mean of all."""

from __future__ import annotations

import math
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional


@pytest.fixture
def models():
    from many_ranks import small_network

    torch.manual_seed(0)
    return [small_network() for _ in range(3)]


def gradients_of(models, nearer):
    """What Together gives each model, and what each would find by itself on its part of the batch."""
    from distance import Run, Together
    from many_ranks import SIZE

    pixels, labels = torch.randn(6, 3, SIZE, SIZE), torch.arange(6)
    run = Run(ranks=3, algorithm="lasgd", lr=0.1, batch=2, nearer=nearer)
    Together(models, lambda: (pixels, labels), run).take(1)
    together = [[parameter.grad.clone() for parameter in model.parameters()] for model in models]
    return together, partial(alone, pixels, labels)


def alone(pixels, labels, rank: int, model: nn.Module) -> list[torch.Tensor]:
    own = slice(2 * rank, 2 * rank + 2)
    return list(torch.autograd.grad(functional.cross_entropy(model(pixels[own]), labels[own]), [*model.parameters()]))


def test_gradients_taken_together_are_those_that_each_rank_finds_alone(models):
    together, alone = gradients_of(models, nearer=0.0)
    for rank, model in enumerate(models):
        torch.testing.assert_close(together[rank], alone(rank, model))


def test_at_the_mean_every_rank_has_the_gradient_of_the_mean_model(models):
    from many_ranks import small_network

    together, alone = gradients_of(models, nearer=1.0)
    mean = small_network()
    with torch.no_grad():
        for parameter, *own in zip(mean.parameters(), *(model.parameters() for model in models), strict=True):
            parameter.copy_(torch.stack(own).mean(0))
    for rank in range(3):
        torch.testing.assert_close(together[rank], alone(rank, mean))


def test_late_gradients_are_those_of_the_step_before(models):
    from distance import Run, Together
    from many_ranks import SIZE

    batches = [(torch.randn(6, 3, SIZE, SIZE), torch.arange(6)) for _ in range(2)]
    first = [alone(*batches[0], rank, model) for rank, model in enumerate(models)]
    together = Together(models, iter(batches).__next__, Run(ranks=3, algorithm="sync_sgd", batch=2, late=1))
    together.take(1)
    assert all(not parameter.grad.any() for model in models for parameter in model.parameters())
    together.take(2)
    for model, expected in zip(models, first, strict=True):
        torch.testing.assert_close([parameter.grad for parameter in model.parameters()], expected)


def test_gradients_taken_ahead_are_those_where_the_latest_step_leads(models):
    from distance import Run, Together
    from many_ranks import SIZE

    pixels, labels = torch.randn(6, 3, SIZE, SIZE), torch.arange(6)
    run = Run(ranks=3, algorithm="sync_sgd", batch=2, late=1, ahead=True)
    together = Together(models, lambda: (pixels, labels), run)
    together.take(1)
    steps = [[torch.randn_like(parameter) / 100 for parameter in model.parameters()] for model in models]

    def go(times: int) -> None:
        with torch.no_grad():
            for model, step in zip(models, steps, strict=True):
                for parameter, by in zip(model.parameters(), step, strict=True):
                    parameter.add_(by, alpha=times)

    go(1)
    together.take(2)
    go(1)  # where the gradients were taken that come now
    expected = [alone(pixels, labels, rank, model) for rank, model in enumerate(models)]
    go(-1)
    together.take(3)
    for model, found in zip(models, expected, strict=True):
        torch.testing.assert_close([parameter.grad for parameter in model.parameters()], found, rtol=1e-3, atol=1e-5)


def test_only_unknown_runs_are_made_and_the_first_seed_decides_the_rate():
    from distance import OURS, Run, Study, described

    known = [{**described(Run(16, OURS, lr)), "loss": loss, "top1": 50.0} for lr, loss in ((0.05, 1.4), (0.1, 1.3))]
    study = Study(known)
    more = [Run(16, OURS, 0.1, seed=1), Run(16, OURS, 0.1, longer=True), Run(64, OURS, 0.1)]
    assert study.missing([Run(16, OURS, 0.05), *more]) == more
    study.records.append({**described(more[0]), "loss": 1.9, "top1": 40.0})
    assert [found["seed"] for found in study.of(Run(16, OURS))] == [0, 1]
    assert {found["lr"] for found in study.of(Run(16, OURS))} == {0.1}


def test_the_bar_compares_the_best_rates_seed_by_seed():
    from distance import Study

    def found(ranks, what, lr, top1s, loss):
        return [
            {
                "network": "small",
                "ranks": ranks,
                "batch": 16,
                "what": what,
                "lr": lr,
                "seed": seed,
                "top1": top1,
                "loss": loss,
            }
            for seed, top1 in enumerate(top1s)
        ]

    sixteen = found(16, "synchronous SGD", 0.1, (52.0, 53.0), 1.3) + found(16, "synchronous SGD", 0.2, (60, 60), 1.4)
    sixteen += found(16, "`lasgd`", 0.1, (51.5, 52.0), 1.3)
    more = found(64, "synchronous SGD", 0.1, (56.0,), 1.2) + found(64, "`lasgd`", 0.1, (53.0,), 1.3)
    assert [(bar.value, bar.holds) for bar in Study(sixteen + more).bars()] == [
        (0.75, True),
        (3.0, False),
        (None, None),
    ]
    cut_off = Study(sixteen[:-1]).bars()  # the second seed of lasgd is missing, and all runs with 64 ranks
    assert [(bar.value, bar.holds) for bar in cut_off] == [(0.5, True), (None, None), (None, None)]


@pytest.mark.parametrize("algorithm", ["lasgd", "sync_sgd"])
def test_it_trains(tmp_path, algorithm):
    from distance import Run, measured
    from many_ranks import SIZE

    draw = np.random.default_rng(0)
    for split in ("train", "val"):
        np.save(tmp_path / f"{split}.npy", draw.integers(0, 256, (40, 3, SIZE, SIZE), np.uint8))
        np.save(tmp_path / f"{split}_labels.npy", draw.integers(0, 10, 40))
    assert math.isfinite(measured(Run(2, algorithm, 0.1, steps=6), tmp_path)["loss"])
