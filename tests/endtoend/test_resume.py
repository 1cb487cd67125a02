"""Killed at any moment and resumed: no batch is lost, and the end is where it would have been."""

import errno
import os
import shutil
import signal
from collections import Counter
from itertools import chain

import pytest
import torch

from lasgd.elastic.checkpoint.file_format import read_newest
from lasgd.records.folder.run_info import read_lines, read_run
from training_runs import (
    Command,
    Ranks,
    finished,
    positions,
    record_positions,
    running,
    saved_samples,
    wait_checkpoint,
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


def record_positions_and_initial_state(rank: int) -> None:
    """Patches the trainer in a rank process to save the state that training starts from."""
    from lasgd.lab.recipe import rank as script

    train = script.train

    def recording_train(settings, averaging, model, optimizer, *others) -> None:
        state = {
            "model": model.state_dict(),
            "optimizer": optimizer.state_dict()["state"],
        }
        torch.save(state, f"start-{rank}.pt")
        train(settings, averaging, model, optimizer, *others)

    record_positions(rank)
    script.train = recording_train


HOOK = f"{__name__}:{record_positions_and_initial_state.__name__}"


@pytest.mark.smoke
def test_a_killed_run_resumes_with_the_remaining_samples_from_the_newest_checkpoint(tmp_path):
    out = tmp_path / "run"
    with running(
        Ranks(*SLOW, "--workers", "1", "--out", "run", cwd=tmp_path, before=HOOK)
    ) as ranks:
        wait_checkpoint(out, 7)
        ranks.kill()
    unfinished = out / "checkpoints" / ".000000000009000.safetensors.1.tmp"
    unfinished.touch()
    shutil.copytree(out / "checkpoints", tmp_path / "saved")
    saved, _ = read_newest(tmp_path / "saved")
    before = [index for rank in range(2) for index in chain(*positions(tmp_path, rank))]
    for rank in range(2):
        os.rename(tmp_path / f"positions-{rank}.txt", tmp_path / f"positions-{rank}.before.txt")

    with running(Ranks("--resume", "run", *WIDE, cwd=tmp_path, before=HOOK)) as ranks:
        assert ranks.wait() == [0, 0], ranks.output(0) + ranks.output(1)
    record = finished(out)
    stored = {"model": saved.states["model"], "optimizer": saved.states["optimizer"]["state"]}
    assert stored["optimizer"]
    for rank in range(2):
        start = torch.load(tmp_path / f"start-{rank}.pt", weights_only=True)
        torch.testing.assert_close(start, stored, rtol=0, atol=0)
    # The two attempts together see every image once per epoch, the last of which is cut short.
    after = [index for rank in range(2) for index in chain(*positions(tmp_path, rank))]
    seen = Counter(before + after)
    assert len(seen) == IMAGES and min(seen.values()) >= 10_000 // IMAGES
    # After a late round samples can be repeated, and count once. A run that starts again would
    # repeat all of them.
    assert record.resumed_from_samples == saved.contents.samples <= len(before)
    assert 10_000 - record.resumed_from_samples <= len(after) < record.samples == 10_000
    assert not unfinished.exists()
    metrics = read_lines(out / "metrics.jsonl")
    assert [line["samples"] for line in metrics] == sorted({line["samples"] for line in metrics})
    assert metrics[-1]["wall_s"] > saved.contents.elapsed_s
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
        wait_checkpoint(out, 3)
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
        wait_checkpoint(out, 3)
        command.signal(signal.SIGINT)
        assert command.wait() == 130, command.err
        command.wait_gone()
    assert "continue with: lasgd train --resume run" in command.err
    record = read_run(out)
    assert record.status == "interrupted"
    assert record.final is None
    assert "Traceback" not in command.out + command.err
    # The interruption saved one more checkpoint, where the ranks agreed to stop.
    samples = saved_samples(out)
    assert record.samples <= samples

    shutil.copytree(out, tmp_path / "copy")
    with running(Ranks("--resume", "copy", *WIDE, "--workers", "0", cwd=tmp_path)) as ranks:
        assert ranks.wait() == [0, 0], ranks.output(0) + ranks.output(1)
    record = finished(tmp_path / "copy")
    assert record.samples >= 10_000
    assert record.resumed_from_samples == samples


@pytest.mark.timeout(400)  # three runs, one after the other
def test_a_killed_run_resumes_with_more_ranks_and_then_with_fewer(tmp_path):
    out = tmp_path / "run"
    with running(Ranks(*WITHOUT_WORKERS, "--out", "run", cwd=tmp_path)) as ranks:
        wait_checkpoint(out, 4)
        ranks.kill()

    before = f"{__name__}:{record_positions.__name__}"
    with running(
        Ranks("--resume", "run", *WIDE, cwd=tmp_path, world_size=4, before=before)
    ) as ranks:
        wait_checkpoint(out, 4)
        ranks.kill()
    assert len({tuple(positions(tmp_path, rank)[0]) for rank in range(4)}) == 4
    samples = saved_samples(out)

    with running(Command("--resume", "run", *WIDE, "--ranks", "1", cwd=tmp_path)) as command:
        assert command.wait() == 0, command.err
    record = finished(out)
    assert record.resumed_from_samples == samples
    assert record.world_size == len(record.ranks) == 1
    assert record.samples == 10_000
    assert record.final is not None and record.final.top1 is not None
    assert record.final.top1 > 0.8  # as in the test above


def fill_the_disk_after_the_second_checkpoint(rank: int) -> None:
    """In a rank: later checkpoints do not fit."""
    from lasgd.elastic.checkpoint import file_format

    save_tensors = file_format.save_tensors

    def until_full(path, *contents) -> None:
        if len(list(path.parent.iterdir())) >= 2:
            raise OSError(errno.ENOSPC, "No space left on device")
        save_tensors(path, *contents)

    file_format.save_tensors = until_full


def test_a_full_disk_costs_the_newer_checkpoints_and_neither_the_older_ones_nor_the_run(tmp_path):
    out, hook = tmp_path / "run", f"{__name__}:{fill_the_disk_after_the_second_checkpoint.__name__}"
    with running(Ranks(*WITHOUT_WORKERS, "--out", "run", cwd=tmp_path, before=hook)) as ranks:
        assert ranks.wait() == [0, 0], ranks.output(0) + ranks.output(1)
    record = finished(out)
    assert any("No space left on device" in note for note in record.notes), record.notes
    assert "No space left on device" in ranks.output(0)
    checkpoint, problems = read_newest(out / "checkpoints")
    assert not problems and 0 < checkpoint.contents.samples < record.samples


def test_another_model_or_setting_is_refused_and_nothing_is_lost(tmp_path):
    out = tmp_path / "run"
    with running(Ranks(*WITHOUT_WORKERS, "--out", "run", cwd=tmp_path)) as ranks:
        wait_checkpoint(out)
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
