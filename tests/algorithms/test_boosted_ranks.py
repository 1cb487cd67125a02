"""Ranks whose mean has a boost: who gets one, what it gains, and that all keep the same latest
mean, bit for bit.
"""

from __future__ import annotations

import copy
import math
import time

import pytest
import torch
from torch import nn

import lasgd
from attach_options import attach_arguments
from helpers import LIMIT_S, raise_any, wait_all
from lasgd.algorithms import registry
from lasgd.common.errors import ConfigurationError
from lasgd.core.collectives.requests import AllReduceResult
from lasgd.core.status.health import Health
from lasgd.core.status.weighting import LocalScaling
from lasgd.core.update_rule.boost_preconditioner import BoostPreconditioner
from lasgd.core.update_rule.outer_momentum import Rule, default_outer_settings
from lasgd.runtime.optimizer.hyperparameters import HyperparameterOverride
from scripted_driver import Ranks
from scripted_network import ScriptedNetwork

SGD = {"momentum": 0.9}, Rule.SGD
CURVATURES = torch.logspace(0, -3, 32)


def ranks_with(boost, n: int = 5) -> Ranks:
    torch.manual_seed(0)
    first = nn.Linear(32, 64, bias=False)
    models = [copy.deepcopy(first) for _ in range(n)]
    return Ranks(models, fragments=2, lr=0.05, settings={"outer_momentum": 0.8, "boost": boost})


def descend(ranks: Ranks, rounds: int) -> Ranks:
    """Towards zero, on a quadratic with steep and flat directions."""
    for _ in range(rounds):
        for rank in range(ranks.n):
            ranks.start_step(
                rank, lambda xs: [CURVATURES * x + 1e-4 * torch.randn_like(x) for x in xs]
            )()
        ranks.round()
    return ranks


def common_mean(replicas) -> torch.Tensor:
    first, *others = (replica.latest_mean.values.clone() for replica in replicas)
    assert all(torch.equal(first, other) for other in others)
    return first


@pytest.mark.slow
def test_five_ranks_come_further_in_flat_directions_and_four_compute_what_they_did():
    def mean(boost, n):
        return common_mean(descend(ranks_with(boost, n), 80).replicas)

    assert mean("auto", 5).norm() < 0.7 * mean(0.0, 5).norm()
    assert torch.equal(mean("auto", 4), mean(0.0, 4))


def test_a_rank_that_held_nan_has_the_same_mean_as_the_others():
    ranks = descend(ranks_with("auto"), 8)
    ranks.models[1].weight.data.fill_(math.nan)
    common_mean(descend(ranks, 8).replicas)
    assert (
        ranks.run_states[0].membership.health_incidents and ranks.models[1].weight.isfinite().all()
    )


@pytest.mark.parametrize("health, known", [(Health.JOINING, 0), (Health.RETURNING, 6)])
def test_a_rank_that_has_missed_rounds_works_out_the_same_boost_as_the_others(health, known):
    ranks = descend(ranks_with("auto"), 9)
    joiner = ranks.replicas[1]
    joiner.store.latest_mean = descend(ranks_with("auto"), known).replicas[1].latest_mean
    joiner.cycle.rejoin(joiner.cycle.position, health)
    for rounds in (2, 8):
        common_mean(descend(ranks, rounds).replicas)


def test_ranks_that_share_one_mean_get_what_each_would_work_out_whoever_comes_first():
    (alone,), sharing = ranks_with(3.0, 1).replicas, ranks_with(3.0, 2).replicas
    direction = torch.randn(1024)
    for round_ in range(12):
        values = round_ * direction + torch.randn(1024)
        shared = AllReduceResult(values.clone(), shared={})
        if round_ % 3:
            sharing.reverse()
        for replica in (alone, *sharing):
            fragment = replica.next_fragment()
            mean = AllReduceResult(values.clone()) if replica is alone else shared
            replica.correct(fragment, replica.snapshot(fragment), mean, momentum=0.8, boost=3.0)
            replica.merge()
        assert torch.equal(shared.values, values)
        assert all(torch.equal(replica.parameters(), alone.parameters()) for replica in sharing)


@pytest.mark.slow
@pytest.mark.parametrize("wire", ["fp32", "int8"])
@pytest.mark.usefixtures("equal_speeds")
def test_attach_boosts_five_ranks_which_keep_the_same_mean(wire, monkeypatch):
    strengths, add = set(), BoostPreconditioner.add
    monkeypatch.setattr(
        BoostPreconditioner,
        "add",
        lambda *given, **named: strengths.add(named["strength"]) or add(*given, **named),
    )
    network = ScriptedNetwork(5, deliver_at_once=True)

    def train(rank: int):
        model = nn.Linear(32, 16)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
        options = {
            "samples": 10**9,
            "batch_size": 1,
            "fragments": 4,
            "wire": wire,
            "timeout_s": LIMIT_S,
        }
        with lasgd.attach(
            model, optimizer, group=network.group(rank), **attach_arguments(**options)
        ) as averaging:
            while not averaging.finished:
                model(torch.randn(8, 32)).square().mean().backward()
                optimizer.step()
                optimizer.zero_grad()
                time.sleep(0.001)  # leaves the interpreter to the five communicators
                if averaging.runtime.run_state.round > 16:
                    averaging.stop()
        assert not optimizer.state and optimizer.param_groups[0]["momentum"] == 0.9
        return averaging.runtime.replica

    common_mean(raise_any(wait_all([lambda rank=rank: train(rank) for rank in range(5)])))
    assert strengths == {3.0}


@pytest.mark.parametrize("options", [{}, {"nesterov": True}, {"nesterov": True, "fused": True}])
def test_sgd_has_momentum_of_its_own_only_while_the_members_are_too_few_for_a_boost(options):
    weight = nn.Parameter(torch.zeros(1))
    weight.grad = torch.ones(1)
    optimizer = torch.optim.SGD([weight], lr=0.1, momentum=0.9, **options)
    ranks = [5]
    HyperparameterOverride([optimizer], lambda: LocalScaling(ranks[-1]), 0.8, boost="auto")
    for members, length in ((5, 0.1), (4, 0.2), (16, 0.1)):
        ranks.append(members)
        for _ in range(20):
            weight.data.zero_()
            optimizer.step()
        assert -weight.item() == pytest.approx(length, rel=1e-4)


@pytest.mark.parametrize(
    "groups, fragments, given, boost",
    [
        ([SGD], "auto", {}, "auto"),
        ([SGD], "auto", {"boost": 0}, 0),
        ([SGD], "auto", {"outer_momentum": 0.9}, 0),
        ([SGD], 1, {}, 0),
        ([({"momentum": 0.6}, Rule.SGD)], "auto", {}, 0),
        ([SGD, ({"betas": (0.9, 0.999)}, Rule.ADAM)], "auto", {}, 0),
        ([SGD, ({"momentum": 0.9, "dampening": 0}, Rule.UNCHANGED)], "auto", {}, 0),
    ],
)
def test_only_sgd_whose_momentum_is_split_gets_a_boost_unasked(groups, fragments, given, boost):
    assert default_outer_settings(groups, 16, fragments, given)["boost"] == boost


@pytest.mark.parametrize("boost", [-1, 11, math.nan, "on", None])
def test_a_boost_that_makes_no_sense_is_refused(boost):
    with pytest.raises(ConfigurationError, match="'auto' or a number from 0 to 10"):
        registry.find("lasgd", {"boost": boost})
