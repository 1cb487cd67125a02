"""`lasgd train --nodes`: ranks of a node train together, and nodes are averaged."""

import os
import signal
from unittest.mock import MagicMock

import pytest
import torch

from lasgd.lab.recipe import rank
from lasgd.lab.recipe.settings import TrainSettings
from lasgd.records.folder.run_info import read_lines, read_run
from run_states import read_progress
from training_runs import (
    Command,
    Ranks,
    finished,
    running,
    wait_until,
)
from wide_model import WIDE

pytestmark = pytest.mark.processes

SAMPLES = 3_000
SMALL = (
    "--lr",
    "0.05",
    "--evaluations",
    "5",
    *WIDE,
    "--ranks",
    "4",
    "--nodes",
    "2",
    "--batch-size",
    "16",
    "--samples",
    str(SAMPLES),
)


def test_on_gpus_nccl_connects_only_the_ranks_of_a_node(monkeypatch):
    distributed, model = MagicMock(ProcessGroup=MagicMock), MagicMock()
    distributed.new_subgroups.return_value = MagicMock(), []
    model.parameters.return_value = iter([MagicMock(device=torch.device("cuda"))])
    monkeypatch.setattr(rank, "dist", distributed)
    for name in ("DeviceMesh", "DistributedDataParallel"):
        monkeypatch.setattr(rank, name, MagicMock())
    rank._wrap_in_node(model, TrainSettings(ranks=8, nodes=2))
    assert distributed.init_process_group.call_args.args == ("gloo",)
    distributed.new_subgroups.assert_called_once_with(4, backend="nccl")


@pytest.mark.slow
def test_four_ranks_form_two_nodes_and_a_stopped_run_resumes(tmp_path):
    out = tmp_path / "run"
    slow = ("--condition", "step=200ms", "--checkpoints", "10")
    with running(Command(*SMALL, *slow, "--out", "run", cwd=tmp_path)) as first:
        wait_until(lambda: any(line["progress"] > 0.2 for line in read_progress(out)), "a fifth")
        first.signal(signal.SIGINT)
        assert first.wait() == 130, first.err
    with running(
        Ranks("--resume", "run", *WIDE, "--elastic=false", cwd=tmp_path, world_size=4)
    ) as ranks:
        assert ranks.wait() == [0] * 4, ranks.output(0) + ranks.output(3)
    run = finished(out)
    assert run.settings["nodes"] == 2
    assert run.resumed_from_samples and 0 < run.resumed_from_samples < SAMPLES
    assert [node.rank for node in run.ranks] == [0, 2]
    counted = sum(run.counted.values())
    assert SAMPLES <= run.samples == run.resumed_from_samples + counted
    assert counted <= sum(node.samples for node in run.ranks)
    assert len(read_lines(out / "metrics.jsonl")) >= 3
    assert run.final is not None and run.final.top1 > 0.5, "such runs end at 0.84 to 0.88"


@pytest.mark.slow
def test_an_elastic_node_is_replaced_when_one_of_its_ranks_is_killed(tmp_path):
    out = tmp_path / "run"

    def replacement_trains() -> bool:
        tables = [line["ranks"] for line in read_progress(out) if "ranks" in line]
        return any([row["rank"] for row in rows if row["local_steps"]] == [2, 4] for rows in tables)

    options = (
        "--ranks",
        "4",
        "--nodes",
        "2",
        "--elastic",
        "--condition",
        "step=20ms",
    )
    options += (*WIDE, "--seconds", "1000", "--out", "run")
    with running(Command(*options, cwd=tmp_path)) as command:
        wait_until(lambda: any(line["rounds"] >= 10 for line in read_progress(out)), "ten rounds")
        os.kill(command.rank(1), signal.SIGKILL)
        wait_until(replacement_trains, "rank 4 trains", 150)
        command.signal(signal.SIGINT)
        assert command.wait() == 130, command.err
    run = read_run(out)
    assert [(event.rank, event.what) for event in run.members] == [(0, "gone"), (4, "joined")]
    assert [node.rank for node in run.ranks] == [2, 4]
    assert "rank 4 replaces it" in command.out
