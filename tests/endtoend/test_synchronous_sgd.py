"""`lasgd train --algorithm sync_sgd`: torch's DistributedDataParallel, how it waits, and how it
ends.
"""

import gzip
import json
import re
import signal
import time

import pytest

from lasgd.averaging.interface.status import HEADER_COLUMNS
from lasgd.lab.emulation.cluster.cost import ring_all_reduce_s
from lasgd.network.transport.peers import ring_bytes_sent
from lasgd.records.folder.run_info import read_run
from training_runs import Ranks, finished, running, wait_checkpoint
from wide_model import BYTES, WIDE

pytestmark = [pytest.mark.slow, pytest.mark.processes]

OPTIONS = ("--algorithm", "sync_sgd", "--workers", "0", "--out", "run")


def test_it_ends_with_identical_replicas_and_has_waited_for_a_slow_link(tmp_path):
    condition = ("--condition", "link=200mbit+step=30ms", *WIDE, "--batch-size", "16")
    with running(
        Ranks(
            *OPTIONS,
            *condition,
            "--samples",
            "960",
            "--evaluations",
            "2",
            "--checkpoints",
            "0",
            cwd=tmp_path,
        )
    ) as ranks:
        assert ranks.wait() == [0, 0], ranks.output(0) + ranks.output(1)
    record = finished(tmp_path / "run")
    assert record.link_emulation == "user space"
    ring_s = ring_all_reduce_s(BYTES, 2, 0.0, 25e6)
    for rank in record.ranks:
        assert rank.local_steps == rank.rounds == 31
        # Overlap saves no more than the computing is long, and that is longer on a busy machine.
        assert max(0.0, 31 * ring_s - rank.compute_s) < rank.waited_s < record.wall_s
        header_bytes = 8 * 2 * HEADER_COLUMNS
        assert rank.bytes_sent == 31 * (
            ring_bytes_sent(BYTES, 2) + ring_bytes_sent(header_bytes, 2)
        )
    assert len((tmp_path / "run" / "metrics.jsonl").read_text().splitlines()) == 2
    trace = json.loads(gzip.decompress((tmp_path / "run" / "timeline.json.gz").read_bytes()))
    kinds = [
        event["name"] for event in trace["traceEvents"] if event["ph"] == "X" and event["pid"] == 0
    ]
    assert kinds.count("compute") == 31
    assert {"wait", "update", "round"} < set(kinds)


LONG = (*WIDE, "--samples", "100000", "--evaluations", "0", "--checkpoints", "400")


def test_a_rank_that_is_killed_is_named_within_the_time_out(tmp_path):
    with running(Ranks(*OPTIONS, *LONG, "--timeout-s", "60", cwd=tmp_path)) as ranks:
        wait_checkpoint(tmp_path / "run")
        ranks.signal(1, signal.SIGKILL)
        killed_s = time.perf_counter()
        assert ranks.wait() == [1, -signal.SIGKILL]
        assert time.perf_counter() - killed_s < 60
    assert re.search(r"rank 0 of 2: round \d+: .* silent: rank 1\.", ranks.output(0)), ranks.output(
        0
    )
    assert "Traceback" not in ranks.output(0)


def test_ctrl_c_ends_all_ranks_in_the_same_step_and_the_run_goes_on_from_there(tmp_path):
    with running(Ranks(*OPTIONS, *LONG, cwd=tmp_path)) as ranks:
        wait_checkpoint(tmp_path / "run")
        ranks.signal(1, signal.SIGINT)
        assert ranks.wait() == [130, 0], ranks.output(0) + ranks.output(1)
    record = read_run(tmp_path / "run")
    assert record.status == "interrupted"
    first, second = record.ranks
    assert first.local_steps == second.local_steps
    with running(Ranks("--resume", "run", *WIDE, cwd=tmp_path)) as ranks:
        wait_checkpoint(tmp_path / "run", 3)
        ranks.signal(0, signal.SIGINT)
        assert ranks.wait() == [130, 0], ranks.output(0) + ranks.output(1)
    assert read_run(tmp_path / "run").samples > record.samples


UNHEALTHY = '''
import os
import torch
from torch import nn


class Unhealthy(nn.Sequential):
    """Its loss is NaN on rank 1 from the 20th batch on."""

    def __init__(self, num_classes):
        super().__init__(
            nn.Flatten(), nn.Linear(64, 32), nn.BatchNorm1d(32), nn.Linear(32, num_classes)
        )
        self.batches = 0

    def forward(self, images):
        self.batches += self.training
        is_unhealthy = os.environ["RANK"] == "1" and self.batches > 20
        return super().forward(images) * (torch.nan if is_unhealthy else 1.0)
'''


def test_nan_on_one_rank_spreads_with_the_mean_and_ends_the_run_on_all(tmp_path):
    (tmp_path / "my_unhealthy_model.py").write_text(UNHEALTHY)
    options = (
        "--model",
        "my_unhealthy_model:Unhealthy",
        "--samples",
        "6000",
        "--evaluations",
        "0",
        "--checkpoints",
        "0",
    )
    with running(Ranks(*OPTIONS, *options, cwd=tmp_path)) as ranks:
        assert ranks.wait() == [1, 1]
    for rank in range(2):
        assert f"rank {rank} of 2: round 2" in ranks.output(rank)
        assert "every rank holds NaN or Inf" in ranks.output(rank)
        assert "Traceback" not in ranks.output(rank)


def test_buffers_end_as_rank_0_has_them(tmp_path):
    options = (
        "--norm",
        "batch",
        "--samples",
        "640",
        "--batch-size",
        "32",
        "--checkpoints",
        "0",
        "--evaluations",
        "0",
    )
    with running(Ranks(*OPTIONS, *options, cwd=tmp_path)) as ranks:
        assert ranks.wait() == [0, 0], ranks.output(0) + ranks.output(1)
    finished(tmp_path / "run")
