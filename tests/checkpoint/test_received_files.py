"""A checkpoint from another rank creates files only in a folder that this rank has named, on any operating system."""

from __future__ import annotations

import re
import zipfile

import pytest
import torch

from decoders.exchanges import group_of
from decoders.target import sequence
from lasgd.checkpoint.storage import FORMAT_VERSION, load_shard
from lasgd.checkpoint.transfer import create_files, portable_path, wait_newest
from lasgd.errors import ConfigurationError, MalformedMessageError
from lasgd.runtime.membership.broadcast import digest

INVALID_NAMES = [
    *("", ".", "..", "../x", "a/../../x", "/x", "a//b", "a/", "a\\..\\..\\x", "C:x", "C:/x", "\\\\host\\share\\x"),
    *("a/.. ", "a/b.", "x:stream", "NUL", "a/com1.txt", "con .pt", "a\0b", "a\nb", "\x1b[2J", "\ud800"),
]


def receive(scratch, listing, summary="0" * 40):
    """Returns the result of `wait_newest` on a rank whose peer sends `listing` and a file of three bytes."""
    return wait_newest(group_of(sequence(100, [summary, True], listing, digest(b"abc"), b"\0")), None, scratch, 1.0)


def test_the_digest_of_the_sender_does_not_name_the_folder(tmp_path):
    scratch = tmp_path / "a" / "b" / "run"
    path = receive(scratch, [["model.pt", [3]]], summary="00000000/../../../escape0000")
    assert [file for file in tmp_path.rglob("*") if file.is_file()] == [path]
    assert path.parent.parent == scratch and re.fullmatch(r"\.received-0-[0-9a-f]{16}", path.parent.name)


@pytest.mark.parametrize("name", [*INVALID_NAMES, "x" * 256, "a/" * 100 + "b"], ids=lambda name: ascii(name[:20]))
def test_an_invalid_file_name_is_refused_before_any_file_is_created(name, tmp_path):
    with pytest.raises(MalformedMessageError, match=r"rank 1 .* the file name"):
        receive(tmp_path / "run", [["valid", [1]], [name, [2]]])
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("listing", [[], [["a", [1]], ["b", [2]]], [["a/x", [1]], ["a/X", [2]]], [["a", [5, -2]]]])
def test_a_listing_that_is_not_one_checkpoint_is_refused(listing, tmp_path):
    with pytest.raises(MalformedMessageError, match="rank 1"):
        receive(tmp_path, listing)


def test_a_sender_renames_files_that_another_system_could_not_store(tmp_path):
    assert portable_path("epoch=1-loss:0.5.ckpt") == "epoch=1-loss_0.5.ckpt"
    assert portable_path("step 5/größe.bin") == "step 5/größe.bin"
    assert all(portable_path(portable_path(name)) == portable_path(name) != name for name in INVALID_NAMES)


def test_a_checkpoint_that_does_not_fit_on_the_disk_is_not_begun(tmp_path):
    with pytest.raises(ConfigurationError, match=r"that of rank 1 needs [\d,]+ bytes"):
        receive(tmp_path, [["model.pt", [2**60]]])
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("link", ["received", "received/step", "received/step/model.pt"])
def test_symbolic_links_are_not_followed(link, tmp_path):
    outside, run = tmp_path / "outside", tmp_path / "run"
    outside.mkdir()
    (run / link).parent.mkdir(parents=True)
    (run / link).symlink_to(outside / "file" if link.endswith(".pt") else outside)
    with pytest.raises(OSError, match="symbolic link"):
        create_files(run / "received", [("step/model.pt", [3])], "rank 1")
    assert not list(outside.iterdir())


def test_a_compressed_shard_is_not_expanded(tmp_path):
    torch.save({"version": FORMAT_VERSION}, tmp_path / "plain.pt")
    with zipfile.ZipFile(tmp_path / "plain.pt") as plain, zipfile.ZipFile(tmp_path / "packed.pt", "w") as packed:
        for name in plain.namelist():
            packed.writestr(name, plain.read(name), zipfile.ZIP_DEFLATED)
    with pytest.raises(ConfigurationError, match="compressed"):
        load_shard(tmp_path / "packed.pt")
