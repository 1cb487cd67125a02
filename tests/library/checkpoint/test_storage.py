"""Checkpoint shards on disk: atomic writes, detection of damage, and pruning."""

from __future__ import annotations

import errno
import io
import os
import shutil
import weakref
from contextlib import contextmanager
from pathlib import Path

import pytest
import torch

from helpers import complete_checkpoints, needs_torch
from lasgd.library.checkpoint.storage import ShardStorage, list_shards, load_shard
from lasgd.library.common.errors import ConfigurationError, LasgdError
from lasgd.library.run_folder.records import has_checkpoint
from lasgd.library.runtime.checkpoint_resharding import is_healthy

STATE = {"model": {"weight": torch.arange(100_000.0)}}


@contextmanager
def files_of_at_most(n_bytes: int):
    """Writing beyond fails, as on a full disk; needs no root."""
    resource = pytest.importorskip("resource", reason="Windows cannot limit the size of files")
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (n_bytes, before[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)


def test_what_is_written_is_read_back(tmp_path):
    checkpoints = ShardStorage(tmp_path / "checkpoints", index=1, num_shards=3)
    checkpoints.save(4, STATE)
    state = load_shard(checkpoints.path(4))
    assert torch.equal(state["model"]["weight"], STATE["model"]["weight"])
    assert available(checkpoints) == [(4, 3)]
    assert available(ShardStorage(tmp_path / "checkpoints", index=0, num_shards=3)) == []


def test_a_full_disk_leaves_the_earlier_checkpoint_and_no_trace_of_the_new_one(tmp_path):
    checkpoints = ShardStorage(tmp_path / "checkpoints", index=0, num_shards=3)
    checkpoints.save(1, STATE)
    with files_of_at_most(50_000), pytest.raises(LasgdError) as caught:
        checkpoints.save(2, STATE)
    assert "checkpoints/000002/rank-0-of-3.pt could not be written: File too large" in str(
        caught.value
    )
    assert "earlier checkpoints are kept" in str(caught.value)
    assert [path.name for path in checkpoints.folder.iterdir()] == ["000001"]
    assert torch.equal(load_shard(checkpoints.path(1))["model"]["weight"], STATE["model"]["weight"])


def test_a_tensor_that_changes_while_it_is_written_costs_no_earlier_checkpoint(
    tmp_path, monkeypatch
):
    checkpoints = ShardStorage(tmp_path, index=0, num_shards=1)
    checkpoints.save(1, STATE)
    weight = torch.zeros(100_000)

    class ChangingFile(io.FileIO):
        def write(self, data):
            weight.add_(1)
            written = super().write(data)
            weight.add_(1)
            return written

    monkeypatch.setattr(
        "lasgd.library.checkpoint.storage._create_file", lambda path: ChangingFile(path, "wb")
    )
    with pytest.raises(LasgdError, match="another thread changes"):
        checkpoints.save(1, {"model": {"weight": weight}})
    assert torch.equal(load_shard(checkpoints.path(1))["model"]["weight"], STATE["model"]["weight"])


@needs_torch("2.10", "torch.save may keep tensors until the next garbage collection")
def test_a_shard_is_not_kept_in_memory_until_the_disk_has_it(tmp_path):
    weight = torch.zeros(10)
    reference = weakref.ref(weight.untyped_storage())
    complete = ShardStorage(tmp_path, index=0, num_shards=1).start_save(1, {"weight": weight})
    del weight
    is_freed = reference() is None
    complete()
    assert is_freed


def test_a_rank_that_removes_the_folder_it_could_not_fill_costs_no_other_rank_its_shard(
    tmp_path, monkeypatch
):
    full = ShardStorage(tmp_path / "checkpoints", index=1, num_shards=3)
    other = ShardStorage(tmp_path / "checkpoints", index=0, num_shards=3)
    mkdir, disturbed = Path.mkdir, []

    def mkdir_just_before_the_other_gives_up(path, *arguments, **keywords):
        mkdir(path, *arguments, **keywords)
        if path.name == "000002" and len(disturbed) < 2:
            disturbed.append(path)
            with files_of_at_most(50_000), pytest.raises(LasgdError, match="File too large"):
                full.save(2, STATE)
            assert not path.exists()

    monkeypatch.setattr(Path, "mkdir", mkdir_just_before_the_other_gives_up)
    other.save(2, STATE)
    assert len(disturbed) == 2
    assert torch.equal(load_shard(other.path(2))["model"]["weight"], STATE["model"]["weight"])


def test_a_folder_that_disappears_during_mkdir_is_created_again(tmp_path, monkeypatch):
    checkpoints = ShardStorage(tmp_path / "checkpoints", index=0, num_shards=3)
    is_dir = Path.is_dir
    asked = []
    checkpoints.path(2).parent.mkdir(parents=True)

    def gone_by_now(path):  # mkdir asks where the folder exists
        if path.name == "000002" and not asked:
            asked.append(path)
            path.rmdir()
        return is_dir(path)

    monkeypatch.setattr(Path, "is_dir", gone_by_now)
    checkpoints.save(2, STATE)
    assert asked
    assert torch.equal(load_shard(checkpoints.path(2))["model"]["weight"], STATE["model"]["weight"])


def test_a_file_where_the_folder_should_be_is_named_as_that(tmp_path):
    checkpoints = ShardStorage(tmp_path / "checkpoints", index=0, num_shards=3)
    checkpoints.path(2).parent.parent.mkdir(parents=True)
    checkpoints.path(2).parent.write_text("in the way")
    with pytest.raises(LasgdError, match="exists"):
        checkpoints.save(2, STATE)


@pytest.mark.parametrize("refused", ["fsync", "replace"])
def test_a_disk_that_refuses_at_the_last_moment_leaves_no_half_file(tmp_path, monkeypatch, refused):
    checkpoints = ShardStorage(tmp_path / "checkpoints", index=0, num_shards=3)
    checkpoints.save(1, STATE)

    def refuse(*_):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(os, refused, refuse)
    for number in (1, 2):  # over an earlier file, and beside it
        with pytest.raises(LasgdError, match="No space left on device"):
            checkpoints.save(number, STATE)
    monkeypatch.undo()
    assert [path.name for path in checkpoints.folder.rglob("*")] == ["000001", "rank-0-of-3.pt"]
    assert torch.equal(load_shard(checkpoints.path(1))["model"]["weight"], STATE["model"]["weight"])


def test_a_checkpoint_of_another_version_is_named(tmp_path):
    checkpoints = ShardStorage(tmp_path / "checkpoints", index=2, num_shards=3)
    checkpoints.path(3).parent.mkdir(parents=True)
    torch.save({"version": 99}, checkpoints.path(3))
    with pytest.raises(ConfigurationError, match="not a checkpoint of this version"):
        load_shard(checkpoints.path(3))


def flipped(content: bytes, at: int) -> bytes:
    return content[:at] + bytes([content[at] ^ 0xFF]) + content[at + 1 :]


@pytest.mark.parametrize(
    "damage",
    [
        lambda content: content[:1000],
        lambda content: content[:-1],
        lambda content: b"",
        lambda content: b"(dp0",
        lambda content: b"no checkpoint at all\n",
        lambda content: b"cposix\nsystem\n.",
        lambda content: flipped(content, 200),  # in the pickle
        lambda content: flipped(content, 200_000),  # in the weights, where torch.load sees nothing
        lambda content: flipped(content, 0),
    ],
)
def test_whatever_is_in_a_damaged_checkpoint_the_error_names_the_file(tmp_path, damage):
    checkpoints = ShardStorage(tmp_path / "checkpoints", index=2, num_shards=3)
    checkpoints.save(3, STATE)
    path = checkpoints.path(3)
    path.write_bytes(damage(path.read_bytes()))
    with pytest.raises(ConfigurationError, match=r"000003.rank-2-of-3\.pt cannot be read: "):
        load_shard(checkpoints.path(3))


def test_nothing_in_a_checkpoint_is_executed(tmp_path):
    class Trap:
        def __reduce__(self):
            return os.mkdir, (str(tmp_path / "sprung"),)

    checkpoints = ShardStorage(tmp_path / "checkpoints", index=0, num_shards=3)
    checkpoints.save(1, {})
    torch.save({"trap": Trap()}, checkpoints.path(1))
    with pytest.raises(ConfigurationError, match="cannot be read"):
        load_shard(checkpoints.path(1))
    assert not (tmp_path / "sprung").exists()


def test_old_new_and_unfinished_shards_of_one_rank_are_removed_and_the_others_stay(tmp_path):
    mine = ShardStorage(tmp_path / "checkpoints", 0, 3)
    theirs = ShardStorage(tmp_path / "checkpoints", 1, 3)
    for number in (1, 2, 3):
        mine.save(number, {})
    theirs.save(3, {})
    mine.prune(keep=range(2, 99))
    assert available(mine) == [(2, 3), (3, 3)]
    mine.prune(keep=range(3))
    assert available(mine) == [(2, 3)]
    assert available(theirs) == [(3, 3)]
    unfinished = [mine.folder / "000004" / f".rank-{rank}-of-3.pt.77.tmp" for rank in (0, 1)]
    unfinished[0].parent.mkdir()
    for path in unfinished:
        path.touch()
    mine.prune(keep=range(3))
    assert [path.exists() for path in unfinished] == [False, True]


@pytest.mark.parametrize(
    "finds_the_newer_one",
    [
        lambda storage: [file.number for file in list_shards(storage.folder)] == [2],
        lambda storage: has_checkpoint(storage.folder.parent),
        lambda storage: storage.prune(keep=range(3, 99)) or not storage.path(2).exists(),
    ],
    ids=["list_shards", "has_checkpoint", "prune"],
)
def test_another_rank_may_delete_a_checkpoint_during_a_search(
    tmp_path, monkeypatch, finds_the_newer_one
):
    storage, scandir = ShardStorage(tmp_path / "checkpoints", 0, 1), os.scandir
    storage.save(2, {"attempt": "", "averaging": {"agreed_samples": 0}})
    older = storage.path(1).parent
    older.mkdir()

    def delete_and_scan(path):
        if Path(path) == older and older.exists():
            older.rmdir()
        return scandir(path)

    monkeypatch.setattr(os, "scandir", delete_and_scan)
    assert finds_the_newer_one(storage)


def test_a_copy_of_a_checkpoint_under_another_name_is_left_alone(tmp_path):
    storage = ShardStorage(tmp_path / "checkpoints", 0, 1)
    for number in (1, 2, 3):
        storage.save(number, {})
    shutil.copytree(storage.folder / "000002", storage.folder / "000002-good")
    storage.prune(keep=range(2, 99))
    storage.prune(keep=range(3))
    assert sorted(path.name for path in storage.folder.iterdir()) == ["000002", "000002-good"]


def test_shards_of_ranks_that_no_longer_exist_are_removed_with_the_others(tmp_path):
    for number in (1, 2, 3):
        for rank in range(4):
            ShardStorage(tmp_path / "checkpoints", rank, 4).save(number, {})
    now = [ShardStorage(tmp_path / "checkpoints", rank, 2) for rank in range(2)]
    for storage in now:
        storage.prune(keep=range(3))
    assert complete_checkpoints(tmp_path / "checkpoints") == [(1, 4), (2, 4)]
    for storage in now:
        storage.save(3, {})
        storage.prune(keep=range(3, 99))
    assert complete_checkpoints(tmp_path / "checkpoints") == [(3, 2)]
    assert len(list(now[0].folder.rglob("*.pt"))) == 2


def available(storage: ShardStorage) -> list[tuple[int, int]]:
    return [
        (file.number, file.num_shards)
        for file in list_shards(storage.folder)
        if file.index == storage.index
    ]


def test_any_shard_counts_as_a_checkpoint(tmp_path):
    assert not has_checkpoint(tmp_path)
    ShardStorage(tmp_path / "checkpoints", 1, 2).save(1, {})
    assert has_checkpoint(tmp_path)


def test_a_shard_is_healthy_if_its_training_state_is_finite():
    momentum = {
        "state": {0: {"momentum_buffer": torch.ones(2)}},
        "param_groups": [{"lr": 0.1, "params": [0]}],
    }
    state = {
        "model": {"w": torch.ones(2), "n": torch.tensor(3)},
        "optimizer": momentum,
        "averaging": {},
    }
    assert is_healthy(state)
    assert not is_healthy(state | {"averaging": {"is_recovering": True}})
    assert not is_healthy(state | {"model": {"w": torch.tensor([1.0, torch.nan])}})
    assert not is_healthy(
        state | {"averaging": {"residual": torch.tensor(torch.inf, dtype=torch.bfloat16)}}
    )
    assert is_healthy(state | {"averaging": {"latest_mean": torch.full((2,), torch.nan)}}), (
        "no mean so far"
    )
    assert not is_healthy(state | {"averaging": {"latest_mean": torch.tensor([1.0, torch.nan])}})
    momentum["state"][0]["momentum_buffer"][1] = -torch.inf
    assert not is_healthy(state)
