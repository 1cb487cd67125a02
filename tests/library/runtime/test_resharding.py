"""Resuming with a different number of ranks preserves what the saved ranks learned and counted."""

from __future__ import annotations

import copy
from typing import Any

import pytest
import torch
from torch import nn

import lasgd
from attach_options import attach_arguments
from helpers import LIMIT_S, batch, raise_any, small_model, train_step, values, wait_all
from lasgd.library.common.errors import ConfigurationError
from scripted_network import ScriptedNetwork

Components = dict[str, Any]


def attach_ranks(ranks: int, build=small_model, **options) -> list[Components]:
    """On each rank: what a loop of one's own would save and load."""
    network = ScriptedNetwork(ranks, deliver_at_once=True)
    options = {"samples": 600, "batch_size": 1, "timeout_s": LIMIT_S, **options}
    models = [build() for _ in range(ranks)]

    def rank(r: int) -> Components:
        optimizer = torch.optim.SGD(models[r].parameters(), lr=0.05, momentum=0.9)
        averaging = lasgd.attach(
            models[r], optimizer, group=network.group(r), **attach_arguments(**options)
        )
        return {"model": models[r], "optimizer": optimizer, "averaging": averaging}

    return raise_any(wait_all([lambda r=r: rank(r) for r in range(ranks)]))


def save_shards(objects: list[Components]) -> list[Components]:
    return [
        copy.deepcopy({name: stateful.state_dict() for name, stateful in one.items()})
        for one in objects
    ]


def load(objects: Components, states: list[Components]) -> None:
    """As docs/how-to/checkpoints.md says."""
    for name, state in objects["averaging"].reshard_checkpoint(states).items():
        objects[name].load_state_dict(state)


def train_and_save(ranks: int, **options) -> list[Components]:
    """The shards of ranks that have trained for a while, saved after the first of three epochs."""
    all_ranks, states = attach_ranks(ranks, **options), {}

    def train(r: int) -> None:
        model, optimizer, averaging = all_ranks[r].values()
        for epoch in averaging.epochs(3):
            for _ in averaging.batches([batch(r)]):
                train_step(model, optimizer, seed=100 * r + averaging.runtime.counters.local_steps)
            if epoch == 0:
                states[r] = save_shards([all_ranks[r]])[0]
        averaging.finish()

    raise_any(wait_all([lambda r=r: train(r) for r in range(ranks)]))
    return [states[r] for r in range(ranks)]


def weights_with_residual(state: Components) -> torch.Tensor:
    """z = x + r (D,): what the rank showed when it was saved, and what had arrived and was not
    shown yet.
    """
    return vector(state) + state["averaging"]["residual"]


def vector(state: Components) -> torch.Tensor:
    return torch.cat([w.reshape(-1) for w in state["model"].values()])


@pytest.fixture(scope="module")
def of_three() -> list[Components]:
    states = train_and_save(3)
    for r, state in enumerate(states):
        state["averaging"]["residual"] += 0.1 * (r + 1)  # what had arrived and was not shown yet
    return states


def close_all(all_ranks: list[Components]) -> None:
    for objects in all_ranks:
        objects["averaging"].close()


@pytest.mark.parametrize("ranks", [1, 2, 4, 7])
def test_every_rank_begins_with_the_mean_of_all_that_was_learnt_and_all_samples_stay_counted(
    of_three, ranks
):
    all_ranks = attach_ranks(ranks)
    raise_any(wait_all([lambda one=one: load(one, of_three) for one in all_ranks]))
    mean = torch.stack([weights_with_residual(state) for state in of_three]).mean(0)
    for objects in all_ranks:
        assert torch.allclose(values(objects["model"]), mean, atol=1e-6)
        assert torch.equal(values(objects["model"]), values(all_ranks[0]["model"]))
        run_state = objects["averaging"].runtime.run_state
        assert run_state.samples == sum(state["averaging"]["samples"] for state in of_three)
        assert run_state.round == max(state["averaging"]["round"] for state in of_three)
        assert next(objects["averaging"].epochs(3)) == 1
        assert objects["optimizer"].state_dict()["state"], "momentum goes on"
    assert (
        sum(objects["averaging"].runtime.counters.samples for objects in all_ranks)
        == all_ranks[0]["averaging"].runtime.run_state.samples
    )
    close_all(all_ranks)


@pytest.mark.parametrize("ranks", [1, 2, 5])
@pytest.mark.slow
def test_the_run_continues_to_its_end_with_identical_replicas(of_three, ranks):
    all_ranks = attach_ranks(ranks)

    def train(r: int) -> list[int]:
        model, optimizer, averaging = all_ranks[r].values()
        load(all_ranks[r], of_three)
        epochs = []
        for epoch in averaging.epochs(3):
            epochs.append(epoch)
            for _ in averaging.batches([batch(r)]):
                train_step(model, optimizer, seed=100 * r + averaging.runtime.counters.local_steps)
        averaging.finish()
        return epochs

    assert raise_any(wait_all([lambda r=r: train(r) for r in range(ranks)])) == [[1, 2]] * ranks
    assert all(
        torch.equal(values(one["model"]), values(all_ranks[0]["model"])) for one in all_ranks
    )
    assert all_ranks[0]["averaging"].runtime.run_state.samples >= 600


def test_as_many_ranks_as_before_get_their_own_shards_as_they_were(of_three):
    all_ranks = attach_ranks(3)
    for r, objects in enumerate(all_ranks):
        own = objects["averaging"].reshard_checkpoint(iter(of_three))
        assert all(own[name] is of_three[r][name] for name in own)
    close_all(all_ranks)


def test_an_unhealthy_rank_does_not_spoil_the_mean_and_what_it_had_counted_stays(of_three):
    states = copy.deepcopy(of_three)
    states[0]["model"]["0.weight"][0, 0] = torch.nan
    states[1]["averaging"]["is_recovering"] = True
    all_ranks = attach_ranks(2)
    for objects in all_ranks:
        own = objects["averaging"].reshard_checkpoint(states)
        assert torch.allclose(vector(own), weights_with_residual(states[2]), atol=1e-6)
        assert own["optimizer"] is states[2]["optimizer"]
        assert not own["averaging"]["is_recovering"]
    for state in states:
        state["averaging"]["is_recovering"] = True
    with pytest.raises(
        ConfigurationError, match=r"every rank held NaN or Inf .* Use an older checkpoint"
    ):
        all_ranks[0]["averaging"].reshard_checkpoint(states)
    close_all(all_ranks)


def test_weights_far_from_the_mean_are_discarded_whatever_the_number_of_ranks(of_three):
    states = copy.deepcopy(of_three)
    for state in states:
        state["averaging"]["latest_mean"] = vector(states[0])
    for weight in states[1]["model"].values():
        weight.mul_(10_000)
    as_many, fewer = attach_ranks(3), attach_ranks(2)
    raise_any(wait_all([lambda one=one: load(one, states) for one in as_many]))
    assert [one["averaging"].runtime.replica.is_recovering for one in as_many] == [
        False,
        True,
        False,
    ]
    healthy = (weights_with_residual(states[0]) + weights_with_residual(states[2])) / 2
    for one in fewer:
        assert torch.allclose(
            vector(one["averaging"].reshard_checkpoint(states)), healthy, atol=1e-3
        )
    close_all(as_many + fewer)


class Mixed(nn.Module):
    """Weights of a low precision, buffers of both kinds, a tied and a frozen parameter."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.coarse = nn.Parameter(torch.randn(3, 2).bfloat16())
        self.exact = nn.Parameter(torch.randn(3, 2))
        self.tied = self.exact
        self.frozen = nn.Parameter(torch.randn(2), requires_grad=False)
        self.register_buffer("running", torch.ones(2))
        self.register_buffer("count", torch.tensor(5))


def test_low_precision_loses_nothing_and_what_is_not_averaged_stays():
    all_ranks, (only,) = attach_ranks(2, Mixed), attach_ranks(1, Mixed)
    states = save_shards(all_ranks)
    for r, state in enumerate(states):
        state["model"]["coarse"] = torch.full((3, 2), 1.0 + r).bfloat16()
        state["averaging"]["residual"] += 2.0**-10  # bf16 cannot add it to 1.5
        state["model"]["running"].fill_(4.0 * r)
        state["model"]["count"].fill_(7 + r)
    own = only["averaging"].reshard_checkpoint(states)
    assert own["model"]["coarse"].dtype == torch.bfloat16
    assert own["model"]["coarse"].eq(1.5).all()
    layout = only["averaging"].runtime.replica.layout
    place = layout.names(only["model"])["coarse"]
    assert own["averaging"]["residual"][place.begin : place.end].eq(2.0**-10).all()
    assert torch.equal(own["model"]["tied"], own["model"]["exact"])
    assert own["model"]["count"] == 7
    load(only, states)
    close_all([*all_ranks, only])


def test_shards_that_are_missing_or_do_not_fit_are_refused(of_three):
    (only,) = attach_ranks(1)
    reshard_checkpoint = only["averaging"].reshard_checkpoint
    with pytest.raises(ConfigurationError, match="got the shards of 2 ranks, and the run had 3"):
        reshard_checkpoint(of_three[:2])
    with pytest.raises(ConfigurationError, match="shard 1 is that of rank 2"):
        reshard_checkpoint([of_three[0], of_three[2], of_three[1]])
    with pytest.raises(ConfigurationError, match="'model' and 'averaging' are the state dicts"):
        reshard_checkpoint([{"net": {}}])
    with pytest.raises(ConfigurationError, match="got the shards of 0 ranks"):
        reshard_checkpoint([])
    later = copy.deepcopy(of_three)
    later[1]["averaging"]["epochs_done"] = 2
    with pytest.raises(ConfigurationError, match="saved at different moments"):
        reshard_checkpoint(later)
    (other,) = attach_ranks(1, lambda: nn.Linear(4, 2))
    with pytest.raises(ConfigurationError, match="the shard of rank 0 belongs to another model"):
        other["averaging"].reshard_checkpoint(of_three)
    close_all([only, other])
