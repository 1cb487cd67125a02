"""The run folder of somebody's own loop."""

import json
from pathlib import Path

import pytest
import safetensors.torch
import torch

import lasgd
from helpers import alone, raise_any, run_attached, small_model, train_step, until_finished
from lasgd.errors import ConfigurationError
from lasgd.records.folder.run_info import PROGRESS_FILE, has_checkpoint, read_lines, read_run
from lasgd.system import files
from run_states import read_chrome_trace, read_progress


def test_the_final_model_may_be_evaluated_after_the_end(tmp_path):
    model = small_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with alone(model, optimizer, samples=4, run=tmp_path) as averaging:
        averaging.log(top1=0.1)
        while not averaging.finished:
            train_step(model, optimizer, 0)
    assert read_run(tmp_path).final is None, "that evaluation was of an earlier model"
    averaging.log(top1=0.9, val_loss=0.25)
    final = read_run(tmp_path).final
    assert final is not None and (final.top1, final.loss) == (0.9, 0.25)
    assert [line["top1"] for line in read_lines(tmp_path / "metrics.jsonl")] == [0.1, 0.9]


def test_a_custom_loop_writes_the_same_files_as_lasgd_train(tmp_path):
    def loop(rank, model, averaging, optimizer):
        averaging.log(loss=1.0 + rank, val_loss=2.0)
        until_finished(rank, model, averaging, optimizer)

    out = tmp_path / "runs" / "mine"
    # The threads can differ in speed, of which a run without an explicit weighting warns.
    found = raise_any(run_attached(3, "lasgd", loop, samples=60, run=out, weighting="samples"))
    run = read_run(out)
    assert (run.status, run.error, run.replicas_identical) == ("finished", None, True)
    assert run.notes == []
    assert [rank.local_steps for rank in run.ranks] == [
        averaging.runtime.counters.local_steps for _, averaging in found
    ]
    assert (
        run.samples == found[0][1].runtime.run_state.samples and run.settings["optimizer"] == "SGD"
    )
    saved = safetensors.torch.load((out / "model.safetensors").read_bytes())
    for _, averaging in found:
        assert all(
            torch.equal(saved[name], value) for name, value in averaging.mean_weights().items()
        )
    assert {event["pid"] for event in read_chrome_trace(out / "timeline.json.gz")} == {0, 1, 2}
    assert [line["loss"] for line in read_lines(out / "metrics.jsonl")] == [2.0]
    assert [rank["state"] for rank in read_progress(out)[-1]["ranks"]] == ["left"] * 3


def test_the_wall_time_counts_from_the_first_step_of_any_rank(tmp_path):
    def loop(rank, model, averaging, optimizer):
        averaging.runtime.ensure_started()
        if rank == 1:
            averaging.runtime.counters.started_s -= 1000  # as if the leader had started late
        until_finished(rank, model, averaging, optimizer)

    raise_any(run_attached(2, "lasgd", loop, samples=None, seconds=1000, run=tmp_path))
    assert read_run(tmp_path).wall_s >= 1000


def test_a_run_that_fails_says_why_and_what_its_ranks_had_done(tmp_path):
    def loop(rank, model, averaging, optimizer):
        while True:
            train_step(model, optimizer, rank)
            have_all_trained = all(row.local_steps for row in averaging.stats().ranks)
            if averaging.runtime.run_state.round > 3 and rank == 0 and have_all_trained:
                raise ValueError("too many bananas")

    first, _ = run_attached(2, "lasgd", loop, samples=10**9, run=tmp_path)
    assert isinstance(first, ValueError)
    run = read_run(tmp_path)
    assert (run.status, run.error) == ("failed", "ValueError: too many bananas")
    assert run.counted.keys() == {0, 1} and all(run.counted.values()) and run.world_size == 2
    assert (tmp_path / "timeline.json.gz").exists() and not (
        tmp_path / "model.safetensors"
    ).exists()


def test_a_run_that_is_stopped_early_is_interrupted_and_has_no_mean(tmp_path):
    def loop(rank, model, averaging, optimizer):
        averaging.stop()
        until_finished(rank, model, averaging, optimizer)

    raise_any(run_attached(2, "lasgd", loop, samples=10**9, run=tmp_path))
    run = read_run(tmp_path)
    assert (run.status, run.replicas_identical, len(run.ranks)) == ("interrupted", None, 2)
    assert not (tmp_path / "model.safetensors").exists()


def attach(run: Path) -> lasgd.Averaging:
    model = small_model()
    return alone(model, torch.optim.SGD(model.parameters(), lr=0.1), samples=4, run=run)


def test_a_folder_with_a_finished_run_or_other_things_is_refused_before_training(tmp_path):
    finished, foreign = tmp_path / "finished", tmp_path / "foreign"
    with attach(finished) as averaging:
        averaging.stop()
    (finished / "run.json").write_text(
        json.dumps(read_run(finished).model_dump() | {"status": "finished"})
    )
    with pytest.raises(ConfigurationError, match=r"run: .*finished holds a finished run"):
        attach(finished)
    foreign.mkdir()
    (foreign / "thesis.tex").touch()
    with pytest.raises(ConfigurationError, match=r"run: .*foreign is not empty"):
        attach(foreign)
    assert [path.name for path in foreign.iterdir()] == ["thesis.tex"]


@pytest.mark.parametrize("run", ["", 7, True])
def test_a_run_that_is_not_a_path_is_refused(run):
    with pytest.raises(ConfigurationError, match="run should be the path of a folder"):
        attach(run)


def test_a_folder_is_free_again_for_the_same_script_when_its_run_has_failed(tmp_path):
    averaging = attach(tmp_path)
    with pytest.raises(ConfigurationError, match="another lasgd process is using"):
        attach(tmp_path)
    with pytest.raises(ValueError, match="oh"), averaging:
        raise ValueError("oh")
    (tmp_path / "checkpoint.pt").touch()
    attach(tmp_path).close()
    assert (tmp_path / PROGRESS_FILE).exists() and (tmp_path / "checkpoint.pt").exists()


def test_a_resumed_run_keeps_the_evaluations_from_before_its_checkpoint(tmp_path):
    out = tmp_path / "run"
    model = small_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)

    def train_and_log(averaging: lasgd.Averaging, top1: float) -> None:
        samples = averaging.runtime.run_state.samples
        while averaging.runtime.run_state.samples == samples:
            train_step(model, optimizer, 0)
        averaging.log(top1=top1)

    with alone(model, optimizer, run=out) as averaging:
        train_and_log(averaging, 0.1)
        averaging.stop()
    with pytest.raises(KeyboardInterrupt), alone(model, optimizer, run=out) as averaging:
        train_and_log(averaging, 0.2)
        raise KeyboardInterrupt  # which saves no checkpoint
    with alone(model, optimizer, run=out) as averaging:
        train_and_log(averaging, 0.3)
        averaging.stop()
    assert [line["top1"] for line in read_lines(out / "metrics.jsonl")] == [0.1, 0.3]


@pytest.mark.parametrize(
    ("lost_topic", "identical", "warning"),
    [
        ("timeline", True, "could not gather the results"),
        ("report", None, "could not gather the results"),
    ],
)
def test_a_failed_exchange_at_the_end_keeps_the_other_results(
    tmp_path, monkeypatch, lost_topic, identical, warning
):
    exchange = lasgd.RankGroup.wait_exchange

    def fail(group: lasgd.RankGroup, topic: str, value: bytes, timeout_s: float) -> list[bytes]:
        if topic == lost_topic:
            raise lasgd.PeerError("the link is too slow")
        return exchange(group, topic, value, timeout_s)

    monkeypatch.setattr(lasgd.RankGroup, "wait_exchange", fail)
    raise_any(
        run_attached(2, "lasgd", until_finished, samples=20, run=tmp_path, weighting="samples")
    )
    run = read_run(tmp_path)
    assert (run.status, run.replicas_identical, run.world_size) == ("finished", identical, 2)
    note = run.notes[0]
    assert note.startswith(f"rank 0: {warning}") and note.endswith("the link is too slow")
    assert {event["pid"] for event in read_chrome_trace(tmp_path / "timeline.json.gz")} == {0}
    assert (tmp_path / "model.safetensors").exists()


def test_a_model_file_that_cannot_be_written_makes_the_run_failed_and_resumable(
    tmp_path, monkeypatch
):
    replace = files.replace

    def refuse_model(source: Path, target: Path) -> None:
        if target.name == "model.safetensors":
            raise PermissionError(13, "Access is denied")
        replace(source, target)

    monkeypatch.setattr(files, "replace", refuse_model)
    raise_any(run_attached(1, "lasgd", until_finished, samples=4, run=tmp_path))
    run = read_run(tmp_path)
    assert run.status == "failed" and "model.safetensors could not be written" in run.error
    assert has_checkpoint(tmp_path)
