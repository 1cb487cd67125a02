"""A checkpoint from another rank is stored only in a file that this rank has named."""

from __future__ import annotations

import re
import zipfile

import pytest
import torch

from decoders.exchanges import group_of
from decoders.target import sequence
from lasgd.library.checkpoint.storage import FORMAT_VERSION, load_shard
from lasgd.library.checkpoint.transfer import create_file, wait_newest
from lasgd.library.common.errors import ConfigurationError, MalformedMessageError
from lasgd.library.runtime.membership.broadcast import digest


def receive(scratch, sizes, summary="0" * 40):
    """Returns the result of `wait_newest` on a rank whose peer sends `sizes` and a file of three
    bytes.
    """
    return wait_newest(
        group_of(sequence(100, [summary, True], sizes, digest(b"abc"), b"\0")), None, scratch, 1.0
    )


def test_the_digest_of_the_sender_does_not_name_the_folder(tmp_path):
    scratch = tmp_path / "a" / "b" / "run"
    path = receive(scratch, [3], summary="00000000/../../../escape0000")
    assert [file for file in tmp_path.rglob("*") if file.is_file()] == [path]
    assert path.parent.parent == scratch and re.fullmatch(
        r"\.received-0-[0-9a-f]{16}", path.parent.name
    )


@pytest.mark.parametrize("sizes", [[], [5, -2], [["../model.pt", [3]]]])
def test_invalid_sizes_are_refused_before_any_file_is_created(sizes, tmp_path):
    with pytest.raises(MalformedMessageError, match="rank 1"):
        receive(tmp_path, sizes)
    assert not list(tmp_path.iterdir())


def test_a_checkpoint_that_does_not_fit_on_the_disk_is_not_begun(tmp_path):
    with pytest.raises(ConfigurationError, match=r"that of rank 1 needs [\d,]+ bytes"):
        receive(tmp_path, [2**60])
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("link", ["received", "received/model.pt"])
def test_symbolic_links_are_not_followed(link, tmp_path):
    outside, run = tmp_path / "outside", tmp_path / "run"
    outside.mkdir()
    (run / link).parent.mkdir(parents=True)
    (run / link).symlink_to(outside / "file" if link.endswith(".pt") else outside)
    with pytest.raises(OSError, match="symbolic link"):
        create_file(run / "received" / "model.pt", [3], "rank 1")
    assert not list(outside.iterdir())


def test_a_compressed_shard_is_not_expanded(tmp_path):
    torch.save({"version": FORMAT_VERSION}, tmp_path / "plain.pt")
    with (
        zipfile.ZipFile(tmp_path / "plain.pt") as plain,
        zipfile.ZipFile(tmp_path / "packed.pt", "w") as packed,
    ):
        for name in plain.namelist():
            packed.writestr(name, plain.read(name), zipfile.ZIP_DEFLATED)
    with pytest.raises(ConfigurationError, match="compressed"):
        load_shard(tmp_path / "packed.pt")
