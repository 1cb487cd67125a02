"""Datasets without a complete validation split: images are held out, and classes may be missing."""

import shutil
import tarfile

import numpy as np
import pytest
from PIL import Image

from lasgd.errors import DataError
from lasgd.lab.recipe.data import dataset
from lasgd.lab.recipe.data.dataset import open_data, open_validation

COUNTS = {"bus": 20, "ship": 2, "train": 10, "tram": 1}


def write_classes(root, counts=COUNTS):
    """Writes one folder per class. The gray level of an image is its number."""
    numbers = iter(range(256))
    for name, count in counts.items():
        (root / name).mkdir(parents=True)
        for index in range(count):
            Image.new("L", (4, 4), next(numbers)).save(root / name / f"{index:02}.png")
    return root


def contents(images):
    return [
        (int(pixels[0, 0, 0]), label)
        for pixels, label in map(images.__getitem__, range(len(images)))
    ]


@pytest.mark.parametrize("is_archive", [False, True])
@pytest.mark.parametrize("classes_in", ["", "train", "vehicles", "vehicles/train"])
def test_the_same_fifth_of_each_class_is_held_out_in_every_layout(
    tmp_path, monkeypatch, classes_in, is_archive
):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    write_classes((source := tmp_path / "data") / classes_in)
    if is_archive:
        with tarfile.open(source := tmp_path / "data.tar.gz", "w:gz") as tar:
            tar.add(tmp_path / "data", ".")
    data = open_data(str(source))
    assert (
        data.classes == tuple(COUNTS) and "26 images for training and 7 held out" in data.describe()
    )
    # These are pinned, because hosts and resumed runs must agree on them.
    assert contents(data.val) == [(0, 0), (4, 0), (7, 0), (9, 0), (20, 1), (22, 2), (26, 2)]
    assert sorted(number for number, _ in contents(data.train) + contents(data.val)) == list(
        range(33)
    )
    evaluated = open_validation(str(source), data.classes, data.preprocessing, was_trained_on=True)
    assert contents(evaluated.val) == contents(data.val)


@pytest.mark.parametrize("classes_in", ["", "vehicles", "train", "vehicles/train"])
def test_of_another_dataset_without_a_validation_split_all_images_are_evaluated(
    tmp_path, classes_in
):
    write_classes(tmp_path / classes_in)
    preprocessing = open_data(str(tmp_path)).preprocessing
    assert len(open_validation(str(tmp_path), tuple(COUNTS), preprocessing).val) == 33


def test_hosts_whose_held_out_images_differ_have_different_fingerprints(tmp_path):
    first = open_data(str(write_classes(tmp_path / "a" / "train").parent))
    shutil.copytree(tmp_path / "a", tmp_path / "b")
    assert open_data(str(tmp_path / "b")).fingerprint() == first.fingerprint()
    (tmp_path / "b" / first.val.files.path(0).relative_to(tmp_path / "a")).write_bytes(b"")
    assert open_data(str(tmp_path / "b")).fingerprint() != first.fingerprint()


@pytest.mark.parametrize(
    "classes_in, other",
    [
        ("", "__MACOSX/bus"),
        ("vehicles", "__MACOSX/vehicles/train/x"),
        ("", "train/steam"),
    ],
)
def test_a_folder_without_images_changes_neither_the_classes_nor_the_splits(
    tmp_path, classes_in, other
):
    write_classes(tmp_path / classes_in)
    (tmp_path / other).mkdir(parents=True)
    data = open_data(str(tmp_path))
    assert (data.classes, len(data.train), len(data.val)) == (tuple(COUNTS), 26, 7)
    evaluated = open_validation(
        str(tmp_path), data.classes, data.preprocessing, was_trained_on=True
    )
    assert contents(evaluated.val) == contents(data.val)


@pytest.mark.parametrize(
    "train, other, is_validation",
    [
        ("training_set", "test_set", False),
        ("Training", "Testing", False),
        ("seg_train/seg_train", "seg_test/seg_test", False),
        ("train_data", "val_data", True),
        ("TrainSet", "ValidationSet", True),
        ("train/train", "valid/valid", True),
    ],
)
def test_folders_whose_names_differ_only_in_the_split_are_splits(
    tmp_path, train, other, is_validation
):
    write_classes(tmp_path / train, {"cat": 10, "dog": 10})
    write_classes(tmp_path / other, {"cat": 3, "dog": 3})
    data = open_data(str(tmp_path))
    assert data.classes == ("cat", "dog")
    assert (len(data.train), len(data.val)) == ((20, 6) if is_validation else (16, 4))
    evaluated = open_validation(
        str(tmp_path), data.classes, data.preprocessing, was_trained_on=True
    )
    assert contents(evaluated.val) == contents(data.val)


@pytest.mark.parametrize(
    "folders",
    [
        ["bullet_train", "test_tube", "valley"],
        ["#", "$", "@"],
        ["cat/persian", "cat/siamese", "dog/beagle", "dog/pug"],
    ],
)
def test_classes_that_only_resemble_splits_or_system_folders_are_classes(tmp_path, folders):
    data = open_data(str(write_classes(tmp_path, dict.fromkeys(folders, 3))))
    assert set(data.classes) == {folder.split("/")[0] for folder in folders}


@pytest.mark.parametrize("name", ["@eaDir", "bus/@eaDir/00.png", "#recycle", "$RECYCLE.BIN"])
def test_thumbnails_and_deleted_files_are_no_part_of_the_dataset(tmp_path, name):
    fingerprint = open_data(str(write_classes(tmp_path))).fingerprint()
    write_classes(tmp_path, {name: 2})
    assert open_data(str(tmp_path)).fingerprint() == fingerprint


def test_a_large_dataset_holds_out_a_smaller_share():
    labels = np.repeat([0, 1], [150_000, 50_000])
    assert np.bincount(labels[dataset.hold_out(labels)]).tolist() == [7500, 2500]


@pytest.mark.parametrize("name", ["val", "valid", "validation", "Val", "VALIDATION"])
def test_classes_may_be_missing_from_the_validation_split(tmp_path, name):
    write_classes(tmp_path / "train")
    write_classes(tmp_path / name, {"ship": 0, "tram": 2})
    data = open_data(str(tmp_path))
    assert len(data.train) == 33 and contents(data.val) == [(0, 3), (1, 3)]
    assert "no validation images of 'bus', 'ship', 'train'" in data.describe()
    assert contents(
        open_validation(str(tmp_path), data.classes, data.preprocessing).val
    ) == contents(data.val)


@pytest.mark.parametrize(
    "folders, counts, words",
    [
        (["val", "test"], COUNTS, "expected train/<class>/<images>"),
        (["2023", "2024"], {"cat": 3, "dog": 3}, "could be '2023', '2024', or the subfolders"),
        (["a/a", "b/b"], {"cat": 3, "dog": 3}, "or the subfolders 'cat', 'dog'"),
        (["train_data", "holdout"], {"cat": 3, "dog": 3}, "into a folder named train"),
        (["train_data", ""], {"cat": 3, "dog": 3}, "the subfolders 'cat', 'dog' of 'train_data'"),
        ([""], {"training_set": 3, "test_set": 3}, "expected train/<class>/<images>"),
        ([""], {"train": 3, "test": 3}, "expected train/<class>/<images>"),
        ([""], {"cat": 1, "dog": 1}, "no class has two images"),
    ],
)
def test_splits_are_not_mistaken_for_classes_and_something_must_be_left_to_hold_out(
    tmp_path, folders, counts, words
):
    for folder in folders:
        write_classes(tmp_path / folder, counts)
    with pytest.raises(DataError, match=words):
        open_data(str(tmp_path))


def test_images_are_named_alike_on_all_systems_because_ranks_compare_the_names(tmp_path):
    for split in ("Train", "VAL"):
        for path in ("a/B.png", "a/a/1.png", "a/a0.png", "Z/1.png"):
            (tmp_path / split / path).parent.mkdir(parents=True, exist_ok=True)
            Image.new("L", (4, 4)).save(tmp_path / split / path)
    data = open_data(str(tmp_path))
    # Windows would ignore the case, and a backslash would sort after the digits.
    expected = ["Z/1.png", "a/B.png", "a/a/1.png", "a/a0.png"]
    for images in (data.train, data.val):
        assert [name.decode() for name in images.files.names] == expected
