"""Killed at any moment and resumed: no batch is lost, and the end is where it would have been."""

from __future__ import annotations

import os
import shutil
import signal
from collections import Counter
from itertools import chain

import pytest
import torch

from lasgd.library.checkpoint.storage import ShardStorage
from lasgd.library.run_folder.records import read_lines, read_run
from training_runs import (
    Command,
    Ranks,
    complete_checkpoint_numbers,
    finished,
    positions,
    record_positions,
    running,
    wait_checkpoint,
    wait_until,
)
from wide_model import WIDE

pytestmark = [pytest.mark.slow, pytest.mark.processes]

BATCH, IMAGES = 64, 1438
# Steps of 40 ms, so that a test has the time to kill; checkpoints every 500 samples, some 4 steps
# of two ranks.
SLOW = (
    *WIDE,
    "--samples",
    "10000",
    "--lr",
    "0.1",
    "--checkpoints",
    "20",
    "--condition",
    "step=40ms",
)
SLOW += ("--evaluations", "4", "--batch-size", str(BATCH))
WITHOUT_WORKERS = (*SLOW, "--workers", "0")


def load_shard(out, number: int, rank: int) -> dict:
    return torch.load(
        out / "checkpoints" / f"{number:06d}" / f"rank-{rank}-of-2.pt", weights_only=True
    )


def record_positions_and_initial_state(rank: int) -> None:
    """Patches the trainer in a rank process to save the state that training starts from."""
    from lasgd.recipe import rank as script

    train = script.train

    def recording_train(settings, averaging, model, optimizer, *others) -> None:
        state = {
            "model": model.state_dict(),
            "optimizer": optimizer.state_dict(),
            "averaging": averaging.state_dict(),
        }
        torch.save(state, f"start-{rank}.pt")
        train(settings, averaging, model, optimizer, *others)

    record_positions(rank)
    script.train = recording_train


def record_and_keep_all_checkpoints(rank: int) -> None:
    """Also disables pruning, which could leave no older complete checkpoint after a late kill."""
    record_positions_and_initial_state(rank)
    ShardStorage.prune = lambda self, keep: None  # type: ignore[method-assign]


HOOK = f"{__name__}:{record_positions_and_initial_state.__name__}"


def equal_states(left, right) -> bool:
    if isinstance(left, torch.Tensor):
        return torch.equal(left, right)
    if isinstance(left, dict):
        return left.keys() == right.keys() and all(
            equal_states(left[key], right[key]) for key in left
        )
    if isinstance(left, list | tuple):
        return len(left) == len(right) and all(map(equal_states, left, right))
    return left == right


@pytest.mark.smoke
def test_a_killed_run_resumes_with_the_remaining_samples_from_the_newest_common_checkpoint(
    tmp_path,
):
    out = tmp_path / "run"
    hook = f"{__name__}:{record_and_keep_all_checkpoints.__name__}"
    with running(
        Ranks(*SLOW, "--workers", "1", "--out", "run", cwd=tmp_path, before=hook)
    ) as ranks:
        wait_checkpoint(out, 2, 8)
        ranks.kill()
    # Both ranks were killed before they had written their newest shards.
    newest = max(complete_checkpoint_numbers(out, 2))
    for path in out.glob("checkpoints/*/*.pt"):
        if int(path.parent.name) >= newest:
            path.unlink()
    unfinished = out / "checkpoints" / f"{newest:06d}" / ".rank-1-of-2.pt.1.tmp"
    unfinished.touch()
    number = max(complete_checkpoint_numbers(out, 2))
    shards = [load_shard(out, number, rank) for rank in range(2)]
    before = []
    for rank in range(2):
        # With one fragment and fp32 a step boundary leaves nothing in the residual: put something
        # there.
        shards[rank]["averaging"]["residual"] += 1e-4 * (1 - 2 * rank)
        torch.save(shards[rank], out / "checkpoints" / f"{number:06d}" / f"rank-{rank}-of-2.pt")
        before += chain(*positions(tmp_path, rank)[: shards[rank]["averaging"]["local_steps"]])
        os.rename(tmp_path / f"positions-{rank}.txt", tmp_path / f"positions-{rank}.before.txt")

    with running(Ranks("--resume", "run", *WIDE, cwd=tmp_path, before=HOOK)) as ranks:
        assert ranks.wait() == [0, 0], ranks.output(0) + ranks.output(1)
    record = finished(out)
    for rank in range(2):
        # What it begins with is what the checkpoint holds, momentum and residual included ...
        start = torch.load(tmp_path / f"start-{rank}.pt", weights_only=True)
        stored = shards[rank]
        assert equal_states(start["model"], stored["model"])
        assert equal_states(start["optimizer"]["state"], stored["optimizer"]["state"])
        assert start["optimizer"]["state"]
        for key in ("residual", "local_steps", "samples"):
            assert equal_states(start["averaging"][key], stored["averaging"][key])
    # ... and the two attempts together see every image once per epoch, the last of which is cut
    # short.
    seen = Counter(
        before
        + [index for rank in range(2) for batch in positions(tmp_path, rank) for index in batch]
    )
    assert len(seen) == IMAGES and min(seen.values()) == 10_000 // IMAGES
    # After a late round samples can be repeated, and count once. A run that starts again would
    # repeat all of `before`.
    assert record.samples == 10_000 <= seen.total() < 10_000 + len(before)
    assert len(set(before)) <= record.resumed_from_samples <= len(before)
    assert not unfinished.exists()
    metrics = read_lines(out / "metrics.jsonl")
    assert [line["samples"] for line in metrics] == sorted({line["samples"] for line in metrics})
    assert metrics[-1]["wall_s"] > shards[0]["averaging"]["elapsed_s"]
    assert record.final is not None
    assert record.final.top1 is not None
    # Uninterrupted runs of this length end at 0.94 and 0.95.
    assert record.final.top1 > 0.8


@pytest.mark.skipif(not os.path.isdir("/proc/self"), reason="looks for processes in /proc")
def test_ranks_die_with_the_command_and_the_run_resumes_where_it_was(tmp_path):
    out = tmp_path / "run"
    with running(
        Command("--ranks", "2", *WITHOUT_WORKERS, "--out", "run", cwd=tmp_path)
    ) as command:
        number = wait_checkpoint(out, 2, 3)
        command.signal(signal.SIGKILL)
        command.wait_gone()
    assert not (out / "run.json").exists()
    with running(
        Command("--ranks", "2", *WITHOUT_WORKERS, "--out", "run", cwd=tmp_path)
    ) as command:
        assert command.wait() == 2
        assert command.err.startswith("lasgd: --out: run is not empty.")
        assert "continue its run with lasgd train --resume" in command.err

    with running(Command("--resume", "run", *WIDE, cwd=tmp_path)) as command:
        wait_checkpoint(out, 2, number + 3)
        command.signal(signal.SIGINT)
        assert command.wait() == 130, command.err
        command.wait_gone()
    assert "continue with: lasgd train --resume run" in command.err
    record = read_run(out)
    assert record.status == "interrupted"
    assert record.final is None
    assert "Traceback" not in command.out + command.err
    # The interruption saved one more checkpoint, where the ranks agreed to stop.
    newest = max(complete_checkpoint_numbers(out, 2))
    drawn = sum(load_shard(out, newest, rank)["averaging"]["samples"] for rank in range(2))
    assert record.samples <= drawn

    shutil.copytree(out, tmp_path / "copy")
    with running(Ranks("--resume", "copy", *WIDE, "--workers", "0", cwd=tmp_path)) as ranks:
        assert ranks.wait() == [0, 0], ranks.output(0) + ranks.output(1)
    record = finished(tmp_path / "copy")
    assert record.samples >= 10_000
    assert drawn / 2 < record.resumed_from_samples <= drawn  # a repeated sample counts once


@pytest.mark.timeout(400)  # three runs, one after the other
def test_a_killed_run_resumes_with_more_ranks_and_then_with_fewer(tmp_path):
    out = tmp_path / "run"
    with running(Ranks(*WITHOUT_WORKERS, "--out", "run", cwd=tmp_path)) as ranks:
        wait_checkpoint(out, 2, 4)
        ranks.kill()
    first = max(complete_checkpoint_numbers(out, 2))

    before = f"{__name__}:{record_positions.__name__}"
    with running(
        Ranks("--resume", "run", *WIDE, cwd=tmp_path, world_size=4, before=before)
    ) as ranks:
        wait_checkpoint(out, 4, first + 4)
        wait_until(
            lambda: not complete_checkpoint_numbers(out, 2),
            "the four have removed the shards of the two",
        )
        ranks.kill()
    assert len({tuple(positions(tmp_path, rank)[0]) for rank in range(4)}) == 4
    second = max(complete_checkpoint_numbers(out, 4))
    # The kill may have interrupted a newer checkpoint, from whose shards the run would resume.
    for shard in out.glob("checkpoints/*/rank-*.pt"):
        if int(shard.parent.name) > second:
            shard.unlink()
    samples = [
        torch.load(path, weights_only=True)["averaging"]["samples"]
        for path in shard_paths(out, second, 4)
    ]

    with running(Command("--resume", "run", *WIDE, "--ranks", "1", cwd=tmp_path)) as command:
        assert command.wait() == 0, command.err
    record = finished(out)
    # a repeated sample counts once
    assert sum(samples) / 2 < record.resumed_from_samples <= sum(samples)
    assert record.world_size == len(record.ranks) == 1
    assert record.ranks[0].samples >= 10_000
    assert f"checkpoint {second} was saved by 4 ranks" in " ".join(record.notes)
    assert record.final is not None and record.final.top1 is not None
    assert record.final.top1 > 0.8  # as in the test above


def shard_paths(out, number: int, ranks: int) -> list:
    return [
        out / "checkpoints" / f"{number:06d}" / f"rank-{rank}-of-{ranks}.pt"
        for rank in range(ranks)
    ]


def fill_the_disk_after_the_second_checkpoint(rank: int) -> None:
    """In a rank: on rank 1 files larger than a megabyte no longer fit."""
    import resource

    from lasgd.library.checkpoint.storage import ShardStorage

    start_save = ShardStorage.start_save

    def until_full(self: ShardStorage, number: int, state):
        if rank == 1 and len(list(self.folder.glob("*/rank-1-*.pt"))) >= 2:
            resource.setrlimit(resource.RLIMIT_FSIZE, (2**20, 2**20))
        return start_save(self, number, state)

    ShardStorage.start_save = until_full  # type: ignore[method-assign]


def test_a_full_disk_costs_the_newer_checkpoints_and_neither_the_older_ones_nor_the_run(tmp_path):
    out, hook = tmp_path / "run", f"{__name__}:{fill_the_disk_after_the_second_checkpoint.__name__}"
    with running(Ranks(*WITHOUT_WORKERS, "--out", "run", cwd=tmp_path, before=hook)) as ranks:
        assert ranks.wait() == [0, 0], ranks.output(0) + ranks.output(1)
    record = finished(out)
    large = ("rank 1: run/checkpoints/", "rank 1: run/replicas/")
    refused = [note for note in record.notes if "could not be written: File too large" in note]
    assert refused
    assert all(note.startswith(large) for note in refused), record.notes
    assert any(note.startswith(large[0]) for note in refused), record.notes
    others = set(record.notes) - set(refused)  # where the tests' own disk is slow
    assert all(
        "the disk was busy" in note or "the disk is still busy" in note for note in others
    ), record.notes
    assert "rank 1: run/checkpoints/" in ranks.output(1)  # at once, in its own log
    assert "could not be written: File too large" in ranks.output(0)  # and in the summary
    numbers = complete_checkpoint_numbers(out, 2)
    assert numbers
    assert all(
        load_shard(out, numbers[-1], rank)["averaging"]["checkpoint"] == numbers[-1]
        for rank in range(2)
    )
    assert not list(out.rglob("*.tmp"))


def test_another_model_or_setting_is_refused_and_nothing_is_lost(tmp_path):
    out = tmp_path / "run"
    with running(Ranks(*WITHOUT_WORKERS, "--out", "run", cwd=tmp_path)) as ranks:
        wait_checkpoint(out, 2)
        ranks.kill()
    before = set(out.rglob("*"))
    for options, expected in (
        (
            ("--resume", "run", "--model", "resnet20"),
            f"--model: resnet20 differs from the resumed run's {WIDE[1]}.",
        ),
        (
            ("--resume", "run", "--momentum", "0.5"),
            "--momentum: 0.5 differs from the resumed run's 0.9.",
        ),
    ):
        with running(Ranks(*options, cwd=tmp_path, started=[0])) as ranks:
            assert ranks.wait() == [2]
            assert expected in ranks.output(0)
            assert "Traceback" not in ranks.output(0)
    # A folder whose settings were changed by hand is caught by the checkpoint itself.
    settings = (out / "settings.json").read_text()
    (out / "settings.json").write_text(settings.replace('"momentum": 0.9', '"momentum": 0.5'))
    with running(Ranks("--resume", "run", *WIDE, cwd=tmp_path)) as ranks:
        assert ranks.wait() == [2, 2]
        assert "was saved with momentum=0.9, but this run has 0.5" in ranks.output(0)
    (out / "settings.json").write_text(settings)
    assert set(out.rglob("*")) >= before
