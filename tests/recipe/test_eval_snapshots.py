"""Replicas that are saved at each evaluation, and their mean and consensus distance."""

from __future__ import annotations

import math
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from lasgd import Recorder
from lasgd.library.core.mean_collector import MeanSnapshot
from lasgd.recipe.eval_snapshots import EvalSnapshot, EvalSnapshotSaver, EvalSnapshotStore


def make_saver(out: Path, rank: int = 0, world_size: int = 1) -> EvalSnapshotSaver:
    runtime = SimpleNamespace(
        run_state=SimpleNamespace(samples=100, evaluation=1),
        algorithm=SimpleNamespace(uses_p2p=True),
        counters=SimpleNamespace(started_s=1.0),
    )
    averaging: Any = SimpleNamespace(rank=rank, world_size=world_size, runtime=runtime)
    return EvalSnapshotSaver(averaging, Recorder(out), earlier_wall_s=1.0)


def save(out: Path, evaluation: int, replicas: list[list[float]], missing: int = 0) -> None:
    for rank, values in reversed(list(enumerate(replicas))):
        saver = make_saver(out, rank, len(replicas) + missing)
        saver.save_replica(
            MeanSnapshot(
                torch.tensor(values), 100 * evaluation + rank, evaluation + rank, evaluation
            )
        )
        assert saver.writer.wait_written(30)


def reduce(out: Path, resumes: bool = False) -> list[EvalSnapshot]:
    saver = make_saver(out)
    saver.writer.wait_written(30)
    if resumes:
        saver.discard_stale()
    saver.reduce_replicas()
    assert not (out / "replicas").exists()
    return list(EvalSnapshotStore(out))


@pytest.mark.parametrize(
    ("replicas", "mean", "distance"),
    [
        ([[1.0, 0.0], [3.0, 4.0]], [2.0, 2.0], math.sqrt(5.0)),
        ([[1.0, 3.0], [1.0, 3.0], [math.nan, math.nan]], [1.0, 3.0], 0.0),
        ([[1.0]] * 4, [1.0], 0.0),
    ],
)
def test_the_mean_and_the_distance_are_those_of_the_finite_replicas(
    tmp_path, replicas, mean, distance
):
    save(tmp_path, 1, replicas)
    [snapshot] = reduce(tmp_path)
    assert (snapshot.vector.tolist(), snapshot.consensus) == (mean, distance)


def test_evaluations_of_any_world_size_are_ordered_and_have_the_time_of_rank_0(tmp_path):
    save(tmp_path, 10, [[0.0], [1.0]])
    save(tmp_path, 2, [[0.0], [1.0], [2.0]])
    assert [(s.samples, s.wall_s, s.vector.item()) for s in reduce(tmp_path)] == [
        (200, 2, 1.0),
        (1000, 10, 0.5),
    ]


def test_an_evaluation_that_a_rank_has_missed_is_skipped(tmp_path):
    save(tmp_path, 1, [[1.0]], missing=1)
    assert reduce(tmp_path) == []


def test_a_resumed_run_discards_the_snapshots_after_its_checkpoint(tmp_path):
    for evaluation in (1, 2, 3):
        save(tmp_path, evaluation, [[1.0]])
    assert [snapshot.samples for snapshot in reduce(tmp_path, resumes=True)] == [100]
