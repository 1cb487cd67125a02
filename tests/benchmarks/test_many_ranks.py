"""Tests the sample efficiency estimate and the training runs of many_ranks.py."""

from __future__ import annotations

import math

import numpy as np
import pytest


def test_as_much_loss_as_synchronous_sgd_has_with_half_the_samples_is_half_the_efficiency():
    from accuracy.many_ranks import sample_efficiency

    assert sample_efficiency(1.4, with_all=1.4, with_half=1.5) == 1
    assert sample_efficiency(1.5, with_all=1.4, with_half=1.5) == 0.5
    assert sample_efficiency(1.6, with_all=1.4, with_half=1.5) == 0.25


def test_each_delay_is_measured_by_synchronous_sgd_of_as_many_ranks():
    from accuracy.many_ranks import sample_efficiency_table

    def record(ranks, algorithm, delay, steps, loss):
        return {
            "ranks": ranks,
            "algorithm": algorithm,
            "delay": delay,
            "steps": steps,
            "loss": loss,
        }

    baselines = [(4, 9, 1.4), (4, 4, 1.5), (16, 9, 1.0), (16, 4, 1.2)]
    records = [record(ranks, "sync_sgd", 10.0, steps, loss) for ranks, steps, loss in baselines]
    records += [
        record(4, "lasgd", 1.0, 9, 1.4),
        record(16, "lasgd", 1.0, 9, 1.2),
        record(16, "lasgd", 30.0, 9, 1.4),
    ]
    records += [record(16, "lasgd", 10.0, 18, 0.9), record(16, "osgp", 10.0, 9, 1.4)]
    assert sample_efficiency_table(records) == {"4": {"1": 1}, "16": {"1": 0.5, "30": 0.25}}


def test_twice_the_samples_count_only_if_they_come_to_the_accuracy_of_synchronous_sgd():
    from accuracy.many_ranks import REFERENCE_DELAY, STEPS, bars

    def sooner(top1):
        kinds = [
            ("sync_sgd", STEPS, 50.0, 500.0),
            ("lasgd", STEPS, 49.5, 50.0),
            ("lasgd", 2 * STEPS, top1, 100.0),
        ]
        names = ("ranks", "delay", "algorithm", "steps", "top1", "seconds")
        return [
            bar.holds
            for bar in bars(
                [dict(zip(names, (16, REFERENCE_DELAY, *kind), strict=True)) for kind in kinds]
            )
        ]

    assert sooner(50.0) == [True, True]
    assert sooner(49.9) == [True, False]


def test_the_largest_runs_take_the_rates_of_sixteen_ranks_and_longer_ones_their_own():
    from accuracy.many_ranks import Run, rates_for

    rates = {
        (4, "lasgd", 9): 0.1,
        (4, "lasgd", 4): 0.2,
        (16, "lasgd", 9): 0.3,
        (16, "lasgd", 4): 0.4,
    }
    names = ("ranks", "algorithm", "steps", "lr", "delay")
    tuned = [dict(zip(names, (*key, lr, 10.0), strict=True)) for key, lr in rates.items()]
    requested = [(64, 9), (64, 4), (64, 18), (16, 18), (4, 18)]
    assert rates_for([Run(ranks, "lasgd", 10.0, steps) for ranks, steps in requested], tuned) == [
        0.3,
        0.4,
        0.3,
        0.3,
        0.1,
    ]


@pytest.mark.parametrize("algorithm", ["lasgd", "sync_sgd", "local_sgd", "osgp"])
def test_it_trains(tmp_path, algorithm):
    from accuracy.many_ranks import SIZE, Run, measure

    draw = np.random.default_rng(0)
    for split in ("train", "val"):
        np.save(tmp_path / f"{split}.npy", draw.integers(0, 256, (40, 3, SIZE, SIZE), np.uint8))
        np.save(tmp_path / f"{split}_labels.npy", draw.integers(0, 10, 40))
    record = measure(Run(2, algorithm, 10.0, steps=6), 0.1, tmp_path)
    assert math.isfinite(record["loss"]) and (
        record["ranks"],
        record["algorithm"],
        record["lr"],
    ) == (2, algorithm, 0.1)
