import shutil

import numpy as np
import pytest
import torch
from PIL import Image

from lasgd.lab.recipe.data import augment
from lasgd.lab.recipe.data.augment import Augmentation, build_transform, seeded_rng, stack_images
from lasgd.lab.recipe.data.dataset import open_data
from lasgd.lab.recipe.data.preprocessing import Preprocessing
from lasgd.lab.recipe.settings import TrainSettings, resolve_preset

KINDS = [
    Augmentation("shift"),
    *(Augmentation(kind, mirrors=True) for kind in ("shift", "crop", "large crop")),
]


def pictures(count: int, side: int, channels: int = 3) -> list[np.ndarray]:
    generator = np.random.default_rng(0)
    return [
        generator.integers(1, 256, (side, side, channels), dtype=np.uint8) for _ in range(count)
    ]


@pytest.mark.parametrize("kind", KINDS)
def test_the_same_seed_gives_the_same_pixels_and_another_seed_others(kind):
    def draw(seed: int) -> torch.Tensor:
        with seeded_rng(seed):
            return build_transform(kind, 16)(pictures(8, 16))

    assert torch.equal(draw(5), draw(5))
    assert not torch.equal(draw(5), draw(6))


@pytest.mark.parametrize("kind", KINDS)
def test_the_training_thread_s_random_numbers_are_left_alone(kind):
    torch.manual_seed(1)
    undisturbed = torch.rand(3)
    torch.manual_seed(1)
    with seeded_rng(99):
        build_transform(kind, 16)(pictures(2, 16))
    assert torch.equal(torch.rand(3), undisturbed)


def test_a_failure_inside_gives_the_generator_back_too():
    before = torch.get_rng_state()
    with pytest.raises(ZeroDivisionError), seeded_rng(1):
        raise ZeroDivisionError
    assert torch.equal(torch.get_rng_state(), before)


@pytest.mark.parametrize(("kind", "flips"), [(KINDS[0], {False}), (KINDS[1], {False, True})])
def test_a_shifted_image_is_a_window_of_the_zero_padded_one(kind, flips):
    images = pictures(64, 8, 1)
    with seeded_rng(3):
        result = build_transform(kind, 8)(images)
    assert result.shape == (64, 1, 8, 8)
    assert result.dtype == torch.uint8
    seen = set()
    for image, found in zip(images, result.numpy(), strict=True):
        padded = np.pad(image[:, :, 0], 1)
        windows = {
            (top, left, flip): padded[top : top + 8, left : left + 8][:, :: -1 if flip else 1]
            for top in range(3)
            for left in range(3)
            for flip in (False, True)
        }
        (match,) = [key for key, window in windows.items() if np.array_equal(window, found[0])]
        seen.add(match)
    assert {flip for _, _, flip in seen} == flips
    assert {(top, left) for top, left, _ in seen} == {
        (top, left) for top in range(3) for left in range(3)
    }


@pytest.mark.parametrize("mirror", [False, True])
@pytest.mark.parametrize("kind", ["shift", "crop", "none"])
def test_images_are_mirrored_exactly_if_the_description_says_so(tmp_path, kind, mirror):
    ramp = np.tile(np.arange(10, 250, 5, dtype=np.uint8), (48, 1))  # brighter on the right
    for name in ("a/0.png", "a/1.png", "b/0.png"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        Image.fromarray(ramp).save(tmp_path / name)
    data = open_data(str(tmp_path), 32, kind, mirror=mirror)
    with seeded_rng(0):
        batch = build_transform(data.augmentation, 32)([data.train[0][0]] * 32)
    is_mirrored = bool((batch[:, 0, 16, 8] > batch[:, 0, 16, 24]).any())
    assert is_mirrored == (mirror and kind != "none") == ("left-right" in data.describe())


def test_only_the_imagenet_preset_mirrors_by_default_because_a_class_may_depend_on_the_side():
    assert not TrainSettings().mirror
    assert resolve_preset("imagenet", {"data": "photos"}, {})["mirror"]


def test_images_of_different_shapes_become_crops_of_one_size():
    images = [
        np.full((height, width, 3), 200, np.uint8)
        for height, width in ((50, 70), (90, 40), (64, 64))
    ]
    with seeded_rng(0):
        result = build_transform(Augmentation("crop", mirrors=True), 32)(images)
    assert result.shape == (3, 3, 32, 32)
    assert (result == 200).all(), "a part of a plain image is plain"


@pytest.mark.parametrize("mode", ["RGB", "L"])
def test_a_crop_of_a_photograph_is_what_pillow_alone_makes_of_the_file(tmp_path, monkeypatch, mode):
    noise = np.random.default_rng(0).integers(0, 256, (30, 40, 3), dtype=np.uint8)
    for split in ("train", "val"):
        (tmp_path / split / "one").mkdir(parents=True)
        photograph = (
            Image.fromarray(noise).resize((500, 375), Image.Resampling.BICUBIC).convert(mode)
        )
        photograph.save(tmp_path / split / "one" / "0.jpg", quality=95)
    shutil.copytree(tmp_path / "train" / "one", tmp_path / "train" / "two")
    monkeypatch.setattr(augment, "_sample_crop_box", lambda *_: (20, 30, 400, 300))
    monkeypatch.setattr(torch, "rand", lambda size: torch.ones(size))  # no flip
    data = open_data(str(tmp_path))
    found = build_transform(data.augmentation, 224)([data.train[0][0]])[0]
    with Image.open(tmp_path / "train/one/0.jpg") as image:
        expected = image.crop((20, 30, 420, 330)).resize((224, 224), Image.Resampling.BILINEAR)
    difference = found.permute(1, 2, 0).numpy() - np.asarray(expected, np.float32).reshape(
        224, 224, -1
    )
    assert abs(difference).max() <= 2, "rounding, where decoders differ in it"


@pytest.mark.parametrize("least", [0.08, 0.35])
@pytest.mark.parametrize("shape", [(500, 375), (224, 224), (3000, 2), (1, 1)])
def test_a_crop_lies_within_the_image_and_has_the_area_and_sides_that_are_asked_for(shape, least):
    width, height = shape
    with seeded_rng(0):
        parts = np.array([augment._sample_crop_box(width, height, least) for _ in range(2000)])
    left, top, wide, high = parts.T
    assert (left >= 0).all() and (top >= 0).all() and (wide > 0).all() and (high > 0).all()
    assert (left + wide <= width).all() and (top + high <= height).all()
    if min(shape) > 100:
        area = wide * high / (width * height)
        assert least - 0.01 < area.min() < least + 0.02 and 0.9 < area.max() <= 1
        assert 0.7 < (wide / high).min() < 0.8 and 1.25 < (wide / high).max() < 1.4
        assert left.min() == 0 and (left + wide).max() == width


def test_stacking_keeps_every_pixel_and_makes_a_contiguous_copy():
    images = pictures(3, 5)
    batch = stack_images(images)
    assert batch.is_contiguous()
    assert np.array_equal(batch.permute(0, 2, 3, 1).numpy(), np.stack(images))


def test_normalising_takes_each_channel_s_own_constants():
    batch = torch.stack([torch.full((2, 2), value) for value in (102, 51, 0)])[None].to(torch.uint8)
    preprocessing = Preprocessing(size=2, resize=2, mean=(0.2, 0.2, 0.4), std=(0.2, 1.0, 0.2))
    assert preprocessing.normalize(batch)[0, :, 0, 0].tolist() == [1.0, 0.0, -2.0]
