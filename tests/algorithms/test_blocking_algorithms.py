"""The real driver with algorithms that wait, over the scripted network."""

import threading
from types import SimpleNamespace

import pytest
import torch

import lasgd
from attach_options import attach_arguments
from helpers import (
    LIMIT_S,
    batch,
    raise_any,
    run_attached,
    small_model,
    train_step,
    until_finished,
    values,
)
from lasgd.averaging.agreement.run_state import EndReason
from lasgd.errors import ConfigurationError, PeerError
from scripted_network import ScriptedNetwork
from simulated_devices import also_on_devices

pytestmark = pytest.mark.usefixtures("with_local_sgd")

WAITING = ["local_sgd", "sync_sgd"]


def attach(model, group, algorithm, **options):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
    options = {
        "samples": 24,
        "batch_size": 1,
        "timeout_s": LIMIT_S,
        "algorithm": algorithm,
        **options,
    }
    return lasgd.attach(model, optimizer, group=group, **attach_arguments(**options)), optimizer


@also_on_devices()
@pytest.mark.parametrize("algorithm", WAITING)
def test_all_ranks_end_in_the_same_step_with_equal_replicas_and_have_waited(algorithm):
    ended = raise_any(run_attached(3, algorithm, until_finished, steps_per_round=4))
    first = values(ended[0][0])
    for model, averaging in ended:
        assert torch.equal(values(model), first)
        assert averaging.runtime.run_state.end is EndReason.SAMPLES
        assert averaging.runtime.counters.local_steps == ended[0][1].runtime.counters.local_steps
        assert averaging.runtime.counters.waited_s > 0


def test_synchronous_sgd_is_sgd_on_the_mean_gradient():
    ended = raise_any(run_attached(2, "sync_sgd", until_finished, samples=10))
    steps = ended[0][1].runtime.counters.local_steps
    reference = small_model(seed=0)
    optimizer = torch.optim.SGD(reference.parameters(), lr=0.05, momentum=0.9)
    for step in range(steps):
        losses = [
            torch.nn.functional.mse_loss(reference(x), y)
            for x, y in (batch(step), batch(100 + step))
        ]
        (sum(losses) / 2).backward()
        optimizer.step()
        optimizer.zero_grad()
    # the same sums in another order: a few ulp a step
    assert torch.allclose(values(ended[1][0]), values(reference), rtol=0, atol=1e-6 * steps)


def test_a_gradient_that_a_closure_computes_is_refused_where_it_has_to_be_averaged():
    def closure():
        raise AssertionError("never called")

    for given in (
        lambda optimizer: optimizer.step(closure),
        lambda optimizer: optimizer.step(closure=closure),
    ):
        results = run_attached(
            1, "sync_sgd", lambda r, model, averaging, optimizer, given=given: given(optimizer)
        )
        assert isinstance(results[0], ConfigurationError)
        assert "Call backward() first" in str(results[0])


def test_local_sgd_averages_the_replicas_after_every_h_steps_and_not_between():
    seen = {}

    def loop(r, model, averaging, optimizer):
        while not averaging.finished:
            train_step(model, optimizer, seed=100 * r + averaging.runtime.counters.local_steps)
            seen[r, averaging.runtime.counters.local_steps] = values(model).clone()

    raise_any(run_attached(2, "local_sgd", loop, steps_per_round=3, samples=12))
    assert sorted(step for r, step in seen if r == 0) == [1, 2, 3, 4, 5, 6]
    assert [torch.equal(seen[0, step], seen[1, step]) for step in range(1, 7)] == [
        False,
        False,
        True,
    ] * 2


def test_a_rank_that_leaves_local_sgd_early_answers_for_its_replica_until_the_end():
    def loop(r, model, averaging, optimizer):
        if r == 1:
            train_step(model, optimizer, seed=7)
        else:
            until_finished(r, model, averaging, optimizer)

    (first, one), (second, other) = raise_any(run_attached(2, "local_sgd", loop, steps_per_round=2))
    assert torch.equal(values(first), values(second))
    assert (one.runtime.run_state.end, other.runtime.counters.local_steps) == (EndReason.SAMPLES, 1)


def test_a_rank_that_leaves_synchronous_sgd_early_is_told_what_to_do_and_the_others_why():
    def loop(r, model, averaging, optimizer):
        if r == 1:
            train_step(model, optimizer, seed=7)
        else:
            until_finished(r, model, averaging, optimizer)

    stays, leaves = run_attached(2, "sync_sgd", loop)
    assert isinstance(leaves, ConfigurationError)
    with pytest.raises(
        ConfigurationError, match=r"rank 1 of 2: .*its loop has ended.*averaging.batches"
    ):
        raise leaves
    assert isinstance(stays, PeerError)
    with pytest.raises(PeerError, match=r"rank 0 of 2: .*Rank 1 left"):
        raise stays


@pytest.mark.parametrize("algorithm", WAITING)
def test_a_local_step_after_the_end_is_refused_because_it_could_not_be_taken_back(algorithm):
    def loop(r, model, averaging, optimizer):
        until_finished(r, model, averaging, optimizer)
        train_step(model, optimizer, seed=1)

    for error in run_attached(2, algorithm, loop):
        assert isinstance(error, ConfigurationError)
        assert "a local step after the run has finished" in str(error)


@pytest.mark.parametrize("algorithm", WAITING)
def test_a_failed_round_is_raised_where_the_training_thread_waits_for_it(algorithm):
    network = ScriptedNetwork(2, deliver_at_once=True)

    is_cut = threading.Event()

    def loop(r, model, averaging, optimizer):
        while True:
            if averaging.runtime.run_state.round == 3:
                network.deliver_at_once = False
                is_cut.set()
            train_step(model, optimizer, seed=r)

    def fail_the_fourth_round():
        assert is_cut.wait(LIMIT_S)
        network.wait_joined()
        network.fail(PeerError("the link is cut"))

    threading.Thread(target=fail_the_fourth_round, daemon=True).start()
    for error in run_attached(2, algorithm, loop, network=network, samples=10**6):
        assert isinstance(error, PeerError)
        assert "the link is cut" in str(error)


@pytest.mark.parametrize("algorithm", ["d_psgd", "sgp"])
def test_the_last_exact_average_comes_after_the_end_and_is_not_waited_for(algorithm):
    waited_s = {}

    def loop(r, model, averaging, optimizer):
        stands_still = threading.Event()
        results = averaging.runtime.communicator._results
        reduce = averaging.runtime.group.wait_all_reduce

        def standing_still(timeout):
            if averaging.runtime.run_state.end is not None:
                waited_s[r] = averaging.runtime.counters.waited_s
                stands_still.set()
            return results.get(timeout=timeout)

        def late(*arguments):
            assert averaging.runtime.run_state.end is None or stands_still.wait(LIMIT_S)
            return reduce(*arguments)

        observed = SimpleNamespace(get=standing_still, put=results.put, empty=results.empty)
        averaging.runtime.communicator._results = observed
        averaging.runtime.group.wait_all_reduce = late
        until_finished(r, model, averaging, optimizer)

    ended = raise_any(run_attached(2, algorithm, loop, steps_per_round=2))
    assert [averaging.runtime.counters.waited_s for _, averaging in ended] == [
        waited_s[0],
        waited_s[1],
    ]


@also_on_devices()
def test_one_rank_that_holds_nan_takes_the_others_average_in_local_sgd():
    def loop(r, model, averaging, optimizer):
        while not averaging.finished:
            if r == 1 and averaging.runtime.counters.local_steps == 2:
                with torch.no_grad():
                    next(model.parameters()).fill_(float("nan"))
            train_step(model, optimizer, seed=100 * r + averaging.runtime.counters.local_steps)

    ended = raise_any(run_attached(3, "local_sgd", loop, steps_per_round=2, samples=36))
    assert all(values(model).isfinite().all() for model, _ in ended)
    assert all(torch.equal(values(model), values(ended[0][0])) for model, _ in ended)
    assert [
        incident.rank for incident in ended[0][1].runtime.run_state.membership.health_incidents
    ] == [1]
