"""From settings to what one rank needs: what is refused before a local step."""

from __future__ import annotations

import pytest
import torch
from PIL import Image

from lasgd.library.common.errors import ConfigurationError
from lasgd.recipe.data.dataset import open_data
from lasgd.recipe.settings import TrainSettings
from lasgd.recipe.setup import budget, make_model, open_dataset

DIGITS = open_data("digits")


def test_the_budget_is_the_samples_or_so_many_passes_over_the_training_images():
    assert budget(TrainSettings(samples=999), DIGITS) == 999
    assert budget(TrainSettings(epochs=0.5), DIGITS) == -(-len(DIGITS.train) // 2)
    assert budget(TrainSettings(), DIGITS) == 60 * len(DIGITS.train)


@pytest.mark.parametrize(
    ("settings", "what"),
    [
        (TrainSettings(epochs=0.01, ranks=2), r"--epochs: 0\.01 times 1,4\d\d images"),
        (TrainSettings(samples=63, ranks=2), "--samples: 63"),
    ],
)
def test_a_budget_of_less_than_one_batch_on_every_rank_is_refused_however_it_is_given(
    settings, what
):
    expected = (
        f"{what} is less than one batch on every rank: 2 ranks times a batch of 32 need at least 64"
    )
    with pytest.raises(ConfigurationError, match=expected):
        budget(settings, DIGITS)


def test_batch_norm_over_one_value_is_refused_and_where_there_are_more_it_is_not():
    with pytest.raises(
        ConfigurationError, match=r"--batch-size: .* one image at a time: .*more than 1 value"
    ):
        make_model(TrainSettings(model="cnn4", norm="batch", batch_size=1), DIGITS)
    make_model(TrainSettings(model="cnn4", norm="batch", batch_size=2), DIGITS)
    make_model(TrainSettings(model="cnn4", batch_size=1), DIGITS)
    # its last feature map is 2x2
    make_model(TrainSettings(model="resnet20", norm="batch", batch_size=1), DIGITS)


def test_looking_whether_single_images_will_do_changes_neither_the_model_nor_the_random_numbers():
    states = []
    for batch_size in (1, 2):
        model = make_model(
            TrainSettings(model="resnet20", norm="batch", batch_size=batch_size), DIGITS
        )
        assert model.training
        states.append([*model.state_dict().values(), torch.get_rng_state()])
    assert all(map(torch.equal, *states))


def test_a_run_trains_on_larger_parts_if_its_budget_is_a_short_one(tmp_path):
    for split in ("train", "val"):
        for name in ("cat", "dog"):
            (tmp_path / split / name).mkdir(parents=True)
            Image.new("RGB", (30, 20)).save(tmp_path / split / name / "0.png")

    def kind(**budget):
        settings = TrainSettings(data=str(tmp_path), image_size=16, ranks=1, batch_size=1, **budget)
        return open_dataset(settings).augmentation.kind

    assert kind(samples=10) == "large crop"
    assert kind(epochs=90) == kind(seconds=5) == "crop"
