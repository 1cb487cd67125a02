"""A run as a user starts it, and what it leaves behind."""

import gzip
import json
import signal

import pytest
import safetensors.torch

from lasgd import load_classifier
from lasgd.lab.recipe import evaluation
from lasgd.lab.recipe.data.dataset import open_data, open_validation
from lasgd.lab.recipe.evaluation import evaluate
from lasgd.lab.recipe.models import build_model
from lasgd.records.folder.run_info import read_lines, read_run
from training_runs import Command, Ranks, finished, running
from wide_model import WIDE

pytestmark = pytest.mark.processes

KEYS = {
    "status",
    "algorithm",
    "condition",
    "settings",
    "environment",
    "world_size",
    "samples",
    "wall_s",
    "final",
    "replicas_identical",
    "link_emulation",
    "padding_overrun",
    "ranks",
}
RANK_KEYS = {
    "rank",
    "local_steps",
    "samples",
    "rounds",
    "compute_s",
    "waited_s",
    "staleness_steps",
    "bytes_sent",
}


def test_a_small_run_leaves_a_complete_folder_and_a_model_that_does_what_it_says(tmp_path):
    options = (
        "--ranks",
        "2",
        "--model",
        "cnn4",
        "--samples",
        "3000",
        "--evaluations",
        "4",
        "--checkpoints",
        "3",
    )
    options += ("--batch-size", "32")
    with running(Command(*options, "--out", "run", cwd=tmp_path)) as command:
        assert command.wait() == 0, command.err
        command.wait_gone()
    out = tmp_path / "run"

    run = json.loads((out / "run.json").read_text())
    assert run.keys() >= KEYS
    assert [rank.keys() for rank in run["ranks"]] == [RANK_KEYS] * 2
    record = finished(out)
    assert (record.algorithm, record.condition, record.world_size, record.link_emulation) == (
        "lasgd",
        "fast",
        2,
        "none",
    )
    assert record.samples == 3000
    # Each of the three epochs can end with an incomplete batch.
    assert all(0 <= 32 * rank.local_steps - rank.samples < 3 * 32 for rank in record.ranks)
    # The ranks' own counts include the steps that ended while the last round was on its way.
    assert sum(rank.samples for rank in record.ranks) >= record.samples
    assert all(rank.bytes_sent > 0 and rank.rounds > 0 for rank in record.ranks)
    assert all(0 <= rank.waited_s <= record.wall_s for rank in record.ranks)
    assert record.notes == []

    assert json.loads((out / "settings.json").read_text())["samples"] == 3000
    metrics = read_lines(out / "metrics.jsonl")
    names = ["loss", "samples", "top1", "wall_s"]
    assert all(sorted(line) == names for line in metrics)
    assert [line["samples"] for line in metrics] == sorted(line["samples"] for line in metrics)
    assert metrics[-1]["samples"] == record.samples
    # which ends before the last exact average is there
    assert metrics[-1]["wall_s"] >= record.wall_s
    events = json.loads(gzip.decompress((out / "timeline.json.gz").read_bytes()))["traceEvents"]
    assert {(event["pid"], event["name"]) for event in events if event["ph"] == "X"} >= {
        (rank, kind) for rank in (0, 1) for kind in ("compute", "round")
    }
    assert not (out / "snapshots").exists()
    assert not list(out.rglob("*.tmp"))

    data = open_data("digits")
    model = build_model("cnn4", num_classes=10, channels=1)
    model.load_state_dict(safetensors.torch.load_file(out / "model.safetensors"))
    final, _ = evaluate(model, data, workers=0)
    assert record.final is not None
    assert final.top1 == record.final.top1 == metrics[-1]["top1"]
    # another number of threads, another order of sums
    assert final.loss == pytest.approx(record.final.loss, rel=1e-4)
    loaded, transform = load_classifier(out)
    assert evaluate(loaded, open_validation("digits", loaded.classes, transform), 0)[0] == final

    # What a log shows: few lines, no colours, the results at the end.
    lines = command.out.splitlines()
    assert (
        lines[0] == "training cnn4 on digits with lasgd: 2 ranks, condition fast; results go to run"
    )
    assert lines[-1] == "results: run"
    assert "\x1b" not in command.out
    assert command.err == ""


def interrupt_after_first_result(rank: int) -> None:
    """Patches a rank process to receive Ctrl-C when it has written the first point of its curve."""
    append = evaluation.append_metrics

    def append_and_interrupt(*arguments, **options) -> None:
        evaluation.append_metrics = append
        append(*arguments, **options)
        signal.raise_signal(signal.SIGINT)

    evaluation.append_metrics = append_and_interrupt


@pytest.mark.slow
def test_ctrl_c_during_the_evaluations_loses_neither_the_model_nor_the_record_of_the_run(tmp_path):
    options = (*WIDE, "--samples", "6000", "--workers", "0", "--condition", "step=40ms")
    hook = f"{__name__}:interrupt_after_first_result"
    with running(Ranks(*options, "--out", "run", cwd=tmp_path, before=hook)) as ranks:
        assert ranks.wait() == [130, 0], ranks.output(0)
        assert "Traceback" not in ranks.output(0)
    record = read_run(tmp_path / "run")
    assert record.status == "finished"
    assert record.samples >= 6000
    assert len(record.ranks) == 2
    assert record.replicas_identical is True
    lines = read_lines(tmp_path / "run" / "metrics.jsonl")
    assert record.final is not None
    assert len(lines) == 1
    assert (tmp_path / "run" / "model.safetensors").exists()
