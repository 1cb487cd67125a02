"""Verifies that all hosts have the same dataset before training starts.

Samples and labels are indices into sorted lists. If files or classes differ between hosts, the same
label means different things, and training fails silently.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from itertools import zip_longest
from typing import Any

import numpy as np

from lasgd.library.common.errors import ConfigurationError, format_count
from lasgd.library.common.protocol import Label, decode_all, encode
from lasgd.library.communication.rendezvous.group import RankGroup
from lasgd.recipe.data.dataset import ImageSplits
from lasgd.recipe.data.images import ImageFiles, Images, InMemoryImageDataset

NUM_SIZE_PROBES = 1000
NUM_CONTENT_PROBES = 50
"""How many evenly spaced files are compared by size and by content. Each probe may be a request to
a file server."""
MAX_CONTENT_BYTES = 2**16  # per probed file

_SectionDigests = tuple[Label, Label, Label, Label, Label]


def wait_same_data(group: RankGroup, name: str, data: ImageSplits, timeout_s: float) -> None:
    """Raises ConfigurationError on all ranks if their datasets differ.

    `name` is this rank's path. Collective.
    """
    sections = describe_dataset(data)
    report = [name, [_digest("\n".join(lines)) for lines in sections]]
    reports = _wait_all_gather(group, "data", report, timeout_s, schema=tuple[str, _SectionDigests])
    names, digests = zip(*reports, strict=True)
    for lines, by_rank in zip(sections, zip(*digests, strict=True), strict=True):
        if len(set(by_rank)) > 1:
            other = next(index for index, digest in enumerate(by_rank) if digest != by_rank[0])
            _wait_raise_mismatch(group, names, lines, other, timeout_s)


def _wait_raise_mismatch(
    group: RankGroup, names: Sequence[str], lines: Sequence[str], other: int, timeout_s: float
) -> None:
    """Raises a ConfigurationError that quotes the first dataset difference between members 0 and `other`."""
    if group.is_joining:  # the other ranks are training and exchange nothing more
        raise ConfigurationError(
            f"the images of --data {names[1]} differ from those that the run has: {lines[0]} and "
            "what follows. Copy the same images to every host, with the same names"
        )
    line_digests = _wait_all_gather(
        group, "data digests", [_digest(line)[:8] for line in lines], timeout_s, schema=list[Label]
    )
    ours = line_digests[0]
    theirs = line_digests[other]
    index = next((n for n, (a, b) in enumerate(zip_longest(ours, theirs)) if a != b), len(ours))
    differing = _wait_all_gather(
        group,
        "data line",
        lines[index] if index < len(lines) else "nothing more",
        timeout_s,
        schema=str,
    )
    paths = " and ".join(dict.fromkeys([names[0], names[other]]))
    raise ConfigurationError(
        f"ranks disagree on the images of --data {paths}: rank {group.members[0]} has "
        f"{differing[0]}, where rank {group.members[other]} has {differing[other]}. Copy the same "
        "images to every host, with the same names"
    )


def _wait_all_gather(
    group: RankGroup, topic: str, value: object, timeout_s: float, *, schema: Any
) -> list:
    payloads = group.wait_exchange(topic, encode(value), timeout_s)
    return decode_all(payloads, group.members, topic, schema=schema)


def describe_dataset(data: ImageSplits) -> list[list[str]]:
    """Returns a fingerprint of the dataset as sections of readable lines, with the most informative section first."""
    classes = [[f"the class {name!r}" for name in data.classes]]
    splits = [_describe_split(images, list(data.classes)) for images in (data.train, data.val)]
    return classes + [train + val for train, val in zip(*splits, strict=True)]


def _describe_split(
    images: Images, classes: Sequence[str]
) -> tuple[list[str], list[str], list[str], list[str]]:
    """Returns a split's image counts per class, sampled file sizes, file name digests and sampled content digests."""
    if isinstance(images, InMemoryImageDataset):
        return (
            [f"{len(images):,} images"],
            [],
            [],
            [f"images with the digest {_digest(images.pixels.tobytes())}"],
        )
    files = images.files
    counts = np.bincount(images.files.labels, minlength=len(classes)).tolist()
    folders = [f"{files.split}/{name}" for name in classes]
    return (
        [
            f"{format_count(count, 'image')} in {folder}"
            for folder, count in zip(folders, counts, strict=True)
        ],
        [
            f"{files.name(index)} of {_describe_size(files, index)}"
            for index in _evenly_spaced(len(files), NUM_SIZE_PROBES)
        ],
        [
            f"images in {folder} whose names have the digest {_digest(files.names(label))}"
            for label, folder in enumerate(folders)
        ],
        [
            f"{files.name(index)} {_describe_content(files, index)}"
            for index in _evenly_spaced(len(files), NUM_CONTENT_PROBES)
        ],
    )


def _evenly_spaced(length: int, max_count: int) -> list[int]:
    return np.unique(np.linspace(0, length - 1, max_count).round().astype(int)).tolist()


def _describe_size(files: ImageFiles, index: int) -> str:
    try:
        return f"{files.size(index):,} bytes"
    except OSError as error:
        return f"unknown size ({error.strerror})"


def _describe_content(files: ImageFiles, index: int) -> str:
    try:
        return f"whose contents have the digest {_digest(files.read(index, MAX_CONTENT_BYTES))}"
    except OSError as error:
        return f"that cannot be read ({error.strerror})"


def _digest(content: str | bytes) -> str:
    raw = content.encode(errors="surrogateescape") if isinstance(content, str) else content
    return hashlib.blake2b(raw, digest_size=8).hexdigest()
