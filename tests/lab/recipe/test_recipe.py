"""The parts of the recipe for ImageNet, each by itself, and the preset that puts them together."""

from itertools import starmap

import pytest
import torch
from torch import nn

from lasgd.commands import options as config
from lasgd.errors import ConfigurationError
from lasgd.lab.recipe import training
from lasgd.lab.recipe.data.dataset import open_data
from lasgd.lab.recipe.models import build_model
from lasgd.lab.recipe.settings import IMAGENET, TrainSettings, resolve_preset
from lasgd.lab.recipe.training import make_model, make_optimizer

DIGITS = open_data("digits")
IMAGES = torch.randn(8, 1, 8, 8, generator=torch.Generator().manual_seed(0))
LABELS = torch.arange(8)


def gradient(**settings) -> tuple[float, nn.Module]:
    chosen = TrainSettings(model="cnn4", **settings)
    model = make_model(chosen, DIGITS)
    return float(training.compute_gradients(model, IMAGES, LABELS, chosen)), model


def test_smoothed_labels_spread_a_part_of_the_loss_over_all_classes():
    plain, model = gradient()
    with torch.no_grad():
        over_all = -nn.functional.log_softmax(model(IMAGES), dim=1).mean().item()
    assert gradient(label_smoothing=0.1)[0] == pytest.approx(0.9 * plain + 0.1 * over_all, rel=1e-4)


def test_passes_in_bf16_give_about_the_same_gradients_to_parameters_that_stay_fp32():
    (plain, exact), (coarse, model) = gradient(), gradient(precision="bf16")
    assert coarse != plain and coarse == pytest.approx(plain, rel=0.02)
    for ours, theirs in zip(model.parameters(), exact.parameters(), strict=True):
        assert ours.dtype == ours.grad.dtype == torch.float32
        assert (
            nn.functional.cosine_similarity(ours.grad.flatten(), theirs.grad.flatten(), dim=0)
            > 0.95
        )


def test_channels_last_changes_how_filters_lie_in_memory_and_nothing_else():
    (plain, one), (last, other) = gradient(), gradient(channels_last=True)
    assert last == pytest.approx(plain, rel=1e-5)
    filters = [p for p in other.parameters() if p.dim() == 4 and p.shape[1] > 1]
    assert filters and all(p.is_contiguous(memory_format=torch.channels_last) for p in filters)
    assert all(starmap(torch.equal, zip(one.parameters(), other.parameters(), strict=True)))


def test_biases_and_norms_are_not_decayed_if_so_asked():
    chosen = TrainSettings(model="cnn4", decay_biases=False, weight_decay=0.1)
    model = make_model(chosen, DIGITS)
    decay = {
        id(p): group["weight_decay"]
        for group in make_optimizer(chosen, model).param_groups
        for p in group["params"]
    }
    assert {p.dim() > 1: decay[id(p)] for p in model.parameters()} == {True: 0.1, False: 0.0}
    assert len(make_optimizer(TrainSettings(), model).param_groups) == 1


def test_resnet50_has_the_published_number_of_parameters():
    model = build_model("resnet50", num_classes=1000, channels=3, norm="batch")
    assert sum(p.numel() for p in model.parameters()) == 25_557_032


def test_the_learning_rate_of_the_preset_grows_with_the_samples_of_one_step():
    assert resolve_preset("imagenet", {"data": "x"}, {"WORLD_SIZE": "8"})["lr"] == pytest.approx(
        0.8
    )
    assert resolve_preset("imagenet", {"data": "x", "ranks": 2, "batch_size": 192}, {})[
        "lr"
    ] == pytest.approx(0.15)
    assert resolve_preset("imagenet", {"data": "x", "ranks": 2, "batch_size": 64}, {})[
        "lr"
    ] == pytest.approx(0.1)
    with pytest.raises(ConfigurationError, match="Give the same --lr on all machines"):
        resolve_preset("imagenet", {"data": "x"}, {}, joins=True)
    assert resolve_preset("imagenet", {"data": "x", "lr": 0.3}, {}, joins=True)


def test_the_preset_starts_no_more_processes_than_there_are_cores(monkeypatch):
    monkeypatch.setattr("lasgd.lab.recipe.settings.usable_cores", lambda: 16)
    workers = [
        resolve_preset("imagenet", {"data": "x", "ranks": ranks}, {})["workers"]
        for ranks in (1, 4, 32)
    ]
    assert workers == [8, 4, 1]
    torchrun = {"WORLD_SIZE": "16", "LOCAL_WORLD_SIZE": "4"}
    assert resolve_preset("imagenet", {"data": "x"}, torchrun)["workers"] == 4
    assert (
        resolve_preset("imagenet", {"data": "x"}, torchrun | {"SLURM_NTASKS": "16"})["workers"] == 8
    ), "each has its own"


def test_options_take_precedence_over_the_preset(monkeypatch):
    monkeypatch.delenv("WORLD_SIZE", raising=False)
    options = TrainSettings(data="x", samples=5000, label_smoothing=0.2, warmup=0.25)
    merged = config.resolve_settings(options, preset="imagenet")
    assert (merged.samples, merged.epochs, merged.label_smoothing, merged.warmup) == (
        5000,
        None,
        0.2,
        0.25,
    )
    assert merged.model == "resnet50" and merged.weight_decay == IMAGENET["weight_decay"]


def test_a_preset_needs_images_and_a_name_that_is_known():
    with pytest.raises(ConfigurationError, match="specify the dataset with --data DIR"):
        resolve_preset("imagenet", {}, {})
    with pytest.raises(
        ConfigurationError, match=r"preset 'imagent' is not known.*Did you mean 'imagenet'"
    ):
        resolve_preset("imagent", {"data": "x"}, {})


def test_a_preset_changes_nothing_in_a_resumed_run(monkeypatch):
    monkeypatch.delenv("WORLD_SIZE", raising=False)
    stored = TrainSettings(data="x", ranks=8, lr=0.8)
    assert config.resolve_settings(TrainSettings(data="x"), stored, preset="imagenet") == stored
