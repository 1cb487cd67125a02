"""From settings to what one rank needs: what is refused before a local step."""

from PIL import Image

from lasgd.lab.recipe.data.dataset import open_data
from lasgd.lab.recipe.settings import TrainSettings
from lasgd.lab.recipe.training import budget, open_dataset

DIGITS = open_data("digits")


def test_the_budget_is_the_samples_or_so_many_passes_over_the_training_images():
    assert budget(TrainSettings(samples=999), DIGITS) == 999
    assert budget(TrainSettings(epochs=0.5), DIGITS) == -(-len(DIGITS.train) // 2)
    assert budget(TrainSettings(), DIGITS) == 60 * len(DIGITS.train)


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
