"""The real Averaging and Communicator over the scripted network: forced interleavings, ends,
errors, state.
"""

import sys
import threading
import time

import pytest
import torch

import lasgd
from attach_options import attach_arguments
from helpers import LIMIT_S, alone, raise_any, small_model, train_step, wait_all
from lasgd.averaging.agreement.lifecycle import LifecyclePhase
from lasgd.averaging.agreement.run_state import EndReason
from lasgd.averaging.interface.status import RankStatusField
from lasgd.averaging.round_options import DEFAULT_FRAGMENTS
from lasgd.elastic.progress.shared_state import SharedRunState
from lasgd.errors import ConfigurationError, DivergenceError, InternalError, PeerError
from replica_digests import wait_identical
from scripted_driver import Point
from scripted_network import ScriptedNetwork

# many ranks here leave when they have enough
pytestmark = [
    pytest.mark.filterwarnings("ignore:the run has ended after"),
    pytest.mark.usefixtures("equal_speeds"),  # these tests expect the plain mean
]


def attach(model, group, lr=0.1, **options) -> tuple[lasgd.Averaging, torch.optim.Optimizer]:
    optimizer = torch.optim.SGD(model.parameters(), lr=lr)
    options = {
        "samples": 10**6,
        "batch_size": 1,
        "fragments": 1,
        "wire": "fp32",
        "adapt_steps": False,  # so that each step counts exactly once in the mean
        "timeout_s": LIMIT_S,
        **options,
    }
    return lasgd.attach(model, optimizer, group=group, **attach_arguments(**options)), optimizer


def attach_points(values, network=None, **options):
    """Points of unequal values, made so after the broadcast."""
    network = network or ScriptedNetwork(len(values), deliver_at_once=True)
    models = [Point([0.0]) for _ in values]
    network.deliver_at_once = True
    attached = raise_any(
        wait_all(
            [lambda r=r: attach(models[r], network.group(r), **options) for r in range(len(values))]
        )
    )
    for model, value in zip(models, values, strict=True):
        with torch.no_grad():
            model.x.fill_(value)
    for averaging, _ in attached:  # the values stand for training, and not for a load
        averaging.runtime.averager.write_monitor.accept()
    return network, models, attached


def step(model, optimizer, gradient=0.0) -> None:
    model.x.grad = torch.full_like(model.x, gradient)
    optimizer.step()


def wait_until(is_true, timeout_s: float = LIMIT_S) -> None:
    """Yields to the communicator until it has got there; a limit, not a schedule."""
    deadline_s, pause = time.perf_counter() + timeout_s, threading.Event()
    while not is_true():
        assert time.perf_counter() < deadline_s, "never came true"
        pause.wait(0.001)


class Stepwise:
    """Two ranks over a network that the test delivers by hand."""

    def __init__(self, values=(0.0, 4.0), lr=1.0, **options):
        self.network, self.models, attached = attach_points(values, lr=lr, **options)
        self.network.deliver_at_once = False
        self.averagings = [a for a, _ in attached]
        self.optimizers = [o for _, o in attached]
        for averaging in self.averagings:
            averaging.start()

    def begin(self):
        """Lets the rounds begin before the first step, so that its snapshots are of what the test
        has put there.
        """
        for averaging in self.averagings:
            averaging.runtime.communicator.begin()
        self.network.wait_joined()

    def step_until_it_raises(self, rank):
        """What has gone wrong in the background is met at this boundary or the next."""
        for _ in range(2):
            self.step(rank)
            wait_until(self.averagings[rank].runtime.communicator.ended.is_set)

    def step(self, rank, gradient=0.0):
        step(self.models[rank], self.optimizers[rank], gradient)

    def deliver(self):
        rounds = [a.runtime.run_state.round for a in self.averagings]
        self.network.deliver()
        wait_until(
            lambda: all(
                a.runtime.run_state.round > r for a, r in zip(self.averagings, rounds, strict=True)
            )
        )

    def x(self):
        return [m.x.item() for m in self.models]

    def close(self):
        for averaging in self.averagings:
            averaging.close("test over")


@pytest.fixture
def two():
    made = []

    def make(*args, **options):
        made.append(Stepwise(*args, **options))
        return made[-1]

    yield make
    for each in made:
        each.close()


# Interleavings


def test_a_late_mean_keeps_the_local_steps_taken_meanwhile(two):
    ranks = two()
    ranks.begin()  # both snapshots taken: 0 and 4
    for _ in range(3):
        ranks.step(0, gradient=-1.0)
    ranks.deliver()
    ranks.network.wait_joined()  # the corrections are in the residuals
    assert ranks.x() == [3.0, 4.0]
    ranks.step(0)
    ranks.step(1)
    assert ranks.x() == [2.0 + 3.0, 2.0]
    assert ranks.averagings[0].runtime.counters.staleness.max_steps == 4


def test_a_rank_in_the_middle_of_a_long_step_joins_round_after_round(two):
    ranks = two(steps_per_round=1e-9)
    ranks.begin()
    for _ in range(5):  # rank 1's training thread does nothing at all
        ranks.deliver()
        ranks.step(0)
    assert [a.runtime.counters.local_steps for a in ranks.averagings] == [5, 0]
    assert ranks.averagings[0].runtime.run_state.round == 5


def test_the_boundary_does_not_wait_while_the_communicator_holds_the_residual(two):
    # 1. A correction has arrived.
    # 2. The communicator's lock is taken.
    # 3. A step ends without applying the correction.
    # 4. The lock is free, and the next step applies it.
    ranks = two()
    ranks.step(0)
    ranks.begin()
    ranks.deliver()
    ranks.network.wait_joined()
    replica = ranks.averagings[0].runtime.replica
    with replica.store.lock:
        ranks.step(0)
        assert ranks.models[0].x.item() == 0.0
    ranks.step(0)
    assert ranks.models[0].x.item() == 2.0


def test_rounds_begin_with_the_first_gradient_not_with_the_start(two):
    ranks = two()
    assert not ranks.network._joined
    ranks.step(0)
    ranks.step(1)
    ranks.network.wait_joined()


@pytest.mark.parametrize("round_", [1, 3])
def test_every_planned_fault_fires_on_every_rank_and_its_error_names_rank_and_round(two, round_):
    ranks = two(steps_per_round=1e-9)
    ranks.begin()
    for _ in range(round_ - 1):
        ranks.deliver()
    ranks.network.wait_joined()
    ranks.network.fail(PeerError("planned: silent: 1"))
    for rank, averaging in enumerate(ranks.averagings):
        wait_until(averaging.runtime.communicator.ended.is_set)
        with pytest.raises(
            PeerError, match=rf"rank {rank} of 2: round {round_}: planned: silent: 1"
        ):
            ranks.step(rank)
        assert averaging.runtime.lifecycle.phase is LifecyclePhase.FAILED


def test_a_loop_that_passes_over_errors_of_its_steps_meets_the_failure_at_its_next_batch(two):
    ranks = two()
    batches = ranks.averagings[0].batches([0])
    next(batches)
    ranks.begin()
    ranks.network.fail(PeerError("planned: silent: 1"))
    wait_until(ranks.averagings[0].runtime.communicator.ended.is_set)
    with pytest.raises(PeerError):
        ranks.step(0)
    with pytest.raises(PeerError, match="planned: silent: 1"):
        next(batches)


def test_an_exception_inside_the_communicator_is_met_at_the_next_boundary_and_the_lock_is_free(two):
    ranks = two()
    replica, held = ranks.averagings[0].runtime.replica, []

    def broken():
        held.append(replica.store.lock.locked())
        raise ZeroDivisionError("inside")

    replica.fences.before_communicator_access = broken
    with pytest.raises(
        InternalError, match="communicator stopped: ZeroDivisionError: inside"
    ) as caught:
        ranks.step_until_it_raises(0)
    assert held == [True] and not replica.store.lock.locked()
    assert isinstance(caught.value.__cause__, ZeroDivisionError)


def test_nan_on_the_only_rank_is_divergence_named_by_round():
    model = small_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)

    def train():
        with alone(model, optimizer) as averaging:
            with torch.no_grad():
                model[0].weight.fill_(float("nan"))
            while not averaging.finished:
                train_step(model, optimizer, 0)

    with pytest.raises(DivergenceError, match=r"rank 0 of 1: round \d+: every rank holds NaN"):
        train()


# The end


def train_to_the_end(r, models, attached, early=False, gradient=1.0):
    averaging, optimizer = attached[r]
    with averaging:
        for count in range(10**9):
            if averaging.finished or (early and count == 3):
                break
            step(models[r], optimizer, gradient * (r + 1))
    return averaging


def test_all_replicas_are_equal_bit_for_bit_at_the_agreed_end():
    _, models, attached = attach_points([0.0, 1.0, 5.0], samples=300, lr=0.001)
    ended = raise_any(
        wait_all([lambda r=r: train_to_the_end(r, models, attached) for r in range(3)])
    )
    assert len({m.x.item() for m in models}) == 1
    assert {a.runtime.run_state.end for a in ended} == {EndReason.SAMPLES}
    assert len({a.runtime.run_state.round for a in ended}) == 1
    assert {a.runtime.lifecycle.phase for a in ended} == {LifecyclePhase.CLOSED}


@pytest.mark.slow
def test_a_rank_whose_loader_ends_early_goes_on_answering():
    _, models, attached = attach_points([0.0, 8.0], samples=400, lr=1e-4)
    has_left = threading.Event()

    def train(r: int) -> lasgd.Averaging:
        averaging, optimizer = attached[r]
        with averaging:
            while not averaging.finished and averaging.runtime.counters.local_steps < (
                10**9 if r else 3
            ):
                step(models[r], optimizer, r + 1.0)
                if r:  # or it might use up the budget first, on a busy machine
                    assert has_left.wait(LIMIT_S)
            has_left.set()
        return averaging

    ended = raise_any(wait_all([lambda r=r: train(r) for r in range(2)]))
    assert ended[0].runtime.counters.local_steps == 3
    assert ended[0].runtime.run_state.samples >= 400
    assert models[0].x.item() == models[1].x.item()
    assert ended[0].runtime.counters.waited_s > 0


def test_when_all_loaders_end_early_that_is_the_end_and_every_rank_says_so():
    _, models, attached = attach_points([0.0, 8.0], samples=10**4, lr=0.0)
    with pytest.warns(
        UserWarning, match=r"ended after 6 of 10,000 samples \(0.1% of the budget\)"
    ) as said:
        ended = raise_any(
            wait_all(
                [lambda r=r: train_to_the_end(r, models, attached, early=True) for r in range(2)]
            )
        )
    assert len(said) == 2
    assert {a.runtime.run_state.end for a in ended} == {EndReason.LEFT}
    assert models[0].x.item() == models[1].x.item() == 4.0


@pytest.mark.slow
def test_the_end_agreed_while_a_rank_is_inside_a_long_step_discards_that_step(two):
    ranks = two(samples=2, steps_per_round=1e-9)
    ranks.begin()  # this round's headers know of no samples yet
    ranks.step(0)
    ranks.step(1)
    ranks.deliver()
    ranks.network.wait_joined()
    ranks.network.deliver_at_once = True
    # the round that finds the budget reached; the last exact average follows by itself
    ranks.network.deliver()
    wait_until(lambda: all(a.runtime.communicator.ended.is_set() for a in ranks.averagings))
    ranks.step(1, gradient=100.0)  # finishes after the end
    for averaging in ranks.averagings:
        averaging.runtime.wait_end()
        averaging.runtime.wait_end()  # twice is harmless
    assert ranks.x() == [2.0, 2.0]
    assert all(a.runtime.counters.waited_s < LIMIT_S / 2 for a in ranks.averagings)


def test_stop_from_a_signal_that_arrives_while_the_communicator_is_being_woken_is_harmless(two):
    # 1. The first gradient wakes the communicator.
    # 2. In the middle of that, a signal handler calls stop().
    ranks = two(samples=10**6)
    (averaging, *_), wake = ranks.averagings, ranks.averagings[0].runtime.communicator._wake

    class Interrupted:
        get = wake.get

        def put(self, token):
            averaging.stop()
            wake.put(token)

    averaging.runtime.communicator._wake = Interrupted()
    ranks.network.deliver_at_once = True
    ranks.step(0)
    ranks.step(1)
    raise_any(wait_all([a.runtime.wait_end for a in ranks.averagings]))
    assert averaging.runtime.run_state.end is EndReason.STOP


def test_stop_ends_all_in_the_same_round_without_a_last_average():
    _, models, attached = attach_points([0.0, 8.0], lr=1.0)

    def rank(r):
        averaging, optimizer = attached[r]
        with averaging:
            while not averaging.finished:
                step(models[r], optimizer)
                if r == 1 and averaging.runtime.counters.local_steps == 5:
                    averaging.stop()
            return (
                averaging.runtime.run_state.end,
                averaging.runtime.run_state.round,
            )

    first, second = raise_any(wait_all([lambda: rank(0), lambda: rank(1)]))
    assert first == second
    assert first[0] is EndReason.STOP


def test_waiting_for_the_end_counts_as_waiting_only_until_it_is_agreed(two):
    ranks = two(samples=10**6)
    ranks.begin()
    begin_s = time.perf_counter()
    ranks.network.deliver_at_once = True
    raise_any(
        wait_all(
            [averaging.runtime.wait_end for averaging in ranks.averagings] + [ranks.network.deliver]
        )
    )
    for averaging in ranks.averagings:
        assert 0 < averaging.runtime.counters.waited_s <= averaging.runtime.end_agreed_s - begin_s


@pytest.fixture
def hasty_switches():
    """Threads change places as often as they can."""
    before = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    yield
    sys.setswitchinterval(before)


@pytest.mark.parametrize("fragments", [1, 3, "auto"])
def test_on_any_schedule_of_real_threads_no_step_is_lost_or_counted_twice(
    fragments, hasty_switches
):
    # Each rank adds known whole numbers, and leaves when it has shown a correction: the end must be
    # the mean of everything, nothing missing.
    n, steps, size = 3, 150, 999
    network = ScriptedNetwork(n, deliver_at_once=True)
    models = [Point(torch.zeros(size), torch.float64) for _ in range(n)]
    attached = raise_any(
        wait_all(
            [
                lambda r=r: attach(
                    models[r], network.group(r), lr=1.0, fragments=fragments, steps_per_round=1e-9
                )
                for r in range(n)
            ]
        )
    )

    def rank(r):
        averaging, optimizer = attached[r]
        with averaging:
            while (
                averaging.runtime.counters.local_steps < steps
                or not averaging.runtime.counters.staleness.merges
            ):
                step(models[r], optimizer, -float(r + 1))
        return averaging

    ended = raise_any(wait_all([lambda r=r: rank(r) for r in range(n)]))
    assert all(a.runtime.run_state.end is EndReason.LEFT for a in ended)
    assert all(torch.equal(m.x, models[0].x) for m in models)
    expected = sum((r + 1) * a.runtime.counters.local_steps for r, a in enumerate(ended)) / 3
    # each of at most `rounds` means and corrections rounds values below twice the end to half an
    # ulp, on three ranks
    tolerance = 3 * 3 * ended[0].runtime.run_state.round * 2 * max(512, expected) * 2**-53
    assert (models[0].x - expected).abs().max() <= tolerance


@pytest.mark.parametrize("fragments", [1, 3])
def test_what_a_wire_format_rounds_off_is_in_the_last_exact_average(fragments, hasty_switches):
    wire = "int8"
    n, steps, size = 3, 60, 999
    network = ScriptedNetwork(n, deliver_at_once=True)
    models = [Point(torch.zeros(size), torch.float64) for _ in range(n)]
    pushes = [
        torch.randn(size, dtype=torch.float64, generator=torch.Generator().manual_seed(r))
        for r in range(n)
    ]
    options = {"lr": 1.0, "fragments": fragments, "steps_per_round": 1e-9, "wire": wire}
    attached = raise_any(
        wait_all([lambda r=r: attach(models[r], network.group(r), **options) for r in range(n)])
    )

    def rank(r):
        averaging, optimizer = attached[r]
        with averaging:
            while (
                averaging.runtime.counters.local_steps < steps
                or not averaging.runtime.counters.staleness.merges
            ):
                models[r].x.grad = -pushes[r]
                optimizer.step()
        return averaging

    ended = raise_any(wait_all([lambda r=r: rank(r) for r in range(n)]))
    assert all(torch.equal(m.x, models[0].x) for m in models)
    expected = (
        sum(push * a.runtime.counters.local_steps for push, a in zip(pushes, ended, strict=True))
        / n
    )
    torch.testing.assert_close(models[0].x.detach(), expected, rtol=0, atol=1e-8)


def test_momentum_of_quantized_averages_keeps_one_copy_of_the_mean_for_both():
    settings = {"algorithm_settings": {"outer_momentum": 0.8}}
    network = ScriptedNetwork(1, deliver_at_once=True)
    averaging, _ = attach(Point([1.0] * 300), network.group(0), wire="int8", **settings)
    averaging.runtime.averager.reducer._all_reduce.latest.fill_(9.0)
    averaging.close("test over")
    assert averaging.runtime.replica.latest_mean.values.tolist() == [9.0] * 300


@pytest.mark.parametrize(("rows", "cycle_steps"), [(1, 1), (8, DEFAULT_FRAGMENTS)])
def test_the_rule_knows_that_a_model_with_few_rows_has_a_short_cycle(rows, cycle_steps):
    """SGD would diverge there with the local momentum that suits four fragments."""
    network = ScriptedNetwork(2, deliver_at_once=True)
    models = [torch.nn.Linear(8, rows, bias=False) for _ in "ab"]
    optimizers = [torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9) for model in models]
    options = {"samples": 10**6, "batch_size": 1}
    made = raise_any(
        wait_all(
            [
                lambda r=r: lasgd.attach(
                    models[r], optimizers[r], group=network.group(r), **attach_arguments(**options)
                )
                for r in (0, 1)
            ]
        )
    )
    for averaging in made:
        assert averaging.runtime.averager.conditions().cycle_steps == cycle_steps
        averaging.close("test over")


# Closing


def test_closing_twice_and_before_the_start_is_harmless():
    model = small_model()
    averaging, optimizer = attach(model, ScriptedNetwork(1, deliver_at_once=True).group(0))
    averaging.close()
    averaging.close("again")
    train_step(model, optimizer, 0)  # the hooks are gone
    assert averaging.runtime.counters.local_steps == 0
    with pytest.raises(ConfigurationError, match="closed"), averaging:
        pass


def test_closing_within_the_with_block_leaves_it_quietly_and_tells_the_others():
    _, models, attached = attach_points([0.0, 8.0])

    def leaves():
        averaging, optimizer = attached[0]
        with averaging:
            step(models[0], optimizer)
            averaging.close()
        averaging.close()

    results = wait_all([leaves, lambda: train_to_the_end(1, models, attached)])
    assert results[0] is None
    assert isinstance(results[1], PeerError)
    assert "Rank 0 left: its averaging was closed before the run finished" in str(results[1])


def test_closing_after_a_failure_and_while_a_collective_is_on_its_way_ends_the_thread(two):
    ranks = two()
    ranks.step(0)  # rank 0 stands in the first round, rank 1 has not come
    wait_until(lambda: 0 in ranks.network._joined)
    begin_s = time.perf_counter()
    ranks.averagings[0].close()
    assert time.perf_counter() - begin_s < LIMIT_S / 2
    assert not ranks.averagings[0].runtime.communicator.is_alive
    with pytest.raises(PeerError, match="Rank 0 left"):
        ranks.step_until_it_raises(1)
    ranks.averagings[1].close()
    ranks.averagings[1].close()


def test_an_exception_in_the_loop_reaches_the_others_with_its_words():
    _, models, attached = attach_points([0.0, 8.0, 1.0])

    def raises():
        averaging, optimizer = attached[1]
        with averaging:
            step(models[1], optimizer)
            raise ValueError("a truncated image")

    results = wait_all(
        [
            lambda: train_to_the_end(0, models, attached),
            raises,
            lambda: train_to_the_end(2, models, attached),
        ]
    )
    assert isinstance(results[1], ValueError)
    for rank in (0, 2):
        assert isinstance(results[rank], PeerError)
        assert "Rank 1 left: ValueError: a truncated image" in str(results[rank])


def test_the_first_step_starts_and_finish_ends():
    model = small_model()
    averaging, optimizer = attach(
        model, ScriptedNetwork(1, deliver_at_once=True).group(0), samples=3
    )
    with pytest.raises(ConfigurationError, match="can end only between start and close"):
        averaging.runtime.wait_end()
    while not averaging.finished:
        train_step(model, optimizer, 0)
    # after the last exact average
    assert averaging.mean_weights()["0.weight"].equal(model[0].weight)
    averaging.finish()
    averaging.finish()
    assert averaging.runtime.lifecycle.phase is LifecyclePhase.CLOSED


def test_finish_leaves_at_once_while_an_error_is_on_its_way_and_the_others_have_its_words():
    _, models, attached = attach_points([0.0, 8.0])

    def raises():
        averaging, optimizer = attached[0]
        try:
            step(models[0], optimizer)
            raise ValueError("a truncated image")
        finally:
            averaging.finish()

    results = wait_all([raises, lambda: train_to_the_end(1, models, attached)])
    assert isinstance(results[0], ValueError)
    assert "Rank 0 left: ValueError: a truncated image" in str(results[1])


def test_finish_takes_the_last_average_though_the_whole_run_is_within_an_except():
    model = small_model()
    averaging, optimizer = attach(
        model, ScriptedNetwork(1, deliver_at_once=True).group(0), samples=3
    )
    try:
        raise FileNotFoundError("no checkpoint yet")
    except FileNotFoundError:
        train_step(model, optimizer, 0)
        while not averaging.finished:
            train_step(model, optimizer, 0)
        averaging.finish()
    assert averaging.runtime.ending.has_finished


def test_finish_is_quiet_about_an_error_that_a_step_has_raised(two):
    ranks = two()
    ranks.begin()
    ranks.network.fail(PeerError("planned"))
    with pytest.raises(PeerError, match="planned"):
        ranks.step_until_it_raises(0)
    ranks.averagings[0].finish()
    with pytest.raises(PeerError, match="planned"):
        ranks.averagings[1].finish()  # which has not heard of it


def test_entering_after_an_explicit_start_does_not_start_twice():
    model = small_model()
    averaging, optimizer = attach(
        model, ScriptedNetwork(1, deliver_at_once=True).group(0), samples=3
    )
    averaging.start()
    with averaging:
        while not averaging.finished:
            train_step(model, optimizer, 0)
    with pytest.raises(InternalError, match="'start' cannot happen when closed"):
        averaging.start()


def test_attach_sees_to_the_least_number_of_fragments_that_momentum_of_the_mean_needs():
    model = small_model()
    options = {"fragments": "auto", "algorithm_settings": {"outer_momentum": 0.8}}
    averaging, optimizer = attach(
        model, ScriptedNetwork(1, deliver_at_once=True).group(0), **options
    )
    with averaging:
        while averaging.runtime.run_state.round < 12:
            train_step(model, optimizer, 0)
        assert averaging.stats().fragments == DEFAULT_FRAGMENTS
        averaging.close()


# Means


@pytest.mark.parametrize("fragments", [1, 3])
def test_mean_weights_during_the_run_are_the_mean_and_after_it_the_replica(fragments):
    network = ScriptedNetwork(2, deliver_at_once=True)
    models = [Point([0.0] * 6) for _ in range(2)]
    attached = raise_any(
        wait_all(
            [
                lambda r=r: attach(
                    models[r],
                    network.group(r),
                    lr=0.0,
                    fragments=fragments,
                    steps_per_round=1e-9,
                )
                for r in range(2)
            ]
        )
    )
    has_seen = [False, False]

    def rank(r):
        averaging, optimizer = attached[r]
        with averaging:
            models[r].x.grad = torch.full((6,), -6.0 * r)
            optimizer.param_groups[0]["lr"] = 1.0
            optimizer.step()
            optimizer.param_groups[0]["lr"] = 0.0
            while not all(has_seen):
                step(models[r], optimizer)
                has_seen[r] |= averaging.mean_weights()["x"].tolist() == [3.0] * 6
            averaging.runtime.counters.has_left = True
            while not averaging.finished:
                step(models[r], optimizer)
        after = averaging.mean_weights()["x"]
        assert after.data_ptr() != models[r].x.data_ptr()
        return after.tolist()

    assert raise_any(wait_all([lambda: rank(0), lambda: rank(1)])) == [[3.0] * 6] * 2


def test_mean_weights_are_available_after_an_early_end():
    model = small_model()
    averaging, optimizer = attach(model, ScriptedNetwork(1, deliver_at_once=True).group(0))
    with averaging:
        train_step(model, optimizer, 0)
        averaging.stop()
    assert averaging.mean_weights().keys() == model.state_dict().keys()


def test_mean_weights_that_are_kept_stay_as_they_are_when_frozen_layers_are_trained_later():
    model = small_model()
    model[0].requires_grad_(False)
    averaging, _ = attach(model, ScriptedNetwork(1, deliver_at_once=True).group(0))
    kept, before = averaging.mean_weights()["0.weight"], model[0].weight.clone()
    averaging.close()
    with torch.no_grad():
        model[0].weight.add_(1)
    assert torch.equal(kept, before)


# State


def test_replicas_are_compared_by_digest_as_often_as_asked():
    _, models, attached = attach_points([1.0, 1.0])
    for equal in (True, False, True):
        with torch.no_grad():
            models[1].x.fill_(1.0 if equal else 2.0)
        answers = raise_any(wait_all([lambda a=a: wait_identical(a, LIMIT_S) for a, _ in attached]))
        assert answers == [equal, equal]
    for averaging, _ in attached:
        averaging.close()


def test_recorders_hear_of_every_round_and_step():
    model = small_model()
    averaging, optimizer = attach(
        model, ScriptedNetwork(1, deliver_at_once=True).group(0), samples=20
    )
    records = []
    averaging.runtime.on_record(
        lambda kind, begin_s, end_s: records.append((kind, end_s >= begin_s))
    )
    with averaging:
        while not averaging.finished:
            train_step(model, optimizer, 0)
    kinds = [kind for kind, _ in records]
    assert kinds.count("compute") == averaging.runtime.counters.local_steps
    assert (
        kinds.count("round") == averaging.runtime.run_state.round + 1
    )  # and the last exact average
    assert all(ordered for _, ordered in records)


def test_waking_up_and_the_snapshot_count_as_part_of_a_round_so_rounds_keep_the_agreed_pace(
    monkeypatch,
):
    network = ScriptedNetwork(1, deliver_at_once=True)
    model = Point([0.0])
    averaging, optimizer = attach(model, network.group(0))
    snapshot = averaging.runtime.replica.snapshot_of_copy

    def slow_snapshot(*arguments):
        time.sleep(0.02)
        return snapshot(*arguments)

    averaging.runtime.replica.snapshot_of_copy = slow_snapshot
    headers = []
    agree = SharedRunState.agree

    def recording_agree(run_state, outcome):
        if run_state is averaging.runtime.run_state:
            headers.append(outcome.header.clone())
        agree(run_state, outcome)

    monkeypatch.setattr(SharedRunState, "agree", recording_agree)
    averaging.start()
    for _ in range(3):
        step(model, optimizer)
    wait_until(lambda: len(headers) >= 3)
    averaging.close("test over")
    assert headers[1][0, RankStatusField.ROUND_S] >= 0.02
    assert headers[2][0, RankStatusField.ROUND_S] >= 0.02


@pytest.mark.slow
def test_a_rank_whose_loop_ends_long_before_the_others_says_so(two):
    ranks = two(samples=10**7)
    ranks.begin()
    ranks.network.deliver_at_once = True
    first, second = ranks.averagings

    def is_running():
        while (
            not second.runtime.counters.local_steps
            or first.runtime.ending.has_warned_of_idling is False
        ):
            ranks.step(1)
        second.stop()
        second.runtime.wait_end()

    with pytest.warns(
        UserWarning,
        match=r"rank 0 of 2: .*its loop has ended at \d+\.\d% of the budget, so it is idle",
    ):
        raise_any(wait_all([first.runtime.wait_end, is_running, ranks.network.deliver]))
