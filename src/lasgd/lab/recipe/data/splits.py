"""Tells the folders of a dataset's splits from those of its classes."""

from __future__ import annotations

import itertools
import re
from collections.abc import Sequence
from pathlib import Path

from lasgd import DataError
from lasgd.lab.recipe.data.images import format_names, has_images, list_folders

VALIDATION_WORDS = ("val", "valid", "validation")
TEST_WORDS = ("test", "testing")
SPLIT_WORDS = {"train", "training", *VALIDATION_WORDS, *TEST_WORDS}

_TRAINING_NAME = re.compile("(.*)train(?:ing)?(.*)")


def find_splits(folder: Path, classes: Sequence[str] = ()) -> tuple[Path, Path | None]:
    """Returns the folder of the training split, and the folder of the validation split or None.

    The splits are train/ and val/, or folders whose names differ only in such a word, like
    seg_train/ and seg_test/. A test split is not used. Without splits, `folder` itself holds the
    class folders. If its only subfolder is not one of the known `classes`, the search continues
    there. Raises DataError if the subfolders may be other splits or several datasets.
    """
    names = list_folders(folder)
    by_name = {name.lower(): folder / name for name in names}
    # A folder train/ with images of its own is a class: the pictures of trains.
    if "train" in by_name and not has_images(by_name["train"]):
        val_folder = _find_sibling(by_name, "train", VALIDATION_WORDS)
        return _unwrap(by_name["train"]), val_folder
    if len(names) == 1 and names[0] not in classes and not has_images(folder / names[0]):
        return find_splits(folder / names[0], classes)
    if set(names) <= set(classes):
        return folder, None

    other_words = (*VALIDATION_WORDS, *TEST_WORDS)
    training_names = [name for name in by_name if _find_sibling(by_name, name, other_words)]
    if len(training_names) == 1 and not has_images(by_name[training_names[0]]):
        [name] = training_names
        return _unwrap(by_name[name]), _find_sibling(by_name, name, VALIDATION_WORDS)

    has_datasets = any((folder / name / "train").is_dir() for name in names)
    if training_names or has_datasets or len(by_name.keys() & SPLIT_WORDS) > 1:
        raise DataError(
            f"{folder}: expected train/<class>/<images> and optionally val/<class>/<images>, or "
            f"<class>/<images>. Found {format_names(names)}."
        )
    _check_classes(folder, names)
    return folder, None


def _find_sibling(by_name: dict[str, Path], name: str, words: Sequence[str]) -> Path | None:
    """Returns the folder that is called like `name`, with one of `words` in place of "train"."""
    match = _TRAINING_NAME.fullmatch(name)
    if match is None:
        return None
    prefix, suffix = match.groups()
    for word in words:
        if sibling := by_name.get(f"{prefix}{word}{suffix}"):
            return _unwrap(sibling)
    return None


def _unwrap(split: Path) -> Path:
    """Returns SPLIT/SPLIT if that is its only subfolder, as after unpacking SPLIT.zip."""
    inner = split / split.name
    if list_folders(split) == [split.name] and not has_images(inner):
        return inner
    return split


def _check_classes(folder: Path, names: Sequence[str]) -> None:
    """Raises DataError if the subfolders `names` seem to hold the classes instead of being them."""
    # The classes that each folder would have if it were a split.
    inner_classes = {}
    for name in names:
        if not has_images(folder / name):
            subfolders = set(list_folders(_unwrap(folder / name)))
            if len(subfolders) > 1:
                inner_classes[name] = subfolders

    suspects = [name for name in inner_classes if _TRAINING_NAME.fullmatch(name.lower())]
    for first, second in itertools.permutations(inner_classes, 2):
        if inner_classes[first] >= inner_classes[second]:
            suspects.append(first)
            break
    if suspects:
        inner = format_names(sorted(inner_classes[suspects[0]]))
        raise DataError(
            f"{folder}: the classes could be {format_names(names)}, or the subfolders {inner} of "
            f"{suspects[0]!r}. Put the class folders into a folder named train, and those for "
            "validation into val."
        )
