"""Folders of images with something wrong in them, and the options in combination, each in a short
real run.
"""

import re
import tarfile
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from lasgd.lab.emulation import network_namespaces
from training_runs import Command, Ranks, finished, running
from wide_model import BYTES, WIDE

pytestmark = [pytest.mark.slow, pytest.mark.processes]

QUICK = ("--evaluations", "2", "--checkpoints", "2", "--out", "run")
PICTURES = ("--model", "cnn4", *QUICK)
DIGITS = (*WIDE, "--workers", "0", *QUICK)
NET = """
from torch import nn


class Net(nn.Sequential):
    def __init__(self, num_classes):
        super().__init__(
            nn.Flatten(),
            nn.Linear(64, 32),
            nn.BatchNorm1d(32),
            nn.ReLU(),
            nn.Linear(32, num_classes),
        )
"""


def make_pictures(root: Path, classes=("cat", "dog"), each=8) -> Path:
    """Small photographs of noise, dark for one class and light for the next."""
    draw = np.random.default_rng(0)
    for split in ("train", "val"):
        for index, name in enumerate(classes):
            (root / split / name).mkdir(parents=True)
            for number in range(each):
                pixels = draw.integers(0, 128, (12, 12, 3)) + 127 * (index % 2)
                Image.fromarray(pixels.astype(np.uint8)).save(root / split / name / f"{number}.jpg")
    return root


def run(tmp_path: Path, *options: str, world_size: int = 2, code: int = 0) -> str:
    """Runs to the end and returns the output of rank 0."""
    with running(Ranks(*options, cwd=tmp_path, world_size=world_size)) as ranks:
        assert ranks.wait() == [code] * world_size, "".join(map(ranks.output, range(world_size)))
        assert not any("Traceback" in ranks.output(rank) for rank in range(world_size))
        return ranks.output(0)


def test_a_truncated_jpeg_is_skipped_counted_and_named_in_both_splits(tmp_path):
    pictures = make_pictures(tmp_path / "pictures")
    for damaged in (pictures / "train" / "cat" / "3.jpg", pictures / "val" / "dog" / "5.jpg"):
        damaged.write_bytes(damaged.read_bytes()[:300])
    output = run(tmp_path, "--data", "pictures", "--samples", "600", *PICTURES)
    record = finished(tmp_path / "run")
    assert sorted(name.split(":")[0] for name in record.skipped_images) == [
        "pictures/train/cat/3.jpg",
        "pictures/val/dog/5.jpg",
    ]
    assert "skipped 2 images, such as pictures/train/cat/3.jpg" in output


@pytest.mark.parametrize(
    ("damage", "expected"),
    [
        (
            lambda root: [file.unlink() for file in (root / "train" / "dog").iterdir()],
            "'dog' have no images",
        ),
        (
            lambda root: (root / "val" / "dog").rename(root / "val" / "dgo"),
            "not trained on the classes 'dgo'",
        ),
        (lambda root: (root / "train").rename(root / "test"), "expected train/<class>/<images>"),
        (lambda root: root.rename(root.parent / "elsewhere"), "'pictures' does not exist"),
    ],
)
def test_a_folder_that_cannot_be_used_is_refused_by_the_rank_itself_too(tmp_path, damage, expected):
    damage(make_pictures(tmp_path / "pictures"))
    assert expected in run(tmp_path, "--data", "pictures", *PICTURES, world_size=1, code=2)
    make_pictures(tmp_path / "good")  # and the run folder is free for the next attempt
    run(tmp_path, "--data", "good", "--samples", "64", *PICTURES, world_size=1)


def test_an_archive_is_unpacked_once_for_all_ranks(tmp_path):
    with tarfile.open(tmp_path / "pictures.tar.xz", "w:xz") as tar:
        tar.add(make_pictures(tmp_path / "pictures"), "pictures")
    with running(
        Ranks(
            *("--data", "pictures.tar.xz", "--samples", "600", *PICTURES),
            cwd=tmp_path,
            XDG_CACHE_HOME=str(tmp_path / "cache"),
        )
    ) as ranks:
        assert ranks.wait() == [0, 0], ranks.output(0)
    record = finished(tmp_path / "run")
    assert record.settings["data"] == "pictures.tar.xz"
    assert len(list((tmp_path / "cache" / "lasgd").glob("pictures*/"))) == 1


def test_padded_steps_a_straggler_and_stalls_show_in_the_record(tmp_path):
    condition = "step=20ms+straggler=1:3x+stall=50ms@5%"
    run(
        tmp_path,
        *DIGITS,
        "--samples",
        "4000",
        "--condition",
        condition,
        "--fragments",
        "3",
        "--wire",
        "fp32",
    )
    record = finished(tmp_path / "run")
    assert record.condition == condition
    quick, slow = record.ranks
    assert quick.compute_s >= 0.020 * quick.local_steps
    assert slow.compute_s >= 0.060 * slow.local_steps
    assert record.fragments == 3
    assert 0 <= record.padding_overrun <= 1


def test_a_link_is_emulated_and_the_run_records_how(tmp_path):
    options = (*DIGITS, "--samples", "2000", "--condition", "link=20mbit+step=20ms")
    with running(Command("--ranks", "2", *options, cwd=tmp_path)) as command:
        assert command.wait() == 0, command.err
    record = finished(tmp_path / "run")
    if (reason := network_namespaces.namespaces_unavailable_reason()) is None:
        assert record.link_emulation == "namespaces"
        assert command.err == ""
    else:
        assert record.link_emulation == "user space"
        assert reason in command.err
    # The replica takes 0.49 s at 20 Mbit/s, whatever it is cut into; the last time is after the
    # agreed end.
    replicas = record.ranks[0].bytes_sent / BYTES
    assert record.wall_s > 0.8 * BYTES * 8 / 20e6 * (replicas - 1)


def test_without_a_supervisor_the_link_is_emulated_by_the_ranks(tmp_path):
    output = run(tmp_path, *DIGITS, "--samples", "2000", "--condition", "link=50mbit+step=20ms")
    assert finished(tmp_path / "run").link_emulation == "user space"
    assert re.search(r"link emulation +user space", output)


def test_a_quantized_wire_format_sends_fewer_bytes_and_ends_with_equal_replicas(tmp_path):
    options = ("--samples", "1500", "--fragments", "1", "--condition", "step=10ms")
    records = {}
    for wire in ("fp32", "int8"):
        (tmp_path / wire).mkdir()
        run(tmp_path / wire, *DIGITS, *options, "--wire", wire)
        record = finished(tmp_path / wire / "run")
        assert record.replicas_identical is True
        records[wire] = record.ranks[0]
    in_fp32, in_int8 = records["fp32"].bytes_sent / records["fp32"].rounds, records["int8"]
    assert in_int8.rounds > 1
    assert in_int8.bytes_sent - in_fp32 < 0.35 * in_fp32 * (in_int8.rounds - 1), (
        "the last average is always exact"
    )


def test_the_recipe_for_imagenet_learns_small_pictures_too(tmp_path):
    """With BatchNorm: what it has counted of the pictures is averaged as well, and fits the
    averaged weights.
    """
    make_pictures(tmp_path / "pictures")
    small = (
        "--data",
        "pictures",
        "--image-size",
        "16",
        "--batch-size",
        "8",
        "--samples",
        "960",
    )
    run(tmp_path, "--preset", "imagenet", *small, *PICTURES, "--workers", "1")
    record = finished(tmp_path / "run")
    assert record.settings["norm"] == "batch" and record.settings["precision"] == "bf16"
    assert record.final is not None and record.final.top1 == 1.0


def test_a_model_from_the_current_folder_trains_without_workers(tmp_path):
    (tmp_path / "my_models.py").write_text(NET)
    options = ("--model", "my_models:Net", *QUICK, "--samples", "6000", "--workers", "0")
    run(tmp_path, *options, "--condition", "step=5ms", world_size=3)
    record = finished(tmp_path / "run")
    assert record.world_size == len(record.ranks) == 3
    assert (record.final.top1 or 0) > 0.5  # type: ignore[union-attr]
