"""Tests the tasks and the bars of development_set.py."""

from __future__ import annotations

import math
from dataclasses import replace

import pytest


def test_a_bar_compares_equal_seeds_and_a_diverged_run_misses_it():
    from accuracy.development_set import bars

    losses = {
        "gpt | DDP 1 | 0": 2.0,
        "gpt | DDP 1 | 1": 2.1,
        "gpt | DDP 1.75 | 0": 1.0,
        "gpt | DDP 1.75 | 1": 2.0,
        "gpt | 1, 1/2, 1/4 | 0": 1.01,
        "gpt | 1, 1/2, 1/4 | 1": 2.04,
        "gpt | 1, 1/4, 1/4, 1/4 | 0": None,
    }
    found = {bar.what: bar for bar in bars({name: {"loss": x} for name, x in losses.items()})}
    against_ddp = found["gpt (2 seeds), 1, 1/2, 1/4: loss above DDP"]
    assert against_ddp.value == pytest.approx(1.5) and against_ddp.holds
    assert found["gpt (2 seeds), 1, 1/2, 1/4: loss above the fastest machine alone"].at_most == 5
    assert found["gpt (1 seed), 1, 1/4, 1/4, 1/4: loss above DDP"].holds is False
    assert len(found) == 4


@pytest.mark.slow
def test_three_slow_ranks_improve_on_the_fast_one_alone():
    from shared.development_runs import Cluster, train_lasgd, train_synchronously
    from shared.development_tasks import find_task

    task = replace(find_task("words"), steps=120, held_out_samples=4000)
    together = train_lasgd(task, Cluster((1, 0.25, 0.25, 0.25)), task.lr, seed=0)
    assert math.isfinite(together) and together < train_synchronously(task, 1, task.lr, seed=0)
