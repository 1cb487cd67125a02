"""`averaging.all_reduce` reduces scalars through the status header, without waiting for other
ranks.
"""

from __future__ import annotations

import math
from types import SimpleNamespace

import numpy as np
import pytest
import torch

import simulated_device
from helpers import alone, raise_any, run_attached, small_model, train_step
from lasgd.library.common.errors import ConfigurationError
from lasgd.library.core.status_header import HEADER_COLUMNS, RankMetricField
from lasgd.library.runtime.monitoring.scalar_reducer import ScalarReducer
from simulated_devices import on_devices


def reducers(n: int) -> list[ScalarReducer]:
    members = list(range(n))
    return [ScalarReducer(SimpleNamespace(rank=rank, members=members), 1.0) for rank in members]


def run_round(ranks: list[ScalarReducer]) -> None:
    table = np.zeros((len(ranks), HEADER_COLUMNS))
    table[:, [RankMetricField.SCALAR_KEY, RankMetricField.SCALAR_VALUE]] = [
        rank.next_entry() for rank in ranks
    ]
    for rank in ranks:
        rank.update(range(len(ranks)), table)


def test_a_result_has_the_own_value_at_once_and_the_others_after_a_round():
    a, b = reducers(2)
    assert math.isnan(a.reduce("loss", None, "mean"))
    assert (
        a.reduce("loss", 1.0, "mean"),
        b.reduce("loss", torch.tensor([4.0], requires_grad=True), "mean"),
    ) == (1, 4)
    run_round([a, b])
    assert (a.reduce("loss", 2, "mean"), b.reduce("loss", None, "sum")) == (3.0, 5.0)


def test_n_names_that_change_in_every_step_all_arrive_within_n_rounds():
    a, b = reducers(2)
    for step in range(1, 8):
        for name in "abcdefg":
            a.reduce(name, step, "sum")
        run_round([a, b])
    assert [b.reduce(name, None, "sum") for name in "abcdefg"] == [1, 2, 3, 4, 5, 6, 7]


def test_a_changed_value_is_sent_before_unchanged_ones():
    a, b = reducers(2)
    for name in "abc":
        a.reduce(name, 1, "sum")
        run_round([a, b])
    a.reduce("a", 1, "sum")
    a.reduce("c", 2, "sum")
    run_round([a, b])
    assert b.reduce("c", None, "sum") == 2


def test_a_sum_keeps_the_value_of_a_departed_rank_and_a_mean_does_not():
    ranks = reducers(3)
    for rank, value in zip(ranks, (1, 3, 20), strict=True):
        rank.reduce("tokens", value, "sum")
    run_round(ranks)
    ranks[0]._group.members.remove(2)
    assert (ranks[0].reduce("tokens", None, "sum"), ranks[0].reduce("tokens", None, "mean")) == (
        24,
        2,
    )


@on_devices("cuda")
def test_a_gpu_tensor_counts_once_its_copy_has_finished(device):
    simulated_device.settings.latency_s = math.inf
    [rank] = reducers(1)
    assert rank.reduce("loss", torch.full((), 2.0, device=device), "sum") == 0
    assert not simulated_device.costs_by_thread["MainThread"]["synchronizations"]
    torch.accelerator.synchronize()
    assert rank.reduce("loss", None, "sum") == 2


@pytest.mark.parametrize("algorithm", ["lasgd", "local_sgd", "sgp"])
def test_results_are_exact_and_equal_on_all_ranks_after_the_run(algorithm):
    steps = [0, 0]

    def loop(rank, model, averaging, optimizer):
        for seed in averaging.batches([rank]):
            train_step(model, optimizer, seed)
            steps[rank] += 1
            for index in range(50):  # more names than the run has rounds
                averaging.all_reduce(f"count {index}", index * steps[rank], "sum")

    for _, averaging in raise_any(run_attached(2, algorithm, loop, samples=40)):
        assert [averaging.all_reduce(f"count {i}", op="sum") for i in range(50)] == [
            i * sum(steps) for i in range(50)
        ]
        with pytest.warns(UserWarning, match="only this rank's value of 'accuracy'"):
            averaging.all_reduce("accuracy", 0.5)


@pytest.mark.parametrize(
    ("value", "op", "message"),
    [(torch.ones(2), "sum", "shape"), ("1", "sum", "numbers"), (1, "avg", "mean, sum")],
)
def test_invalid_arguments_are_refused(value, op, message):
    model = small_model()
    averaging = alone(model, torch.optim.SGD(model.parameters()))
    with pytest.raises(ConfigurationError, match=message):
        averaging.all_reduce("x", value, op)
    averaging.close()
