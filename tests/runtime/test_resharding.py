"""Another number of ranks goes on from a checkpoint, and nothing that the old ones had learnt or counted is lost."""

from __future__ import annotations

import copy
from typing import Any

import pytest
import torch
from torch import nn

import lasgd
from helpers import LIMIT_S, batch, raise_any, small_model, train_step, values, wait_all
from lasgd.errors import ConfigurationError
from lasgd.transport.scripted import ScriptedNetwork

Components = dict[str, Any]


def attached(ranks: int, build=small_model, **options) -> list[Components]:
    """On each rank: what a loop of one's own would save and load."""
    network = ScriptedNetwork(ranks, deliver_at_once=True)
    options = {"samples": 600, "batch_size": 1, "timeout_s": LIMIT_S, **options}
    models = [build() for _ in range(ranks)]

    def rank(r: int) -> Components:
        optimizer = torch.optim.SGD(models[r].parameters(), lr=0.05, momentum=0.9)
        averaging = lasgd.attach(models[r], optimizer, group=network.group(r), **options)
        return {"model": models[r], "optimizer": optimizer, "averaging": averaging}

    return raise_any(wait_all([lambda r=r: rank(r) for r in range(ranks)]))


def saved(parts: list[Components]) -> list[Components]:
    return [copy.deepcopy({name: part.state_dict() for name, part in one.items()}) for one in parts]


def load(parts: Components, states: list[Components]) -> None:
    """As docs/tutorials/training-loop.md says."""
    for name, state in parts["averaging"].reshard_checkpoint(states).items():
        parts[name].load_state_dict(state)


def trained(ranks: int, **options) -> list[Components]:
    """The parts of ranks that have trained for a while, saved after the first of three epochs."""
    everyone, states = attached(ranks, **options), {}

    def train(r: int) -> None:
        model, optimizer, averaging = everyone[r].values()
        for epoch in averaging.epochs(3):
            for _ in averaging.batches([batch(r)]):
                train_step(model, optimizer, seed=100 * r + averaging.counters.local_steps)
            if epoch == 0:
                states[r] = saved([everyone[r]])[0]
        averaging.finish()

    raise_any(wait_all([lambda r=r: train(r) for r in range(ranks)]))
    return [states[r] for r in range(ranks)]


def learnt(state: Components) -> torch.Tensor:
    """z = x + r (D,): what the rank showed when it was saved, and what had arrived and was not shown yet."""
    return vector(state) + state["averaging"]["residual"]


def vector(state: Components) -> torch.Tensor:
    return torch.cat([w.reshape(-1) for w in state["model"].values()])


@pytest.fixture(scope="module")
def of_three() -> list[Components]:
    states = trained(3)
    for r, state in enumerate(states):
        state["averaging"]["residual"] += 0.1 * (r + 1)  # what had arrived and was not shown yet
    return states


def closed(everyone: list[Components]) -> None:
    for parts in everyone:
        parts["averaging"].close()


@pytest.mark.parametrize("ranks", [1, 2, 4, 7])
def test_everybody_begins_with_the_mean_of_all_that_was_learnt_and_all_samples_stay_counted(of_three, ranks):
    everyone = attached(ranks)
    raise_any(wait_all([lambda one=one: load(one, of_three) for one in everyone]))
    mean = torch.stack([learnt(state) for state in of_three]).mean(0)
    for parts in everyone:
        assert torch.allclose(values(parts["model"]), mean, atol=1e-6)
        assert torch.equal(values(parts["model"]), values(everyone[0]["model"]))
        run_state = parts["averaging"].run_state
        assert run_state.samples == sum(state["averaging"]["samples"] for state in of_three)
        assert run_state.round == max(state["averaging"]["round"] for state in of_three)
        assert next(parts["averaging"].epochs(3)) == 1
        assert parts["optimizer"].state_dict()["state"], "momentum goes on"
    assert sum(parts["averaging"].counters.samples for parts in everyone) == everyone[0]["averaging"].run_state.samples
    closed(everyone)


@pytest.mark.parametrize("ranks", [1, 2, 5])
def test_the_run_goes_on_to_its_end_with_identical_replicas(of_three, ranks):
    everyone = attached(ranks)

    def train(r: int) -> list[int]:
        model, optimizer, averaging = everyone[r].values()
        load(everyone[r], of_three)
        epochs = []
        for epoch in averaging.epochs(3):
            epochs.append(epoch)
            for _ in averaging.batches([batch(r)]):
                train_step(model, optimizer, seed=100 * r + averaging.counters.local_steps)
        averaging.finish()
        return epochs

    assert raise_any(wait_all([lambda r=r: train(r) for r in range(ranks)])) == [[1, 2]] * ranks
    assert all(torch.equal(values(one["model"]), values(everyone[0]["model"])) for one in everyone)
    assert everyone[0]["averaging"].run_state.samples >= 600


def test_as_many_ranks_as_before_get_their_own_parts_as_they_were(of_three):
    everyone = attached(3)
    for r, parts in enumerate(everyone):
        own = parts["averaging"].reshard_checkpoint(iter(of_three))
        assert all(own[name] is of_three[r][name] for name in own)
    closed(everyone)


def test_a_sick_rank_does_not_spoil_the_mean_and_what_it_had_counted_stays(of_three):
    states = copy.deepcopy(of_three)
    states[0]["model"]["0.weight"][0, 0] = torch.nan
    states[1]["averaging"]["is_recovering"] = True
    everyone = attached(2)
    for parts in everyone:
        own = parts["averaging"].reshard_checkpoint(states)
        assert torch.allclose(vector(own), learnt(states[2]), atol=1e-6)
        assert own["optimizer"] is states[2]["optimizer"]
        assert not own["averaging"]["is_recovering"]
    for state in states:
        state["averaging"]["is_recovering"] = True
    with pytest.raises(ConfigurationError, match=r"every rank held NaN or Inf .* Take an older checkpoint"):
        everyone[0]["averaging"].reshard_checkpoint(states)
    closed(everyone)


def test_weights_out_of_all_proportion_are_not_believed_whatever_the_number_of_ranks(of_three):
    states = copy.deepcopy(of_three)
    for state in states:
        state["averaging"]["latest_mean"] = vector(states[0])
    for weight in states[1]["model"].values():
        weight.mul_(10_000)
    as_many, fewer = attached(3), attached(2)
    raise_any(wait_all([lambda one=one: load(one, states) for one in as_many]))
    assert [one["averaging"].replica.is_recovering for one in as_many] == [False, True, False]
    healthy = (learnt(states[0]) + learnt(states[2])) / 2
    for one in fewer:
        assert torch.allclose(vector(one["averaging"].reshard_checkpoint(states)), healthy, atol=1e-3)
    closed(as_many + fewer)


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
    everyone, (only,) = attached(2, Mixed), attached(1, Mixed)
    states = saved(everyone)
    for r, state in enumerate(states):
        state["model"]["coarse"] = torch.full((3, 2), 1.0 + r).bfloat16()
        state["averaging"]["residual"] += 2.0**-10  # bf16 cannot add it to 1.5
        state["model"]["running"].fill_(4.0 * r)
        state["model"]["count"].fill_(7 + r)
    own = only["averaging"].reshard_checkpoint(states)
    assert own["model"]["coarse"].dtype == torch.bfloat16
    assert own["model"]["coarse"].eq(1.5).all()
    layout = only["averaging"].replica.layout
    place = layout.names(only["model"])["coarse"]
    assert own["averaging"]["residual"][place.begin : place.end].eq(2.0**-10).all()
    assert torch.equal(own["model"]["tied"], own["model"]["exact"])
    assert own["model"]["count"] == 7
    load(only, states)
    closed([*everyone, only])


def test_parts_that_are_missing_or_do_not_fit_are_refused(of_three):
    (only,) = attached(1)
    reshard_checkpoint = only["averaging"].reshard_checkpoint
    with pytest.raises(ConfigurationError, match="got the parts of 2 ranks, and the run had 3"):
        reshard_checkpoint(of_three[:2])
    with pytest.raises(ConfigurationError, match="part 1 is that of rank 2"):
        reshard_checkpoint([of_three[0], of_three[2], of_three[1]])
    with pytest.raises(ConfigurationError, match="'model' and 'averaging' are the state dicts"):
        reshard_checkpoint([{"net": {}}])
    with pytest.raises(ConfigurationError, match="got the parts of 0 ranks"):
        reshard_checkpoint([])
    later = copy.deepcopy(of_three)
    later[1]["averaging"]["epochs_done"] = 2
    with pytest.raises(ConfigurationError, match="saved at different moments"):
        reshard_checkpoint(later)
    (other,) = attached(1, lambda: nn.Linear(4, 2))
    with pytest.raises(ConfigurationError, match="the part of rank 0 is of another model"):
        other["averaging"].reshard_checkpoint(of_three)
    closed([only, other])
