"""Hosts whose images differ are rejected before the first local step."""

from __future__ import annotations

import shutil
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from helpers import wait_all
from lasgd import ConfigurationError, RankGroup
from lasgd.recipe.data.dataset import open_data
from lasgd.recipe.dataset_consistency import wait_same_data
from scripted_network import ScriptedNetwork

HOSTS = 3


def make_host(folder: Path) -> Path:
    for place in ("train/cat", "train/dog", "val/cat", "val/dog"):
        (folder / place).mkdir(parents=True)
        for number in range(4):
            Image.fromarray(np.full((8, 8, 3), 20 * number, np.uint8)).save(
                folder / place / f"{number}.bmp"
            )
    return folder


def rename(host: Path, old: str, new: str) -> None:
    for split in ("train", "val"):
        (host / split / old).rename(host / split / new)


def add_class(host: Path) -> None:
    for split in ("train", "val"):
        shutil.copytree(host / split / "cat", host / split / "emu")


def compare_hosts(hosts: list[Path], names: list[str] | None = None) -> list[object]:
    """What each rank, on a host of its own, gets from the comparison."""
    network = ScriptedNetwork(len(hosts), deliver_at_once=True)
    data = [open_data(str(host)) for host in hosts]
    names = names or ["photos"] * len(hosts)
    return wait_all(
        [
            lambda rank=rank: wait_same_data(
                RankGroup.from_transport(network.group(rank)), names[rank], data[rank], 10.0
            )
            for rank in range(len(hosts))
        ]
    )


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda host: None, None),
        (
            lambda host: rename(host, "cat", "lion"),
            "rank 0 has the class 'cat', where rank 1 has the class 'dog'",
        ),
        (add_class, "rank 0 has nothing more, where rank 1 has the class 'emu'"),
        (
            lambda host: (host / "train/dog/2.bmp").unlink(),
            "rank 0 has 4 images in train/dog, where rank 1 has 3 images in train/dog",
        ),
        (
            lambda host: (host / "val/dog/2.bmp").rename(host / "val/dog/7.bmp"),
            "rank 0 has val/dog/2.bmp of 246 bytes, where rank 1 has val/dog/3.bmp of 246 bytes",
        ),
        (
            lambda host: (host / "train/cat/0.bmp").write_bytes(
                (host / "train/cat/0.bmp").read_bytes() + b"x"
            ),
            "rank 0 has train/cat/0.bmp of 246 bytes, where rank 1 has train/cat/0.bmp of 247 "
            "bytes",
        ),
        (
            lambda host: (host / "train/cat/0.bmp").write_bytes(
                (host / "train/cat/1.bmp").read_bytes()
            ),
            "rank 0 has train/cat/0.bmp whose contents have the digest",
        ),
    ],
    ids=["equal", "classes", "more classes", "counts", "names", "sizes", "contents"],
)
def test_all_ranks_name_the_first_difference_and_who_has_what(tmp_path, change, message):
    hosts = [make_host(tmp_path / str(number)) for number in range(HOSTS)]
    change(hosts[1])
    errors = compare_hosts(hosts)
    if message is None:
        assert errors == [None] * HOSTS
        return
    assert all(isinstance(error, ConfigurationError) for error in errors)
    assert len({str(error) for error in errors}) == 1
    assert message in str(errors[0])
    assert "Copy the same images to every host" in str(errors[0])


def test_where_a_few_files_are_compared_the_names_of_all_still_are(tmp_path, monkeypatch):
    monkeypatch.setattr("lasgd.recipe.dataset_consistency.NUM_SIZE_PROBES", 1)
    hosts = [make_host(tmp_path / str(number)) for number in range(2)]
    (hosts[1] / "train/cat/2.bmp").rename(hosts[1] / "train/cat/7.bmp")
    assert "rank 1 has images in train/cat whose names have the digest" in str(
        compare_hosts(hosts)[0]
    )


def test_hosts_may_have_the_same_images_at_different_places(tmp_path):
    hosts = [make_host(tmp_path / str(number)) for number in range(2)]
    assert compare_hosts(hosts, ["/a/photos", "/b/photos"]) == [None, None]
    add_class(hosts[1])
    assert "the images of --data /a/photos and /b/photos: rank 0 has" in str(
        compare_hosts(hosts, ["/a/photos", "/b/photos"])[0]
    )
