"""`lasgd train --faults`: faults in real ranks, and what the run's record says of them."""

from __future__ import annotations

import gzip
import json
import signal
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

import simulated_device
from lasgd.emulation.network_namespaces import namespaces_unavailable_reason
from lasgd.library.communication.rendezvous.eviction_timeout import MAX_EVICTION_S
from lasgd.library.run_folder.step_log import read_steps
from simulated_devices import assert_used_without_hazards, needs_simulated_device
from training_runs import Command, finished, running, wait_checkpoint

pytestmark = [pytest.mark.slow, pytest.mark.processes]

MODEL = """
from torch import nn


def small(num_classes):
    return nn.Sequential(nn.Flatten(), nn.Linear(64, num_classes))
"""
QUICK = (
    "--model",
    "own:small",
    "--workers",
    "0",
    "--evaluations",
    "0",
    "--checkpoints",
    "0",
    "--ranks",
    "2",
)


@pytest.fixture
def folder(tmp_path):
    (tmp_path / "own.py").write_text(MODEL)
    return tmp_path


def longest(out: Path, rank: int, kind: str) -> float:
    """Seconds of the longest interval of this kind in the rank's timeline."""
    events: list[dict[str, Any]] = json.loads(
        gzip.decompress((out / "timeline.json.gz").read_bytes())
    )["traceEvents"]
    return (
        max(event["dur"] for event in events if event.get("name") == kind and event["pid"] == rank)
        / 1e6
    )


def test_a_rank_that_hangs_and_a_rank_that_becomes_nan_cost_the_run_nothing_but_that(folder):
    faults = "hang=1@500ms:1500ms+nan=0@round5"
    options = ("--seconds", "5", "--condition", "step=20ms", "--faults", faults, "--out", "run")
    with running(Command(*QUICK, *options, cwd=folder)) as command:
        assert command.wait() == 0, command.err
    record = finished(folder / "run")
    assert [fault.fault for fault in record.faults] == ["hang=1@500ms:1.5s", "nan=0@round5"]
    assert all(fault.happened_s is not None for fault in record.faults)
    assert [event.rank for event in record.health] == [0]
    assert longest(folder / "run", 1, "compute") > 1 or longest(folder / "run", 1, "update") > 1


@needs_simulated_device
@pytest.mark.parametrize(("first", "second"), [("cuda", "mps"), ("mps", "cuda")])
def test_a_run_recovers_from_nan_on_one_device_and_resumes_on_another(folder, first, second):
    def train(kind: str, *options: str) -> Command:
        variables = simulated_device.environment(kind, log_file=folder / "devices")
        return Command(*options, cwd=folder, **variables)

    options = ("--model", "own:small", "--workers", "0", "--ranks", "2", "--out", "run")
    options += ("--samples", "12000", "--checkpoints", "10", "--evaluations", "3")
    options += ("--batch-size", "64", "--condition", "step=40ms", "--faults", "nan=0@round5")
    with running(train(first, *options)) as command:
        wait_checkpoint(folder / "run", 2, 4)
        command.signal(signal.SIGINT)
        assert command.wait() == 130, command.err
    assert "rank 0 held NaN or Inf" in command.out + command.err
    with running(train(second, "--resume", "run", "--model", "own:small")) as command:
        assert command.wait() == 0, command.err
    finished(folder / "run")
    assert_used_without_hazards(folder / "devices", first, second)


@pytest.mark.root
def test_ranks_that_are_cut_off_average_again_when_the_links_are_whole(folder):
    if (reason := namespaces_unavailable_reason()) is not None:
        pytest.skip(f"links cannot be cut here: {reason}")
    condition = ("--condition", "link=100mbit+step=20ms", "--faults", "cut=0|1@1s:2s")
    with running(
        Command(*QUICK, "--seconds", "6", *condition, "--out", "run", cwd=folder)
    ) as command:
        assert command.wait() == 0, command.err
    record = finished(folder / "run")
    assert [fault.fault for fault in record.faults] == ["cut=0|1@1s:2s"]
    assert longest(folder / "run", 0, "round") > 1


@pytest.mark.root
def test_an_elastic_run_goes_on_without_those_that_are_cut_off_and_merges_them_afterwards(folder):
    if (reason := namespaces_unavailable_reason()) is not None:
        pytest.skip(f"links cannot be cut here: {reason}")
    elastic = ("--elastic", "--ranks", "3", "--max-restarts", "0")
    # on a busy machine, heartbeats are slow and the eviction timeout grows up to this limit
    cut_s = MAX_EVICTION_S + 6
    condition = ("--condition", "link=1gbit+step=100ms", "--faults", f"cut=0,1|2@round2:{cut_s:g}s")
    with running(
        Command(*QUICK[:-2], *elastic, "--seconds", "55", *condition, "--out", "run", cwd=folder)
    ) as command:
        assert command.wait() == 0, command.err
    record = finished(folder / "run")
    events = [event.what for event in record.members if event.rank == 2]
    assert events == ["gone", "returned"]
    # rank 2's were repeated
    assert len(record.counted) == 3 and sum(record.counted.values()) >= record.samples
    rounds = {
        rank: Counter(step.round for step in log)
        for rank, log in read_steps(folder / "run").items()
    }
    assert max(rounds[2].values()) > max(rounds[0].values()), (
        "rank 2 was without averages for longer"
    )


def test_chaos_trains_twice_and_judges(folder):
    faults = ("--faults", "kill=1@round1+nan=2@round2")
    # a busy machine is no reason to fail
    bars = ("--max-gap-s", "30", "--max-pause-s", "30", "--max-points", "30")
    options = (
        "--model",
        "own:small",
        "--workers",
        "0",
        "--ranks",
        "3",
        "--seconds",
        "7",
        "--condition",
        "step=40ms",
    )
    command = ("-m", "lasgd", "chaos")
    with running(
        Command(*options, *faults, *bars, "--out", "trial", cwd=folder, command=command)
    ) as run:
        assert run.wait() == 0, run.out + run.err
    found = json.loads((folder / "trial/chaos.json").read_text())
    assert found["holds"] is True
    assert len(found["checks"]) == 7
    assert [fault["fault"] for fault in found["faults"]] == ["kill=1@round1", "nan=2@round2"]
