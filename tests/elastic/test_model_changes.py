"""Which tensors are averaged: several models, teachers, unfrozen parameters and tensors that stay
local.
"""

import itertools
import threading

import pytest
import torch
from torch import nn

import lasgd
from attach_options import attach_arguments
from helpers import (
    LIMIT_S,
    alone,
    batch,
    raise_any,
    slow,
    small_model,
    train_step,
    values,
    wait_all,
)
from lasgd.averaging.interface.requests import AllReduceResult
from lasgd.averaging.interface.status import RankCounters
from lasgd.averaging.model.replica import Replica
from lasgd.averaging.tensors.flat_layout import FlatLayout
from lasgd.elastic.lighthouse.client import LighthouseRendezvous
from lasgd.elastic.lighthouse.membership_service import MembershipService
from lasgd.errors import ConfigurationError
from lasgd.network.messaging.secret import Secret
from lasgd.network.messaging.store_server import StoreServer
from lasgd.network.rendezvous.group import RankGroup
from lasgd.network.transport.gloo import GlooTransport
from messengers import local_peers
from scripted_network import ScriptedNetwork
from simulated_devices import also_on_devices

HEAD = 14
"""The number of elements in the last layer of `small_model`."""


def run_two(models, make_optimizer, loop, **options):
    """Runs `loop(rank, model, optimizer, averaging)` on two ranks, and returns their finished
    averagings.
    """
    network = ScriptedNetwork(2, deliver_at_once=True)
    options = attach_arguments(
        **{"samples": 10**9, "batch_size": 1, "timeout_s": LIMIT_S} | options
    )

    def rank(r):
        optimizer = make_optimizer(models[r])
        with lasgd.attach(models[r], optimizer, group=network.group(r), **options) as averaging:
            loop(r, models[r], optimizer, averaging)
        return averaging

    with pytest.warns(UserWarning, match="every rank's loop had ended|its loop has ended"):
        return raise_any(wait_all([lambda: rank(0), lambda: rank(1)]))


def train_until(averaging, round_, model, optimizer, after_step=lambda: None):
    """Takes at least one step, and continues until the run has completed `round_` rounds."""
    for step in itertools.count():
        train_step(model, optimizer, 1000 * averaging.rank + step)
        after_step()
        if averaging.runtime.run_state.round >= round_:
            return


def with_frozen_body(seed):
    model = small_model(seed)
    model[0].requires_grad_(False)
    return model


def adamw(model):
    return torch.optim.AdamW(model.parameters(), lr=1e-3)


@also_on_devices(wire=["int8"], adds_group=[True])
@pytest.mark.parametrize("wire", [slow("fp32"), "int8"])
@pytest.mark.parametrize("adds_group", [False, True])
@pytest.mark.slow
def test_a_layer_that_ranks_unfreeze_at_different_steps_is_averaged_from_then_on(adds_group, wire):
    models, sizes, means = [with_frozen_body(seed) for seed in range(2)], [], []
    start = values(models[0][0])

    def loop(rank, model, optimizer, averaging):
        train_until(averaging, 8, model, optimizer)
        sizes.append(averaging.runtime.replica.layout.size)
        averaging.mean_weights()
        train_until(averaging, 30 + 10 * rank, model, optimizer)
        model[0].requires_grad_(True)
        if adds_group:
            optimizer.add_param_group({"params": model[0].parameters()})
        train_until(averaging, averaging.runtime.run_state.round + 40, model, optimizer)
        means.append(averaging.mean_weights())
        model[0].requires_grad_(False)
        train_until(averaging, averaging.runtime.run_state.round + 10, model, optimizer)

    averagings = run_two(
        models, lambda model: adamw(model[2] if adds_group else model), loop, wire=wire
    )
    assert min(sizes) == HEAD
    assert torch.equal(values(models[0]), values(models[1]))
    assert not torch.equal(values(models[0][0]), start)
    assert all(not torch.equal(mean["0.bias"].cpu(), start[-6:]) for mean in means)
    assert not averagings[0].runtime.run_state.membership.health_incidents
    # differences from the latest mean are sent, so that it must be the same everywhere
    if wire == "int8":
        assert averagings[0].runtime.run_state.wire == "int8"
        assert torch.equal(
            *(averaging.runtime.replica.latest_mean.values for averaging in averagings)
        )


@pytest.mark.slow
def test_a_rank_joins_and_another_is_lost_after_unfreezing():
    secret, models = Secret.generate(), [with_frozen_body(seed) for seed in range(3)]
    extended, joined = threading.Event(), threading.Event()

    def rank(r, address):
        assert r < 2 or extended.wait(LIMIT_S)
        group = RankGroup(
            LighthouseRendezvous(address, secret, GlooTransport, r),
            LIMIT_S,
        )
        model, optimizer = models[r], adamw(models[r])
        averaging = lasgd.attach(
            model,
            optimizer,
            group=group,
            **attach_arguments(samples=10**9, batch_size=1, wire="int8"),
        )
        if r == 2:
            joined.set()
        model[0].requires_grad_(r < 2)  # the new rank receives the averages even so
        for seed in averaging.batches([r]):
            train_step(model, optimizer, seed)
            if averaging.runtime.replica.layout.added:
                extended.set()
            if r == 1 and joined.is_set():
                return averaging.close("killed")
            if (
                r == 2
                and averaging.world_size == 2
                and not averaging.runtime.run_state.membership.some_lack_mean
            ):
                averaging.stop(final_average=True)
        averaging.finish()
        return averaging.runtime.replica.latest_mean.values

    with StoreServer("127.0.0.1", 0, secret, [MembershipService(2, is_new=True)]) as server:
        means = raise_any(wait_all([lambda r=r: rank(r, server.address) for r in range(3)]))
    assert torch.equal(values(models[0]), values(models[2]))
    assert torch.equal(means[0], means[2])


def test_an_extension_keeps_the_pending_corrections():
    model = with_frozen_body(0)
    replica, before = Replica(model, RankCounters(1), fragments=2, keeps_mean=True), values(model)
    sent = replica.snapshot(replica.fragments[0])
    replica.correct(replica.fragments[0], sent, AllReduceResult(sent.values + 1))
    corrected = replica.fragments[0].size
    replica.cycle.extend(["0.weight", "0.bias"])
    replica.merge()
    before[-HEAD:][:corrected] += 1
    torch.testing.assert_close(values(model), before)


@pytest.mark.slow
@pytest.mark.parametrize("container", [list, dict])
def test_of_several_models_a_teacher_and_a_moving_average_are_not_averaged_and_end_equal(container):
    parts = [[small_model(3 * rank + k) for k in range(3)] for rank in range(2)]
    models = parts if container is list else [dict(zip("abc", each, strict=True)) for each in parts]
    fixed, initial = values(parts[0][1]), values(parts[0][2])

    def loop(rank, _, optimizer, averaging):
        student, teacher, average = parts[rank]

        def after_step():
            teacher(batch(0)[0]).sum().backward()
            for target, source in zip(average.parameters(), student.parameters(), strict=True):
                target.data.lerp_(source.data, 0.01)

        train_until(averaging, 30, student, optimizer, after_step)

    averagings = run_two(models, lambda model: adamw(model[0 if container is list else "a"]), loop)
    assert averagings[0].runtime.replica.layout.size == len(fixed)
    assert torch.equal(values(parts[1][1]), fixed)
    assert torch.equal(values(parts[0][2]), values(parts[1][2]))
    assert not torch.equal(values(parts[0][2]), initial)


def test_what_ddp_would_leave_alone_stays_local():
    models = [small_model(seed) for seed in range(2)]
    for rank, model in enumerate(models):
        model.register_buffer("queue", torch.full((2 + rank,), float(rank)))
        model.register_buffer("statistic", torch.tensor(float(rank)))
        nn.parallel.DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(
            model, ["queue", "2.bias"]
        )

    def loop(rank, model, optimizer, averaging):
        train_until(averaging, 10, model, optimizer)

    run_two(models, adamw, loop)
    assert models[1].queue.tolist() == [1, 1, 1]
    assert models[1].statistic == 0
    assert not torch.equal(models[0][2].bias, models[1][2].bias)
    assert torch.equal(models[0][2].weight, models[1][2].weight)


def test_a_model_that_is_frozen_between_backward_passes_is_averaged():
    model = small_model().requires_grad_(False)
    assert FlatLayout(model, model[2].parameters()).size == HEAD


def train_after(change, **options):
    model = with_frozen_body(0)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with alone(model, optimizer, **options):
        train_step(model, optimizer, 0)
        change(model, optimizer)
        while True:
            train_step(model, optimizer, 0)


@pytest.mark.slow
@pytest.mark.usefixtures("with_local_sgd")
def test_other_algorithms_refuse_unfreezing():
    with pytest.raises(
        ConfigurationError, match=r"'0\.weight' was frozen when lasgd\.attach was called"
    ):
        train_after(lambda model, _: model.requires_grad_(True), algorithm="local_sgd")


def test_a_new_layer_ends_the_run_with_its_name():
    def change(model, optimizer):
        optimizer.add_param_group({"params": model.append(nn.Linear(2, 2))[3].parameters()})

    with pytest.raises(
        ConfigurationError,
        match=r"rank 0 of 1: round \d+: the parameter '3\.weight' has been given",
    ):
        train_after(change)


def test_so_does_a_parameter_that_only_the_optimizer_has():
    with pytest.raises(ConfigurationError, match=r"parameter of shape \(3,\) has been given"):
        train_after(
            lambda _, optimizer: optimizer.add_param_group({"params": nn.Parameter(torch.zeros(3))})
        )


def test_frozen_parameters_and_those_in_the_place_of_old_ones_are_welcome():
    model = small_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with alone(model, optimizer) as averaging:
        optimizer.add_param_group({"params": nn.Parameter(torch.zeros(3), requires_grad=False)})
        model[0].weight = nn.Parameter(torch.ones(6, 4))
        optimizer.add_param_group({"params": model[0].weight})
        train_until(averaging, 3, model, optimizer)
        averaging.stop()


def test_every_vote_to_unfreeze_counts_if_there_are_as_many_frozen_tensors_as_ranks():
    peers = local_peers(2)

    def rank(r):
        model, group = with_frozen_body(r), GlooTransport(peers[r], LIMIT_S)
        optimizer = adamw(model)
        averaging = lasgd.attach(model, optimizer, samples=10**9, batch_size=1, group=group)
        model[0].weight.requires_grad_(r == 1)
        for seed in averaging.batches([r]):
            train_step(model, optimizer, seed)
            if averaging.runtime.run_state.round >= 20:
                averaging.stop(final_average=True)
        averaging.finish()
        return set(averaging.runtime.replica.layout.added)

    assert raise_any(wait_all([lambda: rank(0), lambda: rank(1)])) == [{"0.weight"}] * 2
