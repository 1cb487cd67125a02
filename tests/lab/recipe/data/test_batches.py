import itertools
import os
import pickle
import shutil
import tarfile
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch
from PIL import Image

from lasgd.errors import DataError
from lasgd.lab.recipe.data import augment, dataset
from lasgd.lab.recipe.data.batches import Batch, TrainingImages, training_loader, validation_loader
from lasgd.lab.recipe.data.dataset import ImageSplits, open_data
from lasgd.lab.recipe.data.images import ImageFiles, list_images
from lasgd.lab.recipe.evaluation import evaluate
from lasgd.lab.recipe.models import build_model
from training_batches import training_batches

EXAMPLES = Path(os.environ.get("LASGD_TEST_DATA", Path(__file__).parents[5] / "shared" / "data"))


def picture(width: int, height: int, seed: int, mode: str = "RGB") -> Image.Image:
    shape = (height, width, 3) if mode == "RGB" else (height, width)
    return Image.fromarray(np.random.default_rng(seed).integers(0, 256, shape, dtype=np.uint8))


def make_folder(
    root: Path, *, size=(16, 16), mode="RGB", suffix="png", classes=("cat", "dog"), train=6, val=3
) -> Path:
    """A folder in ImageNet layout; `size` is one (width, height) or a list to cycle through."""
    sizes = itertools.cycle(size if isinstance(size, list) else [size])
    seeds = itertools.count()
    for split, number in (("train", train), ("val", val)):
        for name in classes:
            folder = root / split / name
            folder.mkdir(parents=True)
            for index in range(number):
                picture(*next(sizes), next(seeds), mode).save(folder / f"{index}.{suffix}")
    return root


@pytest.fixture
def folder(tmp_path):
    return make_folder(tmp_path / "pets")


def batches(
    data: ImageSplits, count: int, *, seed=0, rank=0, ranks=1, batch_size=4, workers=0
) -> list[Batch]:
    with closing(
        training_batches(
            data, seed=seed, rank=rank, ranks=ranks, batch_size=batch_size, workers=workers
        )
    ) as endless:
        return list(itertools.islice(endless, count))


def validation(data: ImageSplits, batch_size: int, workers: int) -> list[tuple]:
    return [batch.on("cpu") for batch in validation_loader(data, batch_size, workers)]


def same(left: list[Batch], right: list[Batch]) -> bool:
    return len(left) == len(right) and all(
        torch.equal(a.pixels, b.pixels)
        and torch.equal(a.labels, b.labels)
        and a.indices == b.indices
        for a, b in zip(left, right, strict=True)
    )


# Opening


def test_the_digits_are_split_four_to_one_in_every_class():
    data = open_data("digits")
    assert (data.channels, data.image_size, data.classes) == (1, 8, tuple("0123456789"))
    train, val = (
        np.bincount([split[index][1] for index in range(len(split))])
        for split in (data.train, data.val)
    )
    assert train.sum() + val.sum() == 1797
    # rounding to whole images, of about 180 a class
    assert np.abs(val / (train + val) - 0.2).max() < 0.005


@pytest.mark.slow
def test_the_digits_are_those_of_scikit_learn():
    from sklearn.datasets import load_digits

    for ours, theirs in zip(dataset._load_digits(), load_digits(return_X_y=True), strict=True):
        assert np.array_equal(ours, theirs)
        assert ours.dtype == theirs.dtype


def test_the_digits_are_split_the_same_way_every_time_and_share_no_image():
    first, second = open_data("digits"), open_data("digits")
    assert np.array_equal(first.val.pixels, second.val.pixels)
    assert not {image.tobytes() for image in first.train.pixels} & {
        image.tobytes() for image in first.val.pixels
    }


def test_the_digits_are_normalised_to_zero_mean_and_unit_variance():
    data = open_data("digits")
    values = torch.cat([images for images, _ in validation(replace(data, val=data.train), 2000, 0)])
    values = torch.cat([values, *(images for images, _ in validation(data, 2000, 0))])
    assert abs(values.mean()) < 1e-3
    assert abs(values.std() - 1) < 1e-3


def test_the_digits_keep_their_size():
    assert open_data("digits", 8).image_size == 8
    with pytest.raises(DataError, match=r"8x8 gray pixels"):
        open_data("digits", 32)


def test_a_folder_gives_its_classes_in_order_and_its_images_with_their_labels(folder):
    data = open_data(str(folder))
    assert (data.classes, data.channels, data.image_size) == (
        ("cat", "dog"),
        3,
        16,
    )
    assert [data.train[index][1] for index in range(12)] == [0] * 6 + [1] * 6
    assert np.array_equal(
        data.train[7][0], np.asarray(Image.open(folder / "train" / "dog" / "1.png"))
    )


def test_an_archive_with_or_without_a_folder_on_top_is_as_good_as_the_folder(
    folder, tmp_path, monkeypatch
):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    for name, top in (("a.tar", "pets"), ("b.tar.xz", ".")):
        with tarfile.open(tmp_path / name, "w:xz" if name.endswith("xz") else "w") as tar:
            tar.add(folder, top)
        data = open_data(str(tmp_path / name))
        assert same(batches(data, 2), batches(open_data(str(folder)), 2))


def test_a_name_in_an_empty_folder_is_said_to_be_missing_there(tmp_path):
    with pytest.raises(DataError, match="cats' does not exist"):
        open_data(str(tmp_path / "cats"))


def test_a_folder_of_another_structure_is_refused_with_what_was_found(tmp_path):
    for name in ("val", "test"):
        (tmp_path / name).mkdir()
    with pytest.raises(DataError, match=r"expected train/<class>/<images> .*Found 'test', 'val'\."):
        open_data(str(tmp_path))


def test_two_data_sets_in_one_folder_are_not_chosen_between(tmp_path):
    for name in ("a", "b"):
        make_folder(tmp_path / name, train=1, val=1)
    with pytest.raises(DataError, match=r"Found 'a', 'b'"):
        open_data(str(tmp_path))


def test_a_class_that_only_val_has_is_named(folder):
    (folder / "train" / "dog").rename(folder / "train" / "wolf")
    with pytest.raises(DataError, match=r"not trained on the classes 'dog'\."):
        open_data(str(folder))


def test_an_empty_training_class_is_named(folder):
    for file in (folder / "train" / "dog").iterdir():
        file.rename(file.with_suffix(".txt"))
    with pytest.raises(DataError, match=r"'dog' have no images"):
        open_data(str(folder))


def test_a_split_without_class_folders_is_refused(tmp_path):
    (tmp_path / "train").mkdir()
    (tmp_path / "val").mkdir()
    with pytest.raises(DataError, match=r"train: found no images. Expected <class>/<file>"):
        open_data(str(tmp_path))


def test_hidden_files_and_files_that_are_no_images_do_not_count(folder):
    (folder / "train" / ".hidden").mkdir()
    (folder / "train" / "cat" / ".DS_Store").write_bytes(b"")
    (folder / "train" / "cat" / "._0.png").write_bytes(b"")
    (folder / "train" / "cat" / "labels.csv").write_bytes(b"")
    (folder / "val" / "dog" / "README").write_bytes(b"")
    data = open_data(str(folder))
    assert (len(data.train), data.classes) == (12, ("cat", "dog"))


def test_images_in_folders_below_a_class_belong_to_it(tmp_path):
    (tmp_path / "images").mkdir()
    for name in ("b.JPEG", "images/a.png", "a.jpg"):
        (tmp_path / name).write_bytes(b"")
    assert list_images(tmp_path) == ["a.jpg", "b.JPEG", "images/a.png"]


@pytest.mark.parametrize(
    ("size", "given", "expected", "augmentation"),
    [
        ((20, 20), None, 20, "shift"),
        ((20, 20), 12, 12, "shift"),
        ((96, 96), None, 96, "shift"),
        ((97, 97), None, 224, "crop"),
        ((97, 97), 97, 97, "shift"),
        ((97, 97), 64, 64, "crop"),
        ((20, 24), None, 224, "crop"),
        ([(20, 20), (24, 24)], 16, 16, "crop"),
    ],
)
def test_the_image_size_is_the_files_own_or_that_of_photographs(
    tmp_path, size, given, expected, augmentation
):
    data = open_data(str(make_folder(tmp_path, size=size, train=2, val=1)), given)
    assert (data.image_size, data.augmentation.kind) == (expected, augmentation)
    (batch,) = batches(data, 1)
    assert batch.pixels.shape == (4, 3, expected, expected)
    for images, labels in validation(data, 2, 0):
        assert images.shape == (len(labels), 3, expected, expected)


@pytest.mark.parametrize(("mode", "channels"), [("RGB", 3), ("L", 1)])
@pytest.mark.parametrize("suffix", ["jpg", "png", "bmp", "webp", "tif"])
def test_grey_files_give_one_channel_and_all_others_three(tmp_path, mode, channels, suffix):
    data = open_data(str(make_folder(tmp_path, mode=mode, suffix=suffix, train=2, val=1)))
    if suffix != "webp":  # a format that knows no grey
        assert data.channels == channels
    assert batches(data, 1)[0].pixels.shape == (4, data.channels, 16, 16)


@pytest.mark.parametrize("mode", ["P", "RGBA", "LA", "CMYK", "1", "I;16"])
def test_files_of_an_unusual_mode_among_colour_ones_are_converted(folder, mode):
    grey = Image.fromarray(np.full((16, 16), 130, np.uint8))
    if mode == "I;16":
        image = Image.fromarray(np.full((16, 16), 130 * 257, np.uint16))
    else:
        image = (
            grey.convert("RGB").convert(mode)
            if mode == "CMYK"
            else grey.convert(mode, dither=Image.Dither.NONE)
        )
    image.save(folder / "train" / "cat" / ("0.tif" if mode == "CMYK" else "0.png"))
    if mode == "CMYK":
        (folder / "train" / "cat" / "0.png").unlink()
    pixels, label = open_data(str(folder)).train[0]
    assert pixels.shape == (16, 16, 3)
    assert label == 0
    # the palette is coarse
    assert np.abs(pixels.astype(int) - (255 if mode == "1" else 130)).max() <= 3


@pytest.mark.parametrize(("suffix", "shape"), [("jpg", (80, 100, 3)), ("png", (64, 80, 3))])
def test_a_large_photograph_is_decoded_at_reduced_size(tmp_path, suffix, shape):
    data = open_data(str(make_folder(tmp_path, size=(800, 640), suffix=suffix, train=1, val=1)), 32)
    assert data.train[0][0].shape == shape  # an eighth or a tenth, still at least twice 32
    assert data.val[0][0].shape == (32, 32, 3)


@pytest.mark.parametrize(
    ("size", "passes", "shown"), [(128, 29, 0.35), (128, 30, 0.08), (32, 5, None)]
)
def test_in_a_short_run_random_crops_are_larger(tmp_path, size, passes, shown):
    data = open_data(str(make_folder(tmp_path, size=(size, size), train=2, val=1))).for_run(passes)
    assert augment.MIN_AREAS.get(data.augmentation.kind) == shown


@pytest.mark.parametrize(("train", "augmentation"), [((140, 70), "auto"), ((70, 70), "crop")])
def test_validation_shows_the_middle_where_training_shows_crops(tmp_path, train, augmentation):
    folder = make_folder(tmp_path, size=train, train=1, val=1)
    image = np.zeros((70, 140, 3), np.uint8)
    # a little more than the middle 32/37 of the shorter side, offset by whole pixels
    image[3:66, 39:101] = 255
    Image.fromarray(image).save(folder / "val" / "cat" / "0.png")
    ((images, labels),) = validation(open_data(str(folder), 32, augmentation), 8, 0)
    assert labels.tolist() == [0, 1]
    assert torch.allclose(
        images[0].mean((1, 2)), torch.tensor([(1 - 0.485) / 0.229, 0.544 / 0.224, 0.594 / 0.225])
    )


# Batches


@pytest.mark.processes
@pytest.mark.parametrize("kind", ["digits", "small", "photographs"])
def test_the_number_of_workers_changes_no_bit(tmp_path, kind):
    if kind == "digits":
        data = open_data("digits")
    else:
        size = (16, 16) if kind == "small" else [(60, 44), (50, 70)]
        data = open_data(
            str(make_folder(tmp_path, size=size, suffix="jpg")), None if kind == "small" else 32
        )
    assert same(batches(data, 5, workers=0), batches(data, 5, workers=2))
    inside, outside = (list(validation(data, 100, workers)) for workers in (0, 2))
    assert all(
        torch.equal(a, b)
        for left, right in zip(inside, outside, strict=True)
        for a, b in zip(left, right, strict=True)
    )


def test_the_datasets_can_be_sent_to_workers_that_are_spawned_as_on_windows_and_macos(folder):
    data = open_data(str(folder))
    sent = TrainingImages(data, seed=0)
    assert same([pickle.loads(pickle.dumps(sent)).batch(1, [0, 2])], [sent.batch(1, [0, 2])])
    pickle.dumps(validation_loader(data, 2, 0).collate_fn)


@pytest.mark.processes
def test_the_epoch_reaches_persistent_workers(folder):
    data = open_data(str(folder))
    loader = training_loader(data, seed=0, batch_size=4, workers=1)
    for epoch in range(2):
        loader.dataset.set_epoch(epoch)
        loaded = list(loader)
        expected = [TrainingImages(data, seed=0).batch(epoch, batch.indices) for batch in loaded]
        assert same(loaded, expected)


@pytest.mark.linux  # other systems allow only names in Unicode
def test_names_of_any_bytes_are_found_again(tmp_path):
    name = os.fsencode(tmp_path) + b"/train/cat/\xff\xfe.png"
    make_folder(tmp_path, train=1, val=1)
    os.rename(tmp_path / "train" / "cat" / "0.png", name)
    assert bytes(ImageFiles.find(tmp_path / "train", ["cat", "dog"]).path(0)) == name


def test_seed_and_rank_change_order_and_augmentation(folder):
    data = open_data(str(folder))
    runs = [batches(data, 3, seed=seed, rank=rank, ranks=2) for seed in (0, 1) for rank in (0, 1)]
    assert not any(same(left, right) for left, right in itertools.combinations(runs, 2))


def test_the_ranks_together_see_every_image_once_per_epoch(folder):
    shards = [
        batches(open_data(str(folder)), 4, rank=rank, ranks=2, batch_size=3) for rank in range(2)
    ]
    first, second = (
        [i for shard in shards for batch in shard[at : at + 2] for i in batch.indices]
        for at in (0, 2)
    )
    assert sorted(first) == sorted(second) == list(range(12)) and first != second
    assert all(
        batch.pixels.shape == (3, 3, 16, 16) and batch.labels.dtype == torch.int64
        for batch in shards[0]
    )


def test_making_batches_leaves_the_training_thread_s_random_numbers_alone(folder):
    data = open_data(str(folder))
    torch.manual_seed(0)
    before = torch.get_rng_state()
    batches(data, 2)
    assert torch.equal(torch.get_rng_state(), before)


def test_validation_shows_every_image_once_in_order_and_unchanged(folder):
    shown = list(validation(open_data(str(folder)), 4, 0))
    assert [len(labels) for _, labels in shown] == [4, 2]
    assert torch.cat([labels for _, labels in shown]).tolist() == [0, 0, 0, 1, 1, 1]
    expected = np.asarray(Image.open(folder / "val" / "dog" / "2.png")) / 255
    expected = (expected - [0.485, 0.456, 0.406]) / [0.229, 0.224, 0.225]
    assert np.allclose(shown[1][0][1].permute(1, 2, 0), expected, atol=1e-5)


# Damaged files


def damage(path: Path, how: str) -> None:
    data = path.read_bytes()
    if how == "missing":
        path.unlink()
    else:
        path.write_bytes(
            {"truncated": data[: len(data) * 2 // 3], "empty": b"", "text": b"<html>"}[how]
        )


@pytest.mark.parametrize("suffix", ["jpg", "png"])
@pytest.mark.parametrize(
    ("how", "reason"),
    [
        ("truncated", "truncated"),
        ("empty", "is not an image in a supported format"),
        ("text", "is not an image in a supported format"),
        ("missing", "No such file or directory"),
    ],
)
def test_an_unreadable_training_image_is_named_and_replaced_by_the_next(
    tmp_path, suffix, how, reason
):
    folder = make_folder(tmp_path / "pets", suffix=suffix, size=(32, 32))
    data = open_data(str(folder))
    damage(folder / "train" / "cat" / f"5.{suffix}", how)
    (batch,) = batches(data, 1, batch_size=12)
    assert len(batch.skipped) == 1
    assert batch.skipped[0].startswith(f"{folder / 'train' / 'cat' / '5'}.{suffix}: ")
    assert reason in batch.skipped[0]
    assert batch.labels.sum() == 7  # the first dog stands in for the last cat


def test_an_unreadable_validation_image_is_left_out_and_named(folder):
    data = open_data(str(folder))
    for index in range(3):
        damage(folder / "val" / "cat" / f"{index}.png", "truncated")
    cats, dogs = validation_loader(data, 3, 0)
    assert (len(cats.labels), len(cats.skipped), dogs.labels.tolist()) == (0, 3, [1, 1, 1])


def test_a_dataset_of_which_nothing_can_be_read_is_an_error(folder):
    data = open_data(str(folder))
    for file in (*(folder / "train").glob("*/*"), *(folder / "val").glob("*/*")):
        damage(file, "text")
    with pytest.raises(DataError, match=r"too many unreadable images: .*train"):
        batches(data, 1, batch_size=1)[0].on("cpu")
    with pytest.raises(DataError, match=r"no validation image can be read: .*0.png"):
        evaluate(build_model("cnn4", num_classes=2, channels=3), data, workers=0)


def test_the_replacement_is_the_same_every_time(folder):
    data = open_data(str(folder))
    for index in (0, 1, 5):
        damage(folder / "train" / "dog" / f"{index}.png", "truncated")
    first, second = batches(data, 3, batch_size=12), batches(data, 3, batch_size=12)
    assert same(first, second)
    assert [batch.skipped for batch in first] == [batch.skipped for batch in second]
    assert len(set(first[0].skipped)) == 3


@pytest.mark.parametrize(("split", "images"), [("train", 12), ("val", 6)])
def test_a_folder_of_unreadable_files_is_refused_when_it_is_opened(folder, split, images):
    for file in (folder / split).glob("*/*"):
        damage(file, "text")
    with pytest.raises(
        DataError, match=rf"none of the images tried can be read: .*{split}.* {images - 3} more"
    ):
        open_data(str(folder))


def test_the_error_for_unsorted_imagenet_explains_how_to_sort_it(folder):
    shutil.rmtree(folder / "val")
    (folder / "val").mkdir()
    (folder / "val" / "ILSVRC2012_val_00000001.JPEG").touch()
    with pytest.raises(DataError, match=r"val: found no images.*image-classifier.md"):
        open_data(str(folder))


# Real images


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.skipif(
    not (EXAMPLES / "tiny-imagenet-20.tar.xz").exists(), reason=f"no example data in {EXAMPLES}"
)
def test_a_real_archive_opens_and_gives_batches(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    data = open_data(str(EXAMPLES / "tiny-imagenet-20.tar.xz"))
    assert (len(data.classes), len(data.train), len(data.val)) == (20, 10_000, 1_000)
    assert (data.image_size, data.channels, data.augmentation.kind) == (64, 3, "shift")
    drawn = batches(data, 20, batch_size=32, workers=1)
    assert abs(torch.cat([batch.on("cpu")[0] for batch in drawn]).mean()) < 0.5
    assert not any(batch.skipped for batch in drawn)
