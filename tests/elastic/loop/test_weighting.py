"""`attach(weighting=...)` scales local steps by speed, and so may the default."""

import threading

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import lasgd
from helpers import LIMIT_S, alone, raise_any, small_model, wait_all
from scripted_network import ScriptedNetwork
from training_runs import wait_until

TURNS = 26  # the speeds are compared at step 100, if both ranks have taken 20


class RecordingSgd(torch.optim.SGD):
    def _init_group(self, group, *lists):
        self.rates.append(group["lr"])
        return super()._init_group(group, *lists)


def train_in_turns(loaders, **options):
    """Rank 0 takes four steps for each step of rank 1.

    Returns each rank's last learning rate inside a step.
    """
    network, turn = ScriptedNetwork(2, deliver_at_once=True), threading.Barrier(2, timeout=LIMIT_S)
    models = [nn.Linear(4, 1) for _ in range(2)]

    def rank(r):
        model, rates = models[r], []
        optimizer = RecordingSgd(model.parameters(), lr=1e-3)
        optimizer.rates = rates
        group = network.group(r)
        averaging = lasgd.attach(
            model, optimizer, samples=10**9, batch_size=32, group=group, **options
        )
        # The rate that a hook of the script sets is adapted like any other.
        optimizer.register_step_pre_hook(lambda *_: optimizer.param_groups[0].update(lr=1e-3))
        batches = averaging.batches(loaders[r])
        for _ in range(TURNS):
            for _ in range((4, 1)[r]):
                batch = next(batches)
                model(batch[0]).square().mean().backward()
                optimizer.step()
            turn.wait()
            due = averaging.runtime.run_state.round + 2
            wait_until(lambda due=due: averaging.runtime.run_state.round >= due, "more rounds")
        turn.wait()
        averaging.stop()
        averaging.finish()
        assert optimizer.param_groups[0]["lr"] == 1e-3 and not model._forward_pre_hooks
        return (
            rates[-1]
            / 1e-3
            / (1 - averaging.runtime.averager.override.outer_momentum_of(model.bias))
        )

    options["config"] = lasgd.AveragingConfig(steps_per_round=1e-6)
    return raise_any(wait_all([lambda r=r: rank(r) for r in range(2)]))


def shard(seed):
    inputs = torch.randn(50, 32, 4, generator=torch.Generator().manual_seed(seed))
    return list(zip(inputs, strict=True))


WEIGHTED = pytest.approx([0.625, 2.5], rel=0.1)  # counts are whole steps out of about 20


def test_weighting_by_shard_scales_each_rank_s_learning_rate_by_its_speed():
    assert train_in_turns([shard(0), shard(1)], weighting="shard") == WEIGHTED


DATA = TensorDataset(torch.linspace(0, 1, 20_000)[:, None].repeat(1, 4))


@pytest.mark.parametrize(
    ("is_shared", "options", "is_by_shard"),
    [(False, {}, True), (False, {"weighting": "samples"}, False), (True, {}, False)],
    ids=["own data", "switched off", "shared dataset"],
)
def test_own_data_that_cannot_be_tested_counts_equally_unless_the_weighting_is_given(
    is_shared, options, is_by_shard, caplog
):
    loaders = [shard(0), shard(1)]
    if is_shared:
        loaders = [DataLoader(DATA, 32, sampler=lasgd.ElasticSampler(DATA)) for _ in range(2)]
    train_in_turns(loaders, **options)
    assert ('continues with weighting="shard"' in caplog.text) == is_by_shard


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"weighting": "shards"}, "Did you mean 'shard'"),
        ({"weighting": "shard", "adapt_steps": False}, "adapt_steps=True"),
        ({"weighting": "shard", "algorithm": "ad_psgd"}, 'algorithm="lasgd"'),
    ],
)
def test_a_weighting_that_cannot_work_is_refused(options, message):
    model = small_model()
    with pytest.raises(lasgd.ConfigurationError, match=message):
        alone(model, torch.optim.SGD(model.parameters()), **options)
