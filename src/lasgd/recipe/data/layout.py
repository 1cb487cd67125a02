"""Finds the training and validation images of a dataset, or holds some out for validation."""

from __future__ import annotations

import os
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from lasgd.library.common.errors import DataError
from lasgd.recipe.data import sample_order
from lasgd.recipe.data.images import (
    LISTED_EXTENSIONS,
    FolderImageFiles,
    ImageFiles,
    ImageFileSubset,
    format_names,
    is_hidden,
    list_classes,
)
from lasgd.recipe.data.webdataset import WebDatasetFiles, find_shards

VALIDATION_NAMES = ("val", "valid", "validation")
SPLIT_NAMES = ("train", "training", "test", "testing", *VALIDATION_NAMES)
"""A folder with two of these holds the splits of a dataset, which must not be mistaken for its
classes."""

HELD_OUT_SHARE = 0.2
MAX_HELD_OUT = 10_000
"""The share of each class that is held out for validation. It is smaller if that would be more
images in total."""


@dataclass(frozen=True)
class SplitFiles:
    """The class names and the image files of a dataset."""

    classes: list[str]
    train: ImageFiles
    val: ImageFiles
    is_val_held_out: bool = False


def list_splits(folder: Path, cache: Path) -> SplitFiles:
    """Lists the WebDataset shards or the class folders in `folder`.

    Raises DataError for another layout.
    """
    val: ImageFiles | None = None
    if shards := find_shards(folder):
        train: ImageFiles = WebDatasetFiles("train", shards["train"], cache)
        classes = [str(label) for label in range(int(train.labels.max()) + 1)]
        if shards["val"]:
            val = WebDatasetFiles("val", shards["val"], cache)
            unknown_labels = np.setdiff1d(val.labels, train.labels)
            _check_trained(folder, [str(label) for label in unknown_labels])
    else:
        train_folder, val_folder = find_splits(folder)
        classes = list_classes(train_folder)
        if val_folder is not None:
            unknown_classes = set(list_classes(val_folder)) - set(classes)
            _check_trained(val_folder.parent, sorted(unknown_classes))
        train = FolderImageFiles(train_folder, classes)
        if val_folder is not None:
            val = FolderImageFiles(val_folder, classes, needs_all_classes=False)
    if val is not None:
        return SplitFiles(classes, train, val)
    is_held_out = hold_out(train.labels)
    if not is_held_out.any():
        raise DataError(
            f"{folder}: has no validation images, and no class has two images, of which one could "
            "be used."
        )
    return SplitFiles(
        classes,
        train=ImageFileSubset("train", train, ~is_held_out),
        val=ImageFileSubset("val", train, is_held_out),
        is_val_held_out=True,
    )


def _check_trained(root: Path, unknown_classes: list[str]) -> None:
    if unknown_classes:
        raise DataError(
            f"{root}: every class of val needs training images, but train lacks "
            f"{format_names(unknown_classes)}."
        )


def hold_out(labels: np.ndarray) -> np.ndarray:
    """Returns a mask of the images to use for validation, with the same share of each class.

    The mask is the same on every machine and for every seed. A class with a single image keeps it
    for training. Every other class has images in both splits.
    """
    share = min(HELD_OUT_SHARE, MAX_HELD_OUT / len(labels))
    is_held_out = np.zeros(len(labels), bool)
    for label in np.unique(labels).tolist():
        members = np.flatnonzero(labels == label)
        if len(members) > 1:
            order = sample_order.permutation(len(members), sample_order.SPLIT, label)
            count = max(1, round(share * len(members)))
            is_held_out[members[order[:count]]] = True
    return is_held_out


def find_splits(folder: Path) -> tuple[Path, Path | None]:
    """Returns the folder of the training classes, and that of the validation classes or None.

    They are train/ and val/ in `folder` or in one of its subfolders. Otherwise `folder`, or its
    only subfolder, may hold the class folders itself. Raises DataError for any other layout.
    """
    if splits := _named_splits(folder):
        return splits
    subfolders = _subfolders(folder)
    candidates = {}
    for subfolder in subfolders:
        if splits := _named_splits(subfolder):
            candidates[subfolder.name] = splits
    if len(candidates) == 1:
        return next(iter(candidates.values()))
    root = subfolders[0] if len(subfolders) == 1 else folder
    if not candidates and _holds_classes(root):
        return root, None
    children = sorted(child.name for child in folder.iterdir() if not is_hidden(child.name))
    found = format_names(children)
    if candidates:
        found += f", of which {format_names(candidates)} each contain a dataset"
    raise DataError(
        f"{folder}: expected train/<class>/<images> and optionally val/<class>/<images>, or "
        f"<class>/<images> for two or more classes, here or in one folder below; found {found}."
    )


def _named_splits(folder: Path) -> tuple[Path, Path | None] | None:
    """Returns train/ and the validation folder in `folder`, or None if it has no such splits."""
    train = find_subfolder(folder, "train")
    if train is None:
        return None
    for name in VALIDATION_NAMES:
        val = find_subfolder(folder, name)
        if val and not is_empty(val):
            return train, val
    # It may be the class of pictures of trains.
    if _has_images(train) and (not _subfolders(train) or _holds_classes(folder)):
        return None
    return train, None


def find_subfolder(folder: Path, name: str) -> Path | None:
    """Returns the subfolder with a lowercase `name`, which may also be capitalized, or None."""
    # Listing `folder` instead would be slow if it is a class with many images.
    spellings = (name, name.capitalize(), name.upper())
    matches = [spelling for spelling in spellings if (folder / spelling).is_dir()]
    if len(matches) > 1:
        # Windows and macOS ignore the case. Ranks compare the names, so find the real one.
        children = set(os.listdir(folder))
        matches = [spelling for spelling in matches if spelling in children] or matches
    return folder / matches[0] if matches else None


def is_empty(folder: Path) -> bool:
    """Returns whether a folder has only hidden entries."""
    return all(map(is_hidden, os.listdir(folder)))


def _holds_classes(folder: Path) -> bool:
    """Returns whether the subfolders are classes, and not splits or several datasets."""
    subfolders = _subfolders(folder)
    num_splits = sum(subfolder.name.lower() in SPLIT_NAMES for subfolder in subfolders)
    if len(subfolders) < 2 or num_splits > 1:
        return False
    return all(map(_has_images, subfolders))


def _has_images(folder: Path) -> bool:
    with os.scandir(os.fsencode(folder)) as entries:
        return any(entry.name.lower().endswith(LISTED_EXTENSIONS) for entry in entries)


def _subfolders(folder: Path) -> list[Path]:
    with os.scandir(folder) as entries:
        visible = [entry for entry in entries if not is_hidden(entry.name)]
        return sorted(folder / entry.name for entry in visible if entry.is_dir())
