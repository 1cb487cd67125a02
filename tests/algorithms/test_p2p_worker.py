"""The real driver with algorithms whose ranks write to each other, over the scripted network."""

import threading
import time
from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch

import lasgd
from attach_options import attach_arguments
from helpers import (
    LIMIT_S,
    raise_any,
    run_attached,
    small_model,
    train_step,
    until_finished,
    values,
    wait_all,
)
from lasgd.algorithms import registry
from lasgd.algorithms.baselines import osgp
from lasgd.algorithms.p2p_worker import P2PWorker
from lasgd.averaging.agreement.lifecycle import RunLifecycle
from lasgd.averaging.agreement.run_state import EndReason
from lasgd.averaging.interface.requests import MessageChannel, Receive, StopResponse
from lasgd.averaging.interface.status import RankCounters, StepTimer
from lasgd.averaging.model.replica import Replica
from lasgd.elastic.progress.shared_state import SharedRunState
from lasgd.errors import ConfigurationError, InternalError, PeerError
from scripted_network import ScriptedNetwork
from simulated_devices import also_on_devices

pytestmark = pytest.mark.slow

WRITING = [name for name in registry.names() if registry.find(name).uses_p2p]
NEVER_WAITING = ["ad_psgd", "osgp"]


def threads_named(*parts: str) -> list[str]:
    return [t.name for t in threading.enumerate() if any(part in t.name for part in parts)]


@also_on_devices(world_size=[2])
@pytest.mark.parametrize("world_size", [1, 2, 3])
@pytest.mark.parametrize("algorithm", WRITING)
def test_all_replicas_are_identical_at_the_agreed_end_and_no_thread_is_left(algorithm, world_size):
    ended = raise_any(run_attached(world_size, algorithm, until_finished, samples=15 * world_size))
    for model, averaging in ended:
        assert torch.equal(values(model), values(ended[0][0]))
        assert averaging.runtime.run_state.end is EndReason.SAMPLES
        assert averaging.runtime.counters.local_steps >= 1
    assert not threads_named("lasgd-p2p-worker")


@pytest.mark.parametrize("algorithm", WRITING)
def test_a_rank_that_leaves_early_ends_with_the_others(algorithm):
    def loop(r, model, averaging, optimizer):
        if r == 1:
            train_step(model, optimizer, seed=7)
        else:
            until_finished(r, model, averaging, optimizer)

    (first, one), (second, other) = raise_any(run_attached(2, algorithm, loop))
    assert torch.equal(values(first), values(second))
    assert (one.runtime.run_state.end, other.runtime.counters.local_steps) == (EndReason.SAMPLES, 1)


@pytest.mark.parametrize("algorithm", WRITING)
def test_an_early_end_leaves_every_rank_its_replica_and_no_thread(algorithm):
    def loop(r, model, averaging, optimizer):
        while not averaging.finished:
            train_step(model, optimizer, seed=100 * r + averaging.runtime.counters.local_steps)
            if averaging.runtime.counters.local_steps == 3:
                averaging.stop()

    ended = raise_any(run_attached(2, algorithm, loop, samples=10**6))
    assert [averaging.runtime.run_state.end for _, averaging in ended] == [EndReason.STOP] * 2
    assert not threads_named("lasgd-p2p-worker")


@also_on_devices()
@pytest.mark.parametrize("algorithm", WRITING)
def test_a_rank_that_holds_nan_takes_what_the_others_have(algorithm):
    def loop(r, model, averaging, optimizer):
        while not averaging.finished:
            if r == 1 and averaging.runtime.counters.local_steps == 2:
                with torch.no_grad():
                    next(model.parameters()).fill_(float("nan"))
            train_step(model, optimizer, seed=100 * r + averaging.runtime.counters.local_steps)
            time.sleep(0.001)

    ended = raise_any(run_attached(3, algorithm, loop, samples=120))
    assert all(values(model).isfinite().all() for model, _ in ended)
    assert all(torch.equal(values(model), values(ended[0][0])) for model, _ in ended)


@pytest.mark.parametrize("algorithm", WRITING)
def test_a_failed_agreement_ends_every_rank_also_those_that_wait_for_a_message(algorithm):
    network = ScriptedNetwork(2, deliver_at_once=True)
    is_cut = threading.Event()

    def loop(r, model, averaging, optimizer):
        while True:
            if averaging.runtime.run_state.round >= 3:
                network.deliver_at_once = False
                is_cut.set()
            train_step(model, optimizer, seed=r)

    def fail_the_next_round():
        assert is_cut.wait(LIMIT_S)
        network.wait_joined()
        network.fail(PeerError("the link is cut"))

    threading.Thread(target=fail_the_next_round, daemon=True).start()
    for error in run_attached(2, algorithm, loop, network=network, samples=10**6):
        assert isinstance(error, PeerError)
        assert "the link is cut" in str(error)


def test_an_error_in_the_p2p_worker_is_raised_at_the_next_step_boundary(monkeypatch):
    def broken(replica, run_state, settings):
        yield "nonsense"

    monkeypatch.setitem(
        registry._ALGORITHMS,
        "osgp",
        replace(registry.find("osgp"), compute=osgp.compute, exchange=broken),
    )
    (error,) = run_attached(1, "osgp", until_finished, samples=10**6)
    assert isinstance(error, InternalError)
    assert "the p2p-worker cannot answer str" in str(error)


@pytest.mark.parametrize("algorithm", NEVER_WAITING)
def test_nobody_waits_where_exchanges_go_on_in_the_background(algorithm):
    def loop(r, model, averaging, optimizer):
        while not averaging.finished:
            train_step(model, optimizer, seed=100 * r + averaging.runtime.counters.local_steps)
            waited[r] = averaging.runtime.counters.waited_s

    waited = {}
    ended = raise_any(run_attached(2, algorithm, loop, samples=400))
    assert waited == {0: 0.0, 1: 0.0}
    assert all(averaging.runtime.counters.exchanges for _, averaging in ended)


@pytest.mark.parametrize("algorithm", ["d_psgd", "sgp", "parameter_server"])
def test_waiting_for_a_message_is_counted(algorithm):
    def loop(r, model, averaging, optimizer):
        while not averaging.finished:
            if r == 1:
                time.sleep(0.02)  # the thing that takes time
            train_step(model, optimizer, seed=100 * r + averaging.runtime.counters.local_steps)

    (_, quick), (_, slow) = raise_any(run_attached(2, algorithm, loop, samples=20))
    assert quick.runtime.counters.exchanges and slow.runtime.counters.exchanges
    if algorithm in ("d_psgd", "sgp"):  # in lock-step with a slow neighbour
        assert quick.runtime.counters.waited_s > 0
        # a neighbour is one step ahead at most, and the end is seen a step sooner or later
        assert abs(quick.runtime.counters.local_steps - slow.runtime.counters.local_steps) <= 2


def test_gossip_has_no_mean_before_the_end_and_says_so():
    def loop(r, model, averaging, optimizer):
        train_step(model, optimizer, seed=r)
        assert torch.equal(averaging.mean_weights()["0.weight"], model[0].weight)
        until_finished(r, model, averaging, optimizer)
        averaging.runtime.wait_end()
        assert torch.equal(averaging.mean_weights()["0.weight"], model[0].weight)

    with pytest.warns(UserWarning, match="ad_psgd keeps no mean of all replicas"):
        raise_any(run_attached(2, "ad_psgd", loop))


def test_settings_of_another_algorithm_are_refused():
    model = small_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    options = {
        "samples": 10,
        "batch_size": 1,
        "group": ScriptedNetwork(1, deliver_at_once=True).group(0),
    }
    with pytest.raises(
        ConfigurationError, match="outer_momentum is not a setting of ad_psgd, but of lasgd"
    ):
        lasgd.attach(
            model,
            optimizer,
            algorithm="ad_psgd",
            **attach_arguments(algorithm_settings={"outer_momentum": 0.5}, **options),
        )
    with pytest.raises(ConfigurationError, match="Did you mean 'outer_momentum'"):
        lasgd.attach(
            model,
            optimizer,
            algorithm="lasgd",
            **attach_arguments(algorithm_settings={"outer_momentun": 0.5}, **options),
        )
    with pytest.raises(
        ConfigurationError, match=r"topology 'rong' is not known.*Did you mean 'ring'"
    ):
        lasgd.attach(
            model,
            optimizer,
            algorithm="sgp",
            **attach_arguments(algorithm_settings={"topology": "rong"}, **options),
        )
    with pytest.raises(ConfigurationError, match="outer_momentum should be from 0 to below 1"):
        lasgd.attach(
            model,
            optimizer,
            algorithm="lasgd",
            **attach_arguments(algorithm_settings={"outer_momentum": 1}, **options),
        )


def test_ranks_that_disagree_on_an_algorithms_setting_are_told():
    network = ScriptedNetwork(2, deliver_at_once=True)

    def rank(r):
        model = small_model()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        settings = {"topology": ("ring", "complete")[r]}
        return lasgd.attach(
            model,
            optimizer,
            samples=10,
            batch_size=1,
            algorithm="sgp",
            group=network.group(r),
            timeout_s=LIMIT_S,
            config=lasgd.AveragingConfig(algorithm_settings=settings),
        )

    for error in wait_all([lambda r=r: rank(r) for r in range(2)]):
        assert isinstance(error, ConfigurationError)
        assert "ranks disagree on algorithm_settings" in str(error)


def make_worker(
    network: ScriptedNetwork, is_over=lambda: False, timeout_s=LIMIT_S
) -> tuple[P2PWorker, SharedRunState]:
    run_state = SharedRunState(2, samples=10)
    p2p = network.group(0).wait_p2p(LIMIT_S)
    replica = Replica(torch.nn.Linear(1, 1, bias=False), RankCounters(1), 1)
    averager = SimpleNamespace(
        run_state=run_state,
        replica=replica,
        lifecycle=RunLifecycle(0, run_state),
        timer=StepTimer(replica.counters, None),
    )
    if is_over():
        averager.lifecycle.move("close")
    return P2PWorker(averager, p2p, None, timeout_s), run_state


def test_a_silent_peer_is_named_after_the_time_out():
    worker, _ = make_worker(ScriptedNetwork(2), timeout_s=0.01)
    with pytest.raises(
        PeerError, match=r"rank 0 of 2: round 1: no message from rank 1 within 0\.01 s"
    ):
        worker.wait_receive(Receive(1))


def test_after_the_end_only_what_is_there_is_received():
    network = ScriptedNetwork(2)
    worker, run_state = make_worker(network)
    run_state.end = EndReason.SAMPLES
    network.group(1).wait_p2p(LIMIT_S).send(0, MessageChannel.COMPUTE, torch.ones(1), 1.0, 4)
    assert worker.wait_receive(Receive(1, until_end=True)).tag == 4
    assert isinstance(worker.wait_receive(Receive(1, until_end=True)), StopResponse)


def test_values_that_do_not_fit_the_model_are_averaged_with_nothing():
    network = ScriptedNetwork(2)
    worker, _ = make_worker(network)
    network.group(1).wait_p2p(LIMIT_S).send(0, MessageChannel.COMPUTE, torch.ones(3), 1.0, 4)
    with pytest.raises(
        PeerError, match=r"rank 0 of 2: round 1: rank 1 has sent 3 values, and the model has 1"
    ):
        worker.wait_receive(Receive(1))


@pytest.mark.parametrize("values", [None, torch.ones(1, dtype=torch.uint8)])
def test_a_message_without_the_model_is_an_error_where_the_model_is_expected(values):
    network = ScriptedNetwork(2)
    worker, _ = make_worker(network)
    network.group(1).wait_p2p(LIMIT_S).send(0, MessageChannel.COMPUTE, values, 1.0, 4)
    with pytest.raises(PeerError, match="rank 1 has sent 0 values"):
        worker.wait_receive(Receive(1))


def test_who_is_being_closed_waits_for_no_message():
    worker, _ = make_worker(ScriptedNetwork(2), is_over=lambda: True)
    assert isinstance(worker.wait_receive(Receive(1)), StopResponse)
