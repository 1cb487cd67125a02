"""Images in shards, as WebDataset packs them, come as those in class folders do."""

from __future__ import annotations

import io
from pathlib import Path

import pytest
import torch
from PIL import Image

from archives import pack
from lasgd.library.common.errors import DataError
from lasgd.recipe.data import webdataset as shards_module
from lasgd.recipe.data.dataset import ImageSplits, open_data
from lasgd.recipe.dataset_consistency import describe_dataset
from training_batches import training_batches


def image(number: int) -> bytes:
    written = io.BytesIO()
    Image.new("RGB", (16, 16), (number, 255 - number, 7)).save(written, "PNG")
    return written.getvalue()


def examples(first: int, label_of=lambda number: number % 2) -> dict[str, bytes]:
    """Eight images, each with its label and something else."""
    files = {}
    for number in range(first, first + 8):
        files |= {f"{number:03}.png": image(number), f"{number:03}.cls": b"%d\n" % label_of(number)}
        files[f"{number:03}.json"] = b"{}"
    return files


@pytest.fixture
def folder(tmp_path) -> Path:
    for shard, first in (("set-train-0", 0), ("set-train-1", 8), ("set-validation-0", 16)):
        pack(tmp_path / "shards" / f"{shard}.tar", examples(first))
    return tmp_path / "shards"


def open_image(folder: Path) -> ImageSplits:
    return open_data(str(folder), cache=folder.parent / "cache")


def test_they_give_the_same_batches_as_class_folders(folder, tmp_path):
    for number in range(24):
        place = tmp_path / "folders" / ("val" if number >= 16 else "train") / str(number % 2)
        place.mkdir(parents=True, exist_ok=True)
        (place / f"{number:03}.png").write_bytes(image(number))
    found = []
    for data in (open_image(folder), open_image(tmp_path / "folders")):
        assert data.classes == ("0", "1") and (len(data.train), len(data.val)) == (16, 8)
        with training_batches(data, seed=3, rank=0, batch_size=5, workers=0) as batches:
            found.append([next(batches) for _ in range(5)])
    for ours, theirs in zip(*found, strict=True):
        assert torch.equal(ours.pixels, theirs.pixels) and torch.equal(ours.labels, theirs.labels)


def test_the_index_is_made_once_and_again_where_a_shard_has_changed(folder, monkeypatch):
    read = []
    images_in = shards_module._scan_shard
    monkeypatch.setattr(
        shards_module, "_scan_shard", lambda path: read.append(path.name) or images_in(path)
    )
    first, again = open_image(folder), open_image(folder)
    assert sorted(read) == ["set-train-0.tar", "set-train-1.tar", "set-validation-0.tar"]
    assert describe_dataset(first) == describe_dataset(again)
    pack(folder / "set-validation-0.tar", examples(16) | examples(24))
    assert len(open_image(folder).val) == 16
    assert read[3:] == ["set-validation-0.tar"]


def test_an_index_that_is_damaged_is_made_again(folder, tmp_path):
    open_image(folder)
    for kept in (tmp_path / "cache").iterdir():
        kept.write_bytes(kept.read_bytes()[:99])
    assert len(open_image(folder).train) == 16
    assert all(kept.stat().st_size > 99 for kept in (tmp_path / "cache").iterdir())


def test_without_a_cache_for_the_index_it_works_too(folder, tmp_path):
    (tmp_path / "cache").write_bytes(b"a file where the folder should be")
    assert len(open_image(folder).train) == 16


@pytest.mark.parametrize(
    "files, mode, words",
    [
        ({"0.png": image(0)}, "w", r"set-train-0.tar: 0.png has no label: there is no 0.cls"),
        (
            {"0.png": image(0), "0.cls": b"cat"},
            "w",
            r"set-train-0.tar: 0.cls: expected a class index .* found b'cat'",
        ),
        (
            {"0.png": image(0), "0.cls": b"1440764"},
            "w",
            r"a class index from 0 to 99,999, found b'1440764'",
        ),
        (
            examples(0),
            "w:gz",
            r"set-train-0.tar: cannot be read as a shard, which is a tar file without compression",
        ),
        (examples(0, lambda number: 0), "w", r"needs training images, but train lacks '1'"),
        ({"notes.txt": b"nothing"}, "w", r"the shards hold no images"),
    ],
)
def test_what_cannot_be_read_is_named(folder, files, mode, words):
    (folder / "set-train-1.tar").unlink()
    pack(folder / "set-train-0.tar", files, mode)
    with pytest.raises(DataError, match=words):
        open_image(folder)


def test_a_folder_without_training_shards_is_refused(folder):
    for path in folder.glob("*train*"):
        path.unlink()
    with pytest.raises(DataError, match=r"none has 'train'. Found 'set-validation-0.tar'"):
        open_image(folder)


def test_without_validation_shards_images_are_held_out(folder):
    (folder / "set-validation-0.tar").unlink()
    data = open_image(folder)
    numbers = [
        [int(split[index][0][0, 0, 0]) for index in range(len(split))]
        for split in (data.train, data.val)
    ]
    assert sorted(numbers[0] + numbers[1]) == list(range(16))
    assert (
        [number % 2 for number in numbers[1]]
        == [label for _, label in map(data.val.__getitem__, range(4))]
        == [0, 0, 1, 1]
    )


def test_a_split_is_known_by_the_beginning_of_a_word_and_an_image_by_its_own_name(folder):
    (folder / "set-train-1.tar").unlink()
    pack(folder / "retrieval-train-1.tar", examples(8) | {"008.mask.png": b"no image of its own"})
    data = open_image(folder)
    assert (len(data.train), len(data.val)) == (16, 8)
    assert data.train[4][0].shape == (16, 16, 3)


def test_an_unsupported_format_is_reported_unless_the_sample_also_has_a_supported_one(folder):
    extra = {"008.jxl": b"a copy", "099.jxl": b"the only image", "099.cls": b"1"}
    pack(folder / "set-train-1.tar", {"010.jxl": b"a copy"} | examples(8) | extra)
    train = open_image(folder).train
    assert len(train) == 17 and all(train[index][0].shape == (16, 16, 3) for index in range(16))
    with pytest.raises(DataError, match=r"099\.jxl: is not an image in a supported format"):
        train[16]


def test_damage_in_the_middle_of_a_shard_is_not_taken_for_its_end(folder):
    shard = folder / "set-train-1.tar"
    content = bytearray(shard.read_bytes())
    content[1024 * 3 : 1024 * 3 + 512] = b"x" * 512
    shard.write_bytes(content)
    with pytest.raises(DataError, match=r"set-train-1.tar: cannot be read as a shard"):
        open_image(folder)


def test_an_archive_beside_what_was_in_it_does_not_matter(tmp_path):
    for split in ("train", "val"):
        place = tmp_path / "data" / "tiny" / split / "cat"
        place.mkdir(parents=True)
        (place / "0.png").write_bytes(image(0))
    pack(tmp_path / "data" / "tiny.tar", {"tiny/train/cat/0.png": image(0)})
    assert open_image(tmp_path / "data").classes == ("cat",)


def test_an_image_whose_shard_was_cut_off_is_named(folder):
    data = open_image(folder)
    shard = folder / "set-train-1.tar"
    shard.write_bytes(shard.read_bytes()[:520])
    with pytest.raises(
        DataError, match=r"set-train-1.tar/008.png: is truncated because its shard ends too early"
    ):
        data.train[4]
