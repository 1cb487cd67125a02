"""A checkpoint from another rank is stored only in a file that this rank has named."""

from __future__ import annotations

import re
import zipfile

import pytest
import torch

import lasgd
from decoders.exchanges import group_of
from decoders.target import sequence
from helpers import alone, small_model, train_step
from lasgd.library.checkpoint.storage import FORMAT_VERSION, ShardStorage, list_shards, load_shard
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


def test_a_pytorch_that_cannot_load_it_safely_receives_no_checkpoint(tmp_path, monkeypatch):
    monkeypatch.setattr(torch, "__version__", "2.9.1+cu128")
    with pytest.raises(ConfigurationError, match=r"Install PyTorch 2\.10 or later"):
        receive(tmp_path, [3])
    assert not list(tmp_path.iterdir())

    monkeypatch.setattr(torch, "__version__", "2.10.0+cpu")
    assert receive(tmp_path, [3]).exists()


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


def test_an_archive_at_the_end_of_a_file_does_not_admit_the_legacy_format(tmp_path):
    path = tmp_path / "shard.pt"
    torch.save({"version": FORMAT_VERSION}, path, _use_new_zipfile_serialization=False)
    with zipfile.ZipFile(path, "a") as archive:
        archive.writestr("record", "")
    with pytest.raises(ConfigurationError, match="not a checkpoint"):
        load_shard(path)


def test_a_shard_with_another_structure_is_listed_as_unreadable(tmp_path):
    ShardStorage(tmp_path, 0, 1).save(1, {"attempt": "", "averaging": []})
    [file] = list_shards(tmp_path)
    assert "is not a checkpoint" in file.problem


def test_text_in_a_checkpoint_cannot_control_the_terminal(tmp_path, caplog):
    def launch() -> None:
        model = small_model()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        with (
            alone(model, optimizer) as averaging,
            lasgd.Checkpointer(tmp_path, averaging, {"model": model}) as checkpointer,
        ):
            checkpointer.resume()
            for seed in averaging.batches([0]):
                train_step(model, optimizer, seed)
                averaging.stop()

    launch()
    [path] = tmp_path.glob("*/*.pt")
    torch.save(load_shard(path) | {"initial_lrs": ["\x1b[2J"]}, path)
    launch()
    assert any(r"began with \x1b[2J" in message for message in caplog.messages)
