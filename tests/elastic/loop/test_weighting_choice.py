"""`attach` weights by shard if the ranks have different classes, but not if one is only slower."""

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

import lasgd
from faults.schedule import Fault
from faults.scripts import Machine, run_script

pytestmark = [pytest.mark.slow, pytest.mark.smoke]

CENTERS = torch.randn(60, 24, generator=torch.Generator().manual_seed(0))


def loss_of(model, generator, count, parity=None):
    clusters = torch.randint(60, (count,), generator=generator)
    if parity is not None:
        clusters += parity - clusters % 2
    x = CENTERS[clusters] + torch.randn(count, 24, generator=generator)
    return cross_entropy(model(x), clusters % 6)


def train(
    is_unlike, slowdown, lr=0.01, wire="auto", weighting=None, faults=(), run=None, samples=600
):
    """Returns whether each rank has ended weighted by shard, and the held-out loss."""

    def script(machine: Machine):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(24, 128), nn.ReLU(), nn.Linear(128, 6))
        optimizer = torch.optim.AdamW(model.parameters(), lr)
        generator = torch.Generator().manual_seed(machine.index)
        options = {"config": lasgd.AveragingConfig(wire=wire), "weighting": weighting}
        options |= {"samples": samples, "run": run and run / str(machine.index)}
        with lasgd.attach(model, optimizer, batch_size=1, **options) as averaging:
            while not averaging.finished:
                machine.compute()
                optimizer.zero_grad()
                loss_of(model, generator, 32, machine.index % 2 if is_unlike else None).backward()
                optimizer.step()
            is_by_shard = averaging.runtime.averager.conditions().is_by_shard
        return is_by_shard, loss_of(model, torch.Generator().manual_seed(9), 2000).item()

    results = run_script(script, (0.1, 0.1 * slowdown), faults=faults).values
    return [is_by_shard for is_by_shard, _ in results.values()], results[0][1]


@pytest.mark.parametrize("lr", [0.0003, 0.01])
@pytest.mark.parametrize(("is_unlike", "slowdown"), [(True, 1), (False, 1), (False, 4)])
def test_only_unlike_data_is_weighted_by_shard(is_unlike, slowdown, lr):
    assert train(is_unlike, slowdown, lr)[0] == [is_unlike] * 2


@pytest.mark.parametrize("is_unlike", [True, False])
def test_int8_rounds_show_whether_the_data_is_alike(is_unlike):
    assert train(is_unlike, 1, wire="int8")[0] == [is_unlike] * 2


@pytest.mark.parametrize("wire", ["auto", "sparse"])
def test_the_classes_of_a_slow_rank_are_learned_by_default(wire):
    by_default, by_shard, by_samples = (
        train(True, 3, wire=wire, weighting=each)[1] for each in (None, "shard", "samples")
    )
    assert abs(by_default - by_shard) < (by_samples - by_shard) / 4


def test_a_rank_that_joins_later_is_weighted_by_shard_too():
    assert train(True, 1, faults=[Fault("join", (2,), 20.0)])[0] == [True] * 3


@pytest.mark.parametrize(("weighting", "is_by_shard"), [(None, True), ("samples", False)])
def test_a_resumed_run_is_still_weighted_by_shard_unless_the_user_has_chosen(
    tmp_path, weighting, is_by_shard
):
    train(True, 1, run=tmp_path)
    # The data is now alike, so only the checkpoint can tell.
    assert train(False, 1, weighting=weighting, run=tmp_path, samples=660)[0] == [is_by_shard] * 2
