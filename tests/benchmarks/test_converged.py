"""The tuning, the bars and the synchronous baselines of benchmarks/accuracy/converged.py."""

import copy
import math

import pytest
import torch
from torch import nn

from accuracy.converged import bars, tune
from helpers import needs_muon
from shared.converged_tables import Entry, headline
from shared.synchronous_variants import MATRIX_RANK, MUON_LR_RATIO, SharedMuon, add_powersgd
from shared.whitened_cnn import PatchWhitening, WhitenedCNN


@pytest.mark.parametrize("best", [0.0125, 0.1, 0.8])
def test_the_learning_rate_is_searched_until_both_neighbors_are_worse(best):
    assert tune(lambda lr: None if lr > 1 else abs(math.log(lr / best)), 0.1) == best


def test_a_learning_rate_at_an_end_of_the_search_is_an_error():
    with pytest.raises(RuntimeError, match="at an end"):
        tune(lambda lr: lr, 0.1)


def run(entry, top1, seconds, is_trial=False):
    curve = [{"top1": top1, "virtual_s": seconds, "samples": 1000}]
    shared = {"ranks": 8, "epochs": 8}
    return {
        "entry": entry,
        "is_trial": is_trial,
        "seed": 0,
        "shared": shared,
        "top1": top1,
        "curve": curve,
    }


def headline_of(*runs):
    return " ".join(headline({"converged_full_accuracy": {"figures": {"runs": runs}}}).split())


def test_the_headline_compares_with_the_fastest_synchronous_entry_that_reaches_the_target():
    # Balanced batches save 1.086 s on 1,000 samples.
    runs = [run("lasgd", 0.905, 10), run("sync_sgd", 0.91, 91.086)]
    text = headline_of(*runs, run("powersgd", 0.88, 5), run("muon", 0.91, 31.086))
    assert "**90.5 %** and synchronous SGD **91.0 %**" in text
    assert "Muon) takes **3.0 times as long**" in text
    assert text.count("times") == 1

    text = headline_of(*runs, run("powersgd", 0.897, 21.086))
    assert "PowerSGD) ends at 89.7 %, after 2.0 times as long" in text
    assert "times" not in headline_of(*runs)


def test_the_headline_states_no_speedup_if_lasgd_misses_the_target():
    text = headline_of(run("lasgd", 0.899, 10), run("sync_sgd", 0.9, 90), run("powersgd", 0.9, 30))
    assert "does not reach 90 %" in text
    assert "times" not in text


@pytest.mark.parametrize(
    ("top1", "seconds", "holds"),
    [
        (0.906, 10, [True, True, True, True]),
        (0.904, 50, [True, False, True, False]),
        (0.899, 10, [False, False, False, False]),
    ],
)
def test_at_full_accuracy_lasgd_must_be_close_to_synchronous_sgd_and_first(top1, seconds, holds):
    runs = [run("lasgd", top1, seconds), run("sync_sgd", 0.91, 90), run("powersgd", 0.9, 30)]
    assert [bar.holds for bar in bars("full_accuracy", runs)] == holds


def test_whitening_decorrelates_the_neighboring_pixels_of_smooth_images():
    torch.manual_seed(0)
    gray = nn.functional.avg_pool2d(8 * torch.randn(64, 1, 36, 36), 5, stride=1)
    images = gray + 0.3 * torch.randn(64, 3, 32, 32)
    features = PatchWhitening()(images)
    # The other half has the opposite signs.
    covariance = features[:, :12].transpose(0, 1).flatten(1).cov()
    assert torch.allclose(covariance, torch.eye(12), atol=0.05)
    assert WhitenedCNN(num_classes=10)(images[:2]).shape == (2, 10)


@pytest.mark.parametrize(
    ("entry", "top1", "seconds"),
    [("powersgd", 0.797, 5), ("powersgd", 0.794, math.inf), ("lasgd", 0.797, math.inf)],
)
def test_only_a_baseline_that_ends_just_below_the_target_counts_as_reaching_it(
    entry, top1, seconds
):
    assert Entry(entry, [run(entry, top1, 5)]).seconds_to(80) == seconds


def test_lasgd_is_compared_with_the_most_accurate_and_with_the_fastest_synchronous_entry():
    runs = [run("lasgd", 0.845, 10), run("lasgd", 0.1, 1, is_trial=True), run("sync_sgd", 0.85, 90)]
    runs += [run("sync_sgd:batch_size=128", 0.8, 5), run("powersgd", 0.85, 15), run("sgp", 0.7, 1)]
    runs += [run("alone", 0.9, 1)]
    balanced_s = 15 - 1000 / 8 * 0.012 + 1000 / 7.25 * 0.003
    expected = [85, -0.5, None, 14.5, 1.5, balanced_s / 10, True]
    assert [bar.value for bar in bars("cifar10", runs)] == pytest.approx(expected)


def test_powersgd_takes_steps_of_low_rank_that_add_up_to_the_gradient():
    torch.manual_seed(0)
    model, gradient = nn.Linear(20, 20, bias=False), torch.randn(20, 20)
    nn.init.zeros_(model.weight)
    add_powersgd(optimizer := torch.optim.SGD(model.parameters(), lr=1.0), model)
    for step in range(100):
        model.weight.grad = gradient * (step == 0)
        optimizer.step()
        assert step or torch.linalg.matrix_rank(model.weight) == MATRIX_RANK
    assert torch.allclose(model.weight, -gradient, atol=1e-3)


@pytest.mark.parametrize("memory_format", [torch.contiguous_format, torch.channels_last], ids=str)
@needs_muon
def test_muon_moves_a_hidden_convolution_by_an_orthogonalized_gradient(memory_format):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Conv2d(1, 4, 3), nn.Conv2d(4, 4, 3)).to(memory_format=memory_format)
    before = model[1].weight.detach().clone()
    SharedMuon().add(optimizer := torch.optim.SGD(model.parameters(), lr=0.1), model)
    (1000 * model(torch.randn(8, 1, 8, 8)).square().sum()).backward()
    optimizer.step()
    singular_values = torch.linalg.svdvals(
        (before - model[1].weight).flatten(1) / (0.1 * MUON_LR_RATIO)
    )
    # Newton-Schulz is approximate
    assert 0.5 < singular_values.min() <= singular_values.max() < 1.5


@needs_muon
def test_replicas_that_share_muon_take_the_steps_of_one_that_is_alone():
    torch.manual_seed(0)
    model = nn.Sequential(nn.Conv2d(1, 4, 3), nn.Conv2d(4, 4, 3))
    models, shared = [copy.deepcopy(model) for _ in range(3)], SharedMuon()
    optimizers = [torch.optim.SGD(each.parameters(), lr=0.1) for each in models]
    for muon, optimizer, each in zip(
        (shared, shared, SharedMuon()), optimizers, models, strict=True
    ):
        muon.add(optimizer, each)
    for order, batch in zip(
        ((0, 1, 2), (1, 0, 2), (0, 1, 2)), torch.randn(3, 8, 1, 8, 8), strict=True
    ):
        for index in order:
            models[index](batch).square().mean().backward()
            optimizers[index].step()
            optimizers[index].zero_grad()
    assert all(torch.equal(each[1].weight, models[2][1].weight) for each in models)
