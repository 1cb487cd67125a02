"""Gradients averaged during the backward pass: two ranks, each in a thread, over Gloo."""

from __future__ import annotations

import contextlib
import copy
import io
import math
import threading
import time

import pytest
import torch
from torch import nn

import lasgd
from attach_options import attach_arguments
from helpers import LIMIT_S, alone, batch, raise_any, small_model, train_step, values, wait_all
from lasgd.averaging.interface.rank_counters import RankCounters
from lasgd.elastic.state.end_plan import EndReason
from lasgd.errors import ConfigurationError, DivergenceError, InternalError, PeerError
from lasgd.lab.emulation.cluster.spec import Link
from lasgd.lab.emulation.delayed_transport import DelayedTransport, EmulatedLink
from lasgd.network.transport.gloo import GlooTransport
from lasgd.runtime.engine.gradient_sync import GradientSyncedReplica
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
        assert (
            5 * 0.03
            <= averaging.runtime.workers.ddp.waited_s
            <= averaging.runtime.counters.waited_s
        )
    for kinds in recorded:
        assert [kind for kind, _ in kinds].count("compute") == 5
        assert sum(seconds for kind, seconds in kinds if kind == "wait") >= 5 * 0.03
        assert sum(seconds for kind, seconds in kinds if kind == "round") >= 5 * 0.03


def test_the_rank_is_told_when_a_bucket_is_full_before_its_all_reduce_begins():
    def loop(r, averaging, model, optimizer):
        def wait() -> None:
            if r == 1:
                time.sleep(0.01)  # a chance for rank 0 to get ahead, if it could
                finished_steps.append(averagings[0].runtime.counters.local_steps)

        averagings[r] = averaging
        everybody.wait()
        averaging.runtime.workers.ddp.on_bucket(wait)
        until_finished(r, averaging, model, optimizer)

    averagings, finished_steps, everybody = {}, [], threading.Barrier(2, timeout=LIMIT_S)
    raise_any(run_ranks(loop, samples=8))
    assert len(finished_steps) == 5
    assert all(steps <= index for index, steps in enumerate(finished_steps)), (
        "rank 0 cannot finish that step yet"
    )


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


def with_gradients(*gradients: torch.Tensor) -> GradientSyncedReplica:
    model = nn.ParameterList([torch.zeros_like(gradient) for gradient in gradients])
    for parameter, gradient in zip(model, gradients, strict=True):
        parameter.grad = gradient
    return GradientSyncedReplica(model, RankCounters(1))


@pytest.mark.parametrize("non_finite", [math.nan, math.inf, -math.inf])
def test_nan_and_inf_are_found_wherever_they_are(non_finite):
    for place in range(5):
        flat = torch.arange(5.0)
        flat[place] = non_finite
        assert (
            with_gradients(flat[:2], flat[2:].view(1, 3), torch.empty(0)).gradient().weight == 0.0
        )
    assert with_gradients(torch.full((3,), 3e38)).gradient().weight == 1.0


def test_to_look_for_nan_takes_no_longer_than_to_read_the_gradients_a_few_times():
    gradient = torch.ones(2**21)
    replica = with_gradients(gradient)

    def shortest_s(action) -> float:
        spent_s = []
        for _ in range(7):
            begin_s = time.perf_counter()
            action()
            spent_s.append(time.perf_counter() - begin_s)
        return min(spent_s)

    # One pass; the largest absolute value, by torch's norm, takes as long as 25 of them. Who is
    # busy beside us may slow one of the two down, but not every time.
    assert any(
        shortest_s(replica.gradient) < 8 * shortest_s(lambda: torch.aminmax(gradient))
        for _ in range(20)
    )


class Normed(nn.Sequential):
    def __init__(self) -> None:
        torch.manual_seed(0)
        super().__init__(nn.Linear(4, 6), nn.BatchNorm1d(6), nn.Linear(6, 2))


def test_buffers_are_rank_0s_at_the_end():
    def loop(r, averaging, model, optimizer):
        until_finished(r, averaging, model, optimizer)
        before.append((r, model[1].running_mean.clone()))

    before: list = []
    (first, _), (second, _) = raise_any(run_ranks(loop, Normed, slow=Link(1e6, 1e6)))
    own = dict(before)
    assert not torch.equal(own[0], own[1])
    for mine, theirs in zip(first.buffers(), second.buffers(), strict=True):
        assert torch.equal(mine, theirs)
    assert torch.equal(first[1].running_mean, own[0])


def test_a_loop_that_calls_the_model_itself_is_told_to_call_the_averagings():
    def loop(r, averaging, model, optimizer):
        step(model, optimizer, seed=r)

    for error in run_ranks(loop):
        assert isinstance(error, ConfigurationError)
        assert "call averaging.model(x) instead of model(x)" in str(error)


def test_a_gradient_that_grows_after_it_was_averaged_is_refused():
    def within_no_sync(r, averaging, model, optimizer):
        x, y = batch(r)
        nn.functional.mse_loss(averaging.model(x), y).backward()
        with averaging.model.no_sync():
            step(averaging.model, optimizer, seed=10 + r)

    def by_the_model_itself(r, averaging, model, optimizer):
        x, y = batch(r)
        nn.functional.mse_loss(averaging.model(x), y).backward()
        step(model, optimizer, seed=10 + r)

    for loop in (within_no_sync, by_the_model_itself):
        for error in run_ranks(loop):
            assert isinstance(error, ConfigurationError), error
            assert "outside of no_sync() for the last micro-batch" in str(error)


def test_an_error_of_the_models_own_forward_hook_is_not_taken_for_one_of_the_network():
    def fails(module, inputs):
        raise RuntimeError("wrong shape of bananas")

    def make():
        model = small_model()
        model.register_forward_pre_hook(fails)
        return model

    for error in run_ranks(make=make):
        assert type(error) is RuntimeError, error
        assert "bananas" in str(error)


class Partly(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.used, self.unused = nn.Linear(4, 2), nn.Linear(4, 2)

    def forward(self, x):
        return self.used(x)


def test_a_parameter_that_takes_no_part_in_the_loss_is_refused_at_the_first_step():
    for error in run_ranks(make=Partly):
        assert isinstance(error, ConfigurationError)
        assert "let every trainable parameter take part in the loss" in str(error)


def test_nan_on_one_rank_ends_the_run_on_all():
    def loop(r, averaging, model, optimizer):
        while not averaging.finished:
            if r == 1 and averaging.runtime.counters.local_steps == 3:
                with torch.no_grad():
                    model[0].weight.fill_(torch.nan)
            step(averaging.model, optimizer, seed=r)

    errors = run_ranks(loop)
    assert all(isinstance(error, DivergenceError) for error in errors), errors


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


def test_a_recorder_that_raises_on_the_reducers_thread_is_heard_of_and_nobody_waits_for_ever():
    def record(kind, begin_s, end_s):
        if kind == "round":
            raise ValueError("no more paper")

    def loop(r, averaging, model, optimizer):
        if r == 1:
            averaging.runtime.on_record(record)
        until_finished(r, averaging, model, optimizer)

    stays, fails = run_ranks(loop)
    assert isinstance(fails, InternalError)
    assert "the reducer stopped: ValueError: no more paper" in str(fails)
    assert isinstance(stays, PeerError)
    assert "Rank 1 left: InternalError" in str(stays)


def test_only_algorithms_that_average_gradients_take_it():
    model = small_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    with pytest.raises(
        ConfigurationError, match="ddp=True is for algorithms that average gradients, and lasgd"
    ):
        lasgd.attach(
            model, optimizer, samples=10, batch_size=1, config=lasgd.AveragingConfig(ddp=True)
        )


def test_a_group_without_a_lane_is_refused():
    model = small_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    with pytest.raises(ConfigurationError, match="needs a transport with a process group"):
        alone(model, optimizer, algorithm="sync_sgd", ddp=True)


def test_without_it_the_model_to_call_is_the_model():
    model = small_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    with alone(model, optimizer, algorithm="sync_sgd", samples=2) as averaging:
        assert averaging.model is model
        assert averaging.runtime.workers.ddp is None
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
