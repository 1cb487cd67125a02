"""Refuses hosts whose images differ, before the first local step.

Each rank draws its images by their position in the list of all. If another host has more of them, other names or other
classes, a label means something else there, and the run learns nothing without saying why.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Sequence

import numpy as np

from lasgd import Group
from lasgd.errors import ConfigurationError, counted
from lasgd.recipe.data.dataset import ImageData
from lasgd.recipe.data.images import ArrayImages, ImageFiles, Images

SIZES, CONTENTS = 1000, 50
"""Of so many files, evenly spread over the list, sizes and contents are compared: on a file server each of them takes a
request. All names are compared."""
CONTENT_BYTES = 2**16  # the most that is read of a file


def wait_same_data(group: Group, name: str, data: ImageData, timeout_s: float) -> None:
    """Compares the images of all ranks; `name` is where this rank has them. All ranks call it.

    Raises the same ConfigurationError on all ranks if images differ.
    """
    seen = descriptions(data)
    words = _wait_told(group, "data", [name, [_digest("\n".join(lines)) for lines in seen]], timeout_s)
    names, digests = zip(*words, strict=True)
    for lines, found in zip(seen, zip(*digests, strict=True), strict=True):
        if len(set(found)) > 1:
            other = next(index for index, digest in enumerate(found) if digest != found[0])
            _wait_explained(group, names, lines, other, timeout_s)


def _wait_explained(group: Group, names: Sequence[str], lines: Sequence[str], other: int, timeout_s: float) -> None:
    """Raises the error for the members 0 and `other`, whose `lines` differ: finds the first that does."""
    if group.is_joining:  # the others go on already
        raise ConfigurationError(
            f"the images of --data {names[1]} differ from those that the run has: {lines[0]} and what follows. Copy "
            "the same images to every host, with the same names"
        )
    short = _wait_told(group, "data in short", [_digest(line)[:8] for line in lines], timeout_s)
    ours, theirs = short[0], short[other]
    same = next((n for n, (a, b) in enumerate(zip(ours, theirs, strict=False)) if a != b), min(len(ours), len(theirs)))
    there = _wait_told(group, "data in words", lines[same] if same < len(lines) else "nothing more", timeout_s)
    places = " and ".join(dict.fromkeys([names[0], names[other]]))
    raise ConfigurationError(
        f"ranks disagree on the images of --data {places}: rank {group.members[0]} has {there[0]}, where rank "
        f"{group.members[other]} has {there[other]}. Copy the same images to every host, with the same names"
    )


def _wait_told(group: Group, topic: str, word: object, timeout_s: float) -> list:
    return [json.loads(text) for text in group.wait_exchange(topic, json.dumps(word).encode(), timeout_s)]


def descriptions(data: ImageData) -> list[list[str]]:
    """What must be equal on all ranks, line by line; first what says most about a difference."""
    found = [[f"the class {name!r}" for name in data.classes]]
    splits = [_described(images, list(data.classes)) for images in (data.train, data.val)]
    return found + [train + val for train, val in zip(*splits, strict=True)]


def _described(images: Images, classes: Sequence[str]) -> tuple[list[str], list[str], list[str], list[str]]:
    """Numbers of images by class, some files with their sizes, all names by class, and some files' contents."""
    if isinstance(images, ArrayImages):
        return [f"{len(images):,} images"], [], [], [f"images with the digest {_digest(images.pixels.tobytes())}"]
    files, counts = images.files, np.bincount(images.files.labels, minlength=len(classes)).tolist()
    folders = [f"{files.split}/{name}" for name in classes]
    return (
        [f"{counted(count, 'image')} in {folder}" for folder, count in zip(folders, counts, strict=True)],
        [f"{files.name(index)} of {_size(files, index)}" for index in _spread(len(files), SIZES)],
        [
            f"images in {folder} whose names have the digest {_digest(files.names(label))}"
            for label, folder in enumerate(folders)
        ],
        [f"{files.name(index)} {_content(files, index)}" for index in _spread(len(files), CONTENTS)],
    )


def _spread(length: int, most: int) -> list[int]:
    return np.unique(np.linspace(0, length - 1, most).round().astype(int)).tolist()


def _size(files: ImageFiles, index: int) -> str:
    try:
        return f"{files.size(index):,} bytes"
    except OSError as error:
        return f"unknown size ({error.strerror})"


def _content(files: ImageFiles, index: int) -> str:
    try:
        return f"whose contents have the digest {_digest(files.read(index, CONTENT_BYTES))}"
    except OSError as error:
        return f"that cannot be read ({error.strerror})"


def _digest(content: str | bytes) -> str:
    raw = content.encode(errors="surrogateescape") if isinstance(content, str) else content
    return hashlib.blake2b(raw, digest_size=8).hexdigest()
