"""`lasgd train --nodes`: ranks of a node train together, and nodes are averaged."""

from __future__ import annotations

import re
import signal

import pytest
import torch.distributed as dist

from lasgd.run_folder.records import read_metrics
from training_runs import Command, Ranks, finished, running, wait_checkpoint
from wide_model import WIDE

pytestmark = [pytest.mark.processes, pytest.mark.timeout(180)]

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


def log_process_groups(rank: int) -> None:
    """Patches torch in a rank process to print the backend, size and store of every process group that it creates."""
    create = dist.distributed_c10d._new_process_group_helper

    def create_and_log(size, group_rank, ranks, backend, store, *args, **kwargs):
        base = getattr(store, "_underlying_non_prefix_store", store)
        print(f"process group: {backend} {size} {type(base).__name__}", flush=True)
        return create(size, group_rank, ranks, backend, store, *args, **kwargs)

    dist.distributed_c10d._new_process_group_helper = create_and_log


def test_four_ranks_form_two_nodes_and_a_stopped_run_resumes(tmp_path):
    out = tmp_path / "run"
    slow = ("--condition", "step=10ms", "--checkpoints", "10")
    with running(Command(*SMALL, *slow, "--out", "run", cwd=tmp_path)) as first:
        wait_checkpoint(out, 4, 2)
        first.signal(signal.SIGINT)
        assert first.wait() == 130, first.err
    hook = f"{__name__}:{log_process_groups.__name__}"
    with running(
        Ranks("--resume", "run", *WIDE, cwd=tmp_path, world_size=4, before=hook, LASGD_LIGHTHOUSE="ignored:1")
    ) as ranks:
        assert ranks.wait() == [0] * 4, ranks.output(0) + ranks.output(3)
    groups = re.findall("process group: (.*)", ranks.output(3))
    assert groups == ["fake 4 FileStore", "gloo 2 FileStore"], "no backend spans nodes or gets a Python store"
    run = finished(out)
    assert run.settings["nodes"] == 2
    assert run.resumed_from_samples and 0 < run.resumed_from_samples < SAMPLES
    assert [rank.rank for rank in run.ranks] == [0, 1, 2, 3]
    assert SAMPLES <= run.samples == sum(run.counted.values()) <= sum(rank.samples for rank in run.ranks)
    assert run.ranks[0].local_steps == run.ranks[1].local_steps, "the ranks of a node take the same steps"
    assert len(read_metrics(out / "metrics.jsonl")) >= 3
    assert run.final is not None and run.final.top1 > 0.5, "such runs end at 0.84 to 0.88"
