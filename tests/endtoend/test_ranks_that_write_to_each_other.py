"""Gossip and servers in real processes, over real sockets: to the end, killed, interrupted,
resumed.
"""

import json
import signal
import time
from pathlib import Path

import pytest

from lasgd.algorithms import registry
from lasgd.records.folder.run_info import RunRecord, read_lines, read_run
from training_runs import Ranks, finished, running, wait_checkpoint
from wide_model import BYTES, WIDE

pytestmark = [pytest.mark.slow, pytest.mark.processes]

WRITING = {name for name in registry.names() if registry.find(name).uses_p2p}
RESUMED = ("ad_psgd", "d_psgd", "parameter_server")
"""Those whose run is interrupted before it ends."""
QUICK = (*WIDE, "--samples", "1500", "--batch-size", "16", "--checkpoints", "0", "--workers", "0")
QUICK += ("--evaluations", "3")
SLOW = (
    *WIDE,
    "--samples",
    "8000",
    "--batch-size",
    "64",
    "--checkpoints",
    "20",
    "--condition",
    "step=40ms",
)
SLOW += ("--evaluations", "3", "--workers", "0")


def assert_complete(out: Path) -> RunRecord:
    """A finished run with equal replicas, evaluations and counted bytes."""
    record = finished(out)
    metrics = read_lines(out / "metrics.jsonl")
    assert [line["samples"] for line in metrics] == sorted(line["samples"] for line in metrics)
    assert len(metrics) >= 2
    for rank in record.ranks:
        assert rank.rounds >= 1
        # one message at least
        assert rank.bytes_sent > BYTES
    assert not (out / "replicas").exists()
    return record


@pytest.mark.parametrize("algorithm", sorted(WRITING - set(RESUMED)))
def test_a_run_ends_with_equal_replicas_evaluations_and_counted_bytes(tmp_path, algorithm):
    with running(
        Ranks("--algorithm", algorithm, *QUICK, "--out", "run", cwd=tmp_path, world_size=3)
    ) as ranks:
        assert ranks.wait() == [0, 0, 0], ranks.output(0) + ranks.output(1)
    assert_complete(tmp_path / "run")


def test_on_a_link_in_user_space_a_message_takes_its_time(tmp_path):
    # A round of sgp is one message each way.
    condition = ("--condition", "link=100mbit+step=20ms")
    options = ("--algorithm", "sgp", *QUICK, *condition, "--out", "run")
    with running(Ranks(*options, cwd=tmp_path)) as ranks:
        assert ranks.wait() == [0, 0], ranks.output(0) + ranks.output(1)
    record = finished(tmp_path / "run")
    assert record.link_emulation == "user space"
    assert record.wall_s / record.ranks[0].rounds >= BYTES * 8 / 100e6 + 0.02


@pytest.mark.parametrize("algorithm", ["ad_psgd", "parameter_server"])
def test_a_rank_that_is_killed_ends_the_others_with_its_name(tmp_path, algorithm):
    with running(
        Ranks("--algorithm", algorithm, *SLOW, "--out", "run", cwd=tmp_path, world_size=3)
    ) as ranks:
        wait_checkpoint(tmp_path / "run", 2)
        ranks.signal(2, signal.SIGKILL)
        killed_s = time.perf_counter()
        codes = ranks.wait()
        assert time.perf_counter() - killed_s < 60
    assert codes == [1, 1, -signal.SIGKILL]
    assert "silent: rank 2" in ranks.output(0) and "Traceback" not in ranks.output(0)


@pytest.mark.parametrize("algorithm", RESUMED)
def test_an_interrupted_run_goes_on_to_its_end(tmp_path, algorithm):
    out = tmp_path / "run"
    with running(
        Ranks("--algorithm", algorithm, *SLOW, "--out", "run", cwd=tmp_path, world_size=3)
    ) as ranks:
        wait_checkpoint(out, 2)
        ranks.signal(1, signal.SIGINT)
        assert ranks.wait() == [130, 0, 0], ranks.output(0) + ranks.output(1)
    assert read_run(out).status == "interrupted"
    with running(Ranks("--resume", "run", *WIDE, cwd=tmp_path, world_size=3)) as ranks:
        assert ranks.wait() == [0, 0, 0], ranks.output(0) + ranks.output(1)
    record = assert_complete(out)
    assert record.resumed_from_samples and record.samples >= 8000


def test_a_budget_in_seconds_ends_the_run_when_they_are_over(tmp_path):
    options = (
        "--algorithm",
        "lasgd",
        *WIDE,
        "--seconds",
        "3",
        "--batch-size",
        "16",
        "--workers",
        "0",
    )
    with running(
        Ranks(
            *options, "--condition", "step=50ms", "--evaluations", "3", "--out", "run", cwd=tmp_path
        )
    ) as ranks:
        assert ranks.wait() == [0, 0], ranks.output(0) + ranks.output(1)
    record = finished(tmp_path / "run")
    # the round that finds them over is the last, however busy the machine is
    assert 3.0 <= record.wall_s < 60.0
    assert json.loads((tmp_path / "run" / "run.json").read_text())["settings"]["seconds"] == 3.0
