"""Runs with sparse rounds learn, end identical and resume without ever sending the whole model."""

import math
import time
from collections.abc import Callable
from itertools import starmap
from typing import Any

import pytest
import torch
from torch import nn

import lasgd
from helpers import LIMIT_S, raise_any, wait_all
from lasgd.averaging.compression.compressed_all_reduce import CompressedRound
from lasgd.averaging.compression.controller import CommunicationController
from lasgd.elastic.progress import end_plan
from lasgd.errors import PeerError
from lasgd.network.rendezvous.broadcast import _wait_forwarded
from scripted_network import ScriptedNetwork, ScriptedTransport
from simulated_device import current_device
from simulated_devices import also_on_devices

RANKS, WIDTH, ROUNDS = 3, 200, 40


@pytest.fixture(autouse=True)
def no_time_for_an_exact_end(monkeypatch):
    monkeypatch.setattr(end_plan, "MIN_END_S", 0.0)
    monkeypatch.setattr(end_plan, "END_SHARE", 0.0)
    # it would not end on a busy machine
    monkeypatch.setattr(CommunicationController, "probe", lambda self: None)


@pytest.fixture
def dense(monkeypatch) -> list[int]:
    """The elements of every uncompressed tensor that is all-reduced or broadcast."""
    sizes = [0]
    wait_all_reduce = ScriptedTransport.wait_all_reduce

    def recorded(self, *arguments):
        sizes.append(arguments[1].numel())
        return wait_all_reduce(self, *arguments)

    monkeypatch.setattr(ScriptedTransport, "wait_all_reduce", recorded)

    def forwarded(group, chain, tensors, total_bytes, *arguments):
        sizes.append(total_bytes)
        return _wait_forwarded(group, chain, tensors, total_bytes, *arguments)

    monkeypatch.setattr("lasgd.network.rendezvous.broadcast._wait_forwarded", forwarded)
    return sizes


def create_model(dtype: torch.dtype = torch.float32) -> nn.Module:
    torch.manual_seed(0)
    model = nn.Sequential(
        nn.Linear(WIDTH, WIDTH), nn.BatchNorm1d(WIDTH), nn.Tanh(), nn.Linear(WIDTH, 1)
    )
    model.register_buffer("mask", torch.rand(100_000))
    model.unused = nn.Parameter(torch.ones(3))
    return model.to(current_device(), dtype)


def loss_of(model: nn.Module, seed: int) -> torch.Tensor:
    x = 0.1 * torch.randn(32, WIDTH, generator=torch.Generator().manual_seed(seed)).to(model.mask)
    return nn.functional.mse_loss(model(x), x[:, :10].sum(1, keepdim=True))


def wait_round_after(previous: int, averaging: lasgd.Averaging) -> None:
    state = averaging.runtime.run_state
    ended = averaging.runtime.communicator.ended
    begin_s = time.perf_counter()
    while state.round == previous and not averaging.finished and not ended.is_set():
        if time.perf_counter() - begin_s > 1.0:
            return
        time.sleep(0.001)


def train(
    models: list[nn.Module],
    each_step: Callable[..., Any] = lambda *_: None,
    lr: float = 0.01,
    **options: Any,
):
    """Trains in threads at one step per round, and returns each rank's averaging or error."""
    network, config = ScriptedNetwork(RANKS, deliver_at_once=True), options.pop("config", {})
    options = {"samples": RANKS * ROUNDS, "batch_size": 1, "timeout_s": LIMIT_S, **options}

    def run(rank: int) -> lasgd.Averaging:
        optimizer = torch.optim.SGD(models[rank].parameters(), lr=lr, momentum=0.9)
        settings = lasgd.AveragingConfig(wire="sparse", **config)
        with lasgd.attach(
            models[rank], optimizer, group=network.group(rank), config=settings, **options
        ) as averaging:
            for seed in averaging.batches(range(1000 * rank, 1000 * rank + 1000)):
                round_ = averaging.runtime.run_state.round
                loss_of(models[rank], seed).backward()
                optimizer.step()
                optimizer.zero_grad()
                each_step(rank, averaging)
                wait_round_after(round_, averaging)
        return averaging

    return wait_all([lambda rank=rank: run(rank) for rank in range(RANKS)])


def assert_identical(models: list[nn.Module]) -> None:
    for name, tensor in models[0].state_dict().items():
        assert not tensor.is_floating_point() or all(
            torch.equal(each.state_dict()[name], tensor) for each in models
        )


@also_on_devices(dtype=[torch.bfloat16])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_ranks_learn_and_end_identical_and_only_changing_buffers_travel_uncompressed(dtype, dense):
    models, initial = [create_model(dtype) for _ in range(RANKS)], create_model(dtype)
    assert raise_any(train(models))[0].runtime.run_state.uses_latest_mean
    assert_identical(models)
    assert 2 * WIDTH <= max(dense) < 3000, "one block of buffers, of 140,000 elements in all"
    torch.testing.assert_close(models[0].mask, initial.mask)
    assert torch.equal(models[0].unused, initial.unused)
    assert 0 < models[0][1].running_var.min() <= models[0][1].running_var.max() < 0.2, (
        "it was 1 at first"
    )
    assert loss_of(models[0], 9999) < 0.7 * loss_of(initial, 9999)


@pytest.mark.slow
def test_without_any_update_the_model_keeps_its_bits():
    models = [create_model() for _ in range(RANKS)]
    raise_any(train(models, lr=0.0))
    assert all(
        starmap(torch.equal, zip(models[0].parameters(), create_model().parameters(), strict=True))
    )


@pytest.mark.slow
def test_the_end_is_an_exact_average_if_there_is_time_for_it(monkeypatch, dense):
    monkeypatch.setattr(end_plan, "MIN_END_S", math.inf)
    raise_any(train(models := [create_model() for _ in range(RANKS)]))
    assert_identical(models)
    assert max(dense) > 30_000


@pytest.mark.slow
def test_ranks_whose_latest_means_differ_end_identical_nevertheless(dense):
    def corrupt(rank: int, averaging: lasgd.Averaging) -> None:
        if rank == 1 and (latest := averaging.runtime.replica.latest_mean).is_complete:
            latest.values[5] += 1e-3

    models = [create_model() for _ in range(RANKS)]
    assert raise_any(train(models, corrupt))[0].runtime.run_state.uses_latest_mean
    assert_identical(models)
    assert sum(size > 30_000 for size in dense) == RANKS, "only that fragment is averaged exactly"


@also_on_devices()
@pytest.mark.slow
def test_a_rank_that_holds_nan_owns_no_chunk_and_recovers():
    models, owns_chunk = [create_model() for _ in range(RANKS)], set()

    def poison(rank: int, averaging: lasgd.Averaging) -> None:
        if 1 in averaging.runtime.run_state.membership.unhealthy:
            owns_chunk.add(averaging.runtime.run_state.round_format.owners[1])
        if rank == 1 and averaging.runtime.counters.local_steps == 10:
            models[1][0].weight.data[0, 0] = math.nan

    raise_any(train(models, poison))
    assert_identical(models)
    assert False in owns_chunk
    assert loss_of(models[1], 9999) < loss_of(create_model(), 9999)


def test_an_invalid_payload_stops_all_ranks_and_its_receiver_names_the_sender(monkeypatch):
    encode = CompressedRound.__init__

    def damaging(self, all_reduce, *arguments):
        encode(self, all_reduce, *arguments)
        if all_reduce.rank == 2:
            self.rows(self.blocks).outgoing[0][:2] = 255

    monkeypatch.setattr(CompressedRound, "__init__", damaging)
    errors = train([create_model() for _ in range(RANKS)])
    assert all(isinstance(error, PeerError) for error in errors)
    # the others may fail before they hear of it
    assert "rank 2 has sent a scale that is not finite" in str(errors[0])


@pytest.mark.slow
def test_a_crashed_run_resumes_without_sending_weights(tmp_path, dense):
    def crash(rank: int, averaging: lasgd.Averaging) -> None:
        if averaging.progress > 0.1:
            raise KeyError

    options = {"run": tmp_path, "config": {"checkpoints": 50}, "samples": 50 * RANKS * 15}
    assert all(
        isinstance(each, Exception)
        for each in train([create_model() for _ in range(RANKS)], crash, **options)
    )
    models = [create_model() for _ in range(RANKS)]
    resumed = raise_any(train(models, lambda _, averaging: averaging.stop(), **options))
    assert resumed[0].runtime.run_state.resumed_samples > 0
    assert max(dense) < 3000
