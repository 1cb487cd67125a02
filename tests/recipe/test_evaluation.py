"""Evaluation of averaged models on the validation images."""

from __future__ import annotations

import pytest
import torch

from lasgd.recipe.data.dataset import open_data
from lasgd.recipe.evaluation import evaluate, update_singular_vectors
from lasgd.recipe.models import build_model


def make_models(count):
    torch.manual_seed(0)
    return [build_model("cnn4", num_classes=10, channels=1) for _ in range(count)]


def test_models_evaluated_together_are_judged_as_each_alone_and_left_in_their_modes():
    data, models = open_data("digits"), make_models(3)
    models[1].eval()
    alone = [evaluate([model], data, torch.device("cpu"), workers=0)[0][0] for model in models]
    together, skipped = evaluate(models, data, torch.device("cpu"), workers=0)
    assert together == alone
    assert len({final.loss for final in together}) == 3
    assert skipped == ()
    assert [model.training for model in models] == [True, False, True]


def test_a_stopped_evaluation_returns_nothing_and_restores_the_modes():
    models = make_models(2)
    found, _ = evaluate(
        models, open_data("digits"), torch.device("cpu"), 0, should_stop=lambda: True
    )
    assert found == []
    assert all(model.training for model in models)


@pytest.mark.parametrize("utils", [torch.nn.utils, torch.nn.utils.parametrizations])
def test_spectral_normalization_follows_the_weights_of_a_snapshot(utils):
    layer = utils.spectral_norm(torch.nn.Linear(3, 3, bias=False)).eval()
    (weight,) = layer.parameters()
    weight.data = torch.diag(torch.tensor([4.0, 2.0, 1.0]))
    update_singular_vectors(layer)
    torch.testing.assert_close(layer.eval()(torch.ones(3)), torch.tensor([1.0, 0.5, 0.25]))
