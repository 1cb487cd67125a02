"""Gradients averaged at the end of the backward pass, on two ranks in threads."""

import contextlib
import copy
import io
import itertools
import math
import time

import pytest
import torch
from torch import nn

import lasgd
from attach_options import attach_arguments
from helpers import LIMIT_S, alone, batch, raise_any, small_model, train_step, values, wait_all
from lasgd.averaging.agreement.run_state import EndReason
from lasgd.errors import ConfigurationError, PeerError
from lasgd.lab.emulation.cluster.spec import Link
from lasgd.lab.emulation.delayed_transport import DelayedTransport, EmulatedLink
from lasgd.network.transport.gloo import GlooTransport
from messengers import local_peers


def step(call, optimizer, seed: int) -> None:
    x, y = batch(seed)
    nn.functional.mse_loss(call(x), y).backward()
    optimizer.step()
    optimizer.zero_grad()


def until_finished(r, averaging, model, optimizer):
    while not averaging.finished:
        step(averaging.model, optimizer, seed=100 * r + averaging.runtime.counters.local_steps)


def run_ranks(loop=until_finished, make=small_model, n=2, slow=None, **options):
    """Every rank in its own thread; (model, averaging) of each, or what it raised.

    `slow` goes to EmulatedLink.
    """
    peers = local_peers(n)
    models = [make() for _ in range(n)]
    options = {
        "samples": 24,
        "batch_size": 1,
        "timeout_s": 5.0,
        "algorithm": "sync_sgd",
        "ddp": True,
        **options,
    }

    def rank(r):
        group = GlooTransport(peers[r], LIMIT_S)
        if slow is not None:
            group = DelayedTransport(group, EmulatedLink(slow, n))
        optimizer = torch.optim.SGD(models[r].parameters(), lr=0.05, momentum=0.9)
        with lasgd.attach(
            models[r], optimizer, group=group, **attach_arguments(**options)
        ) as averaging:
            loop(r, averaging, models[r], optimizer)
        return models[r], averaging

    return wait_all([lambda r=r: rank(r) for r in range(n)])


def test_all_ranks_end_in_the_same_step_with_equal_replicas():
    (first, one), (second, other) = raise_any(run_ranks(n=2))
    assert torch.equal(values(first), values(second))
    assert one.runtime.run_state.end is other.runtime.run_state.end is EndReason.SAMPLES
    assert (
        one.runtime.counters.local_steps
        == other.runtime.counters.local_steps
        == one.runtime.run_state.round
        == 13
    )


def test_ranks_see_the_same_progress_in_each_step_as_with_the_text_alone():
    seen = {True: [], False: []}

    def loop(r, averaging, model, optimizer):
        while not averaging.finished:
            step(averaging.model, optimizer, seed=r)
            if r == 0:
                run_state = averaging.runtime.run_state
                seen[ddp].append(
                    (
                        run_state.samples,
                        run_state.round,
                        run_state.end,
                    )
                )

    for ddp in (True, False):
        raise_any(run_ranks(loop, ddp=ddp, checkpoints=4))
    assert seen[True] == seen[False]


def test_one_rank_alone_is_plain_sgd_bit_for_bit():
    [(model, averaging)] = raise_any(run_ranks(n=1, samples=5))
    reference = small_model()
    optimizer = torch.optim.SGD(reference.parameters(), lr=0.05, momentum=0.9)
    for seed in range(averaging.runtime.counters.local_steps):
        step(reference, optimizer, seed)
    assert torch.equal(values(model), values(reference))


def test_a_round_that_takes_long_is_waited_for_in_the_backward_pass_and_counted():
    def loop(r, averaging, model, optimizer):
        kinds = []
        averaging.runtime.on_record(
            lambda kind, begin_s, end_s: kinds.append((kind, end_s - begin_s))
        )
        until_finished(r, averaging, model, optimizer)
        recorded.append(kinds)

    recorded: list = []
    ended = raise_any(run_ranks(loop, slow=Link(math.inf, math.inf, latency_s=0.015), samples=8))
    for _, averaging in ended:
        assert averaging.runtime.counters.local_steps == 5
        assert averaging.runtime.counters.waited_s >= 5 * 0.03
    for kinds in recorded:
        assert [kind for kind, _ in kinds].count("compute") == 5
        assert sum(seconds for kind, seconds in kinds if kind == "wait") >= 5 * 0.03
        assert sum(seconds for kind, seconds in kinds if kind == "round") >= 5 * 0.03


def test_micro_batches_accumulate_outside_of_the_network_and_are_averaged_once():
    def loop(r, averaging, model, optimizer):
        while not averaging.finished:
            for part in range(2):
                with averaging.model.no_sync() if part == 0 else contextlib.nullcontext():
                    x, y = batch(100 * r + 2 * averaging.runtime.counters.local_steps + part)
                    (nn.functional.mse_loss(averaging.model(x), y) / 2).backward()
            optimizer.step()
            optimizer.zero_grad()

    (first, one), (second, _) = raise_any(run_ranks(loop, samples=8))
    assert torch.equal(values(first), values(second))
    assert one.runtime.counters.local_steps == one.runtime.run_state.round == 5


class Normed(nn.Sequential):
    def __init__(self) -> None:
        torch.manual_seed(0)
        super().__init__(nn.Linear(4, 6), nn.BatchNorm1d(6), nn.Linear(6, 2))


def test_backward_returns_with_the_mean_gradient_so_that_clipping_sees_it():
    seen = {}

    def loop(r, averaging, model, optimizer):
        x, y = batch(r)
        nn.functional.mse_loss(averaging.model(x), y).backward()
        seen[r] = model[0].weight.grad.clone()
        optimizer.step()
        until_finished(r, averaging, model, optimizer)

    raise_any(run_ranks(loop))
    reference = small_model()
    for x, y in map(batch, range(2)):
        (nn.functional.mse_loss(reference(x), y) / 2).backward()
    assert torch.equal(seen[0], seen[1]) and torch.allclose(seen[0], reference[0].weight.grad)


@pytest.mark.parametrize("last", ["the wrapper", "no_sync", "the model"])
def test_replicas_stay_equal_however_the_last_micro_batch_is_run(last):
    def loop(r, averaging, model, optimizer):
        while not averaging.finished:
            x, y = batch(r)
            nn.functional.mse_loss(averaging.model(x), y).backward()
            with averaging.model.no_sync() if last == "no_sync" else contextlib.nullcontext():
                step(model if last == "the model" else averaging.model, optimizer, seed=10 + r)

    (first, _), (second, _) = raise_any(run_ranks(loop))
    assert torch.equal(values(first), values(second))


def test_buffers_are_equal_at_the_end():
    (first, _), (second, _) = raise_any(run_ranks(make=Normed))
    assert all(itertools.starmap(torch.equal, zip(first.buffers(), second.buffers(), strict=True)))


def test_a_parameter_may_take_no_part_in_the_loss():
    (first, _), (second, _) = raise_any(run_ranks(make=Partly))
    assert torch.equal(values(first), values(second))


class Partly(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.used, self.unused = nn.Linear(4, 2), nn.Linear(4, 2)

    def forward(self, x):
        return self.used(x)


def test_a_rank_that_fails_is_named_and_why_at_the_others_next_step_boundary():
    def loop(r, averaging, model, optimizer):
        while not averaging.finished:
            if r == 1 and averaging.runtime.counters.local_steps == 3:
                raise ValueError("too many bananas")
            step(averaging.model, optimizer, seed=r)

    stays, fails = run_ranks(loop, samples=10**6)
    assert isinstance(fails, ValueError)
    assert isinstance(stays, PeerError)
    with pytest.raises(
        PeerError, match=r"rank 0 of 2: round 4: .*Rank 1 left: ValueError: too many bananas"
    ):
        raise stays


def test_a_rank_that_leaves_early_is_told_what_to_do_and_the_others_why():
    def loop(r, averaging, model, optimizer):
        step(averaging.model, optimizer, seed=r)
        if r == 0:
            until_finished(r, averaging, model, optimizer)

    begin_s = time.perf_counter()
    stays, leaves = run_ranks(loop, timeout_s=50.0)
    # sooner than timeout_s, though DDP broadcasts in the second forward pass
    assert time.perf_counter() - begin_s < 40
    assert isinstance(leaves, ConfigurationError)
    with pytest.raises(
        PeerError,
        match=(
            r"rank 0 of 2: round 2: .*Rank 1 left: ConfigurationError: rank 1 of 2: round 2: its "
            r"loop has"
        ),
    ):
        raise stays


def test_a_wish_to_stop_ends_all_ranks_in_the_same_step():
    def loop(r, averaging, model, optimizer):
        while not averaging.finished:
            if r == 1 and averaging.runtime.counters.local_steps == 3:
                averaging.stop()
            step(averaging.model, optimizer, seed=r)

    (first, one), (second, other) = raise_any(run_ranks(loop, samples=10**6))
    assert one.runtime.run_state.end is other.runtime.run_state.end is EndReason.STOP
    assert one.runtime.counters.local_steps == other.runtime.counters.local_steps
    assert torch.equal(values(first), values(second))


@pytest.mark.slow
def test_a_local_step_after_the_end_is_refused_and_nobody_waits_for_it():
    def loop(r, averaging, model, optimizer):
        until_finished(r, averaging, model, optimizer)
        if r == 1:
            step(averaging.model, optimizer, seed=1)

    _, error = run_ranks(loop)
    assert isinstance(error, ConfigurationError)
    assert "a local step after the run has finished" in str(error)


@pytest.mark.parametrize("overflowing", [{1}, {0, 1}])
def test_a_grad_scaler_skips_an_overflow_on_all_ranks(overflowing):
    scalers = [torch.GradScaler("cpu", 1024.0) for _ in range(2)]

    def loop(r, averaging, model, optimizer):
        for index in itertools.takewhile(lambda _: not averaging.finished, itertools.count()):
            x, y = batch(100 * r + index)
            factor = math.inf if index == 2 and r in overflowing else 1.0
            scalers[r].scale(factor * nn.functional.mse_loss(averaging.model(x), y)).backward()
            scalers[r].step(optimizer)
            scalers[r].update()
            optimizer.zero_grad()

    (first, _), (second, _) = raise_any(run_ranks(loop))
    assert [scaler.get_scale() for scaler in scalers] == [512.0, 512.0]
    assert torch.equal(values(first), values(second)) and values(first).isfinite().all()


def test_only_algorithms_that_average_gradients_take_it():
    model = small_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    with pytest.raises(
        ConfigurationError, match="ddp=True is for algorithms that average gradients, and lasgd"
    ):
        lasgd.attach(
            model, optimizer, samples=10, batch_size=1, config=lasgd.AveragingConfig(ddp=True)
        )


def test_without_it_the_model_to_call_is_the_model():
    model = small_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    with alone(model, optimizer, algorithm="sync_sgd", samples=2) as averaging:
        assert averaging.model is model
        while not averaging.finished:
            train_step(model, optimizer, seed=1)


def test_a_copy_of_the_model_can_be_made_and_stored_during_the_run_and_is_on_its_own():
    def loop(r, averaging, model, optimizer):
        step(averaging.model, optimizer, seed=r)
        stored = io.BytesIO()
        torch.save(model, stored)
        stored.seek(0)
        for copied in (copy.deepcopy(model), torch.load(stored, weights_only=False)):
            step(copied, torch.optim.SGD(copied.parameters(), lr=0.1), seed=r)
        until_finished(r, averaging, model, optimizer)

    (first, _), (second, _) = raise_any(run_ranks(loop, make=lambda: Normed()))
    assert torch.equal(values(first), values(second))
