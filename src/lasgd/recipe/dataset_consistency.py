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
    # Only one digest per section is exchanged, unless the datasets differ.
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
    """Raises a ConfigurationError with the first line in which members 0 and `other` differ."""
    if group.is_joining:  # the other ranks are training and exchange nothing more
        raise ConfigurationError(
            f"the images of --data {names[1]} differ from those that the run has: {lines[0]} and "
            "what follows. Copy the same images to every host, with the same names"
        )
    # Find the line by its digest, and then exchange only that line.
    digests = [_digest(line)[:8] for line in lines]
    all_digests = _wait_all_gather(group, "data digests", digests, timeout_s, schema=list[Label])
    index = _first_difference(all_digests[0], all_digests[other])
    line = lines[index] if index < len(lines) else "nothing more"
    differing = _wait_all_gather(group, "data line", line, timeout_s, schema=str)
    paths = " and ".join(dict.fromkeys([names[0], names[other]]))
    raise ConfigurationError(
        f"ranks disagree on the images of --data {paths}: rank {group.members[0]} has "
        f"{differing[0]}, where rank {group.members[other]} has {differing[other]}. Copy the same "
        "images to every host, with the same names"
    )


def _first_difference(ours: Sequence[str], theirs: Sequence[str]) -> int:
    for index, (our_digest, their_digest) in enumerate(zip_longest(ours, theirs)):
        if our_digest != their_digest:
            return index
    return len(ours)


def _wait_all_gather(
    group: RankGroup, topic: str, value: object, timeout_s: float, *, schema: Any
) -> list:
    payloads = group.wait_exchange(topic, encode(value), timeout_s)
    return decode_all(payloads, group.members, topic, schema=schema)


def describe_dataset(data: ImageSplits) -> list[list[str]]:
    """Returns a fingerprint of the dataset as sections of lines, the most informative first."""
    classes = [[f"the class {name!r}" for name in data.classes]]
    splits = [_describe_split(images, list(data.classes)) for images in (data.train, data.val)]
    return classes + [train + val for train, val in zip(*splits, strict=True)]


def _describe_split(
    images: Images, classes: Sequence[str]
) -> tuple[list[str], list[str], list[str], list[str]]:
    """Returns four sections of lines: images per class, file sizes, file names and contents."""
    if isinstance(images, InMemoryImageDataset):
        digest = _digest(images.pixels.tobytes())
        return [f"{len(images):,} images"], [], [], [f"images with the digest {digest}"]

    files = images.files
    class_sizes = np.bincount(files.labels, minlength=len(classes)).tolist()
    counts = []
    names = []
    for label, class_name in enumerate(classes):
        folder = f"{files.split}/{class_name}"
        counts.append(f"{format_count(class_sizes[label], 'image')} in {folder}")
        digest = _digest(files.names(label))
        names.append(f"images in {folder} whose names have the digest {digest}")
    sizes = []
    for index in files.evenly_spaced(NUM_SIZE_PROBES):
        sizes.append(f"{files.name(index)} of {_describe_size(files, index)}")
    contents = []
    for index in files.evenly_spaced(NUM_CONTENT_PROBES):
        contents.append(f"{files.name(index)} {_describe_content(files, index)}")
    return counts, sizes, names, contents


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
    if isinstance(content, str):
        content = content.encode(errors="surrogateescape")  # file names need not be valid UTF-8
    return hashlib.blake2b(content, digest_size=8).hexdigest()
