"""`batches` and `epochs`: first by themselves, with progress that the test makes, then in whole
runs.
"""

from itertools import islice, starmap

import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset, TensorDataset

import lasgd
from attach_options import attach_arguments
from helpers import LIMIT_S, alone, batch, raise_any, small_model, wait_all
from lasgd.averaging.agreement.run_state import EndReason
from lasgd.averaging.interface.status import RankCounters
from lasgd.elastic.data.batch_iterator import WARN_AFTER_BATCHES, BatchIterator
from lasgd.elastic.progress.shared_state import SharedRunState
from lasgd.errors import ConfigurationError
from scripted_driver import vector
from scripted_network import ScriptedNetwork


class Run:
    """One rank's loop, and all that it hears of the others: the progress that the test sets."""

    def __init__(self, budget: int = 100):
        self.run_state, self.counters = SharedRunState(2, budget), RankCounters(1)
        self.begun: list = []
        self.ends_waited = 0
        self.loop = BatchIterator(self.run_state, self.counters, self.begun.append, self._wait_end)

    def _wait_end(self) -> None:
        self.ends_waited += 1

    def advance(self, samples: int) -> None:
        self.run_state.samples += samples
        if self.run_state.samples >= self.run_state.budget.samples:
            self.run_state.end = EndReason.SAMPLES


def test_batches_begin_the_data_anew_until_the_end_and_then_wait_for_the_last_average():
    run = Run()
    seen = []
    for number in run.loop.batches([0, 1, 2]):
        assert not run.ends_waited
        seen.append(number)
        run.advance(20)
    assert seen == run.begun == [0, 1, 2, 0, 1]
    assert run.ends_waited == 1


def test_an_epoch_is_an_equal_part_of_the_budget_and_goes_on_in_the_same_pass():
    run, loader = Run(), [0, 1, 2]
    seen: dict[int, list[int]] = {}
    for epoch in run.loop.epochs(4):
        seen[epoch] = []
        for number in run.loop.batches(loader):
            seen[epoch].append(number)
            run.advance(10)
    assert seen == {0: [0, 1, 2], 1: [0, 1], 2: [2, 0, 1], 3: [2, 0]}
    assert run.ends_waited == 1


def test_a_straggler_gets_every_epochs_number_once_though_it_has_no_batches_in_some():
    run = Run()
    counts = []
    for epoch in run.loop.epochs(10):
        counts.append(0)
        assert len(counts) == epoch + 1
        for _ in run.loop.batches([0]):
            counts[-1] += 1
            run.advance(35)
    assert counts == [1, 0, 0, 1, 0, 0, 0, 1, 0, 0]


@pytest.mark.parametrize("epoch_of_the_stop", [1, 2, 3])
def test_after_an_early_end_all_ranks_have_had_the_same_epochs_however_far_each_was(
    epoch_of_the_stop,
):
    run = Run()
    had = []
    for epoch in run.loop.epochs(10):
        had.append(epoch)
        for _ in run.loop.batches([0]):
            run.advance(10)
            if epoch == epoch_of_the_stop:
                run.run_state.samples, run.run_state.end = 35, EndReason.STOP
    assert had == [0, 1, 2, 3]


def test_a_loop_that_is_left_early_finishes_its_epoch():
    run = Run()
    states = []
    for _ in run.loop.epochs(3):
        for _ in run.loop.batches([0]):
            states.append(run.loop.position()[1])
            break
        states.append(run.loop.position()[1])
    assert [state["epochs_done"] for state in states] == [0, 1, 1, 2, 2, 3]


def test_epochs_go_on_after_those_of_a_checkpoint():
    run = Run()
    run.loop.resume({"epochs_done": 2, "data": None})
    assert list(run.loop.epochs(4)) == [2, 3]
    assert list(run.loop.epochs(4)) == []


def test_the_whole_budget_is_open_again_after_leaving_epochs():
    run = Run()
    for _ in run.loop.epochs(10):
        break
    assert sum(run.advance(10) is None for _ in run.loop.batches([0])) == 10


@pytest.mark.parametrize("n", [0, 2.5, True, None])
def test_epochs_takes_a_whole_number(n):
    with pytest.raises(ConfigurationError, match="epochs takes an integer of at least 1, got"):
        next(Run().loop.epochs(n))


class Noting:
    """Notes the numbers that `set_epoch` is called with."""

    def __init__(self):
        self.numbers = []

    def set_epoch(self, number):
        self.numbers.append(number)


class Samples(Noting, IterableDataset):
    def __iter__(self):
        return iter(torch.arange(3.0))


def test_every_pass_has_a_number_of_its_own_for_samplers_and_data_sets():
    sampler = DistributedSampler(range(4), num_replicas=2, rank=0)
    orders = []
    run = Run(budget=8)
    for number in run.loop.batches(DataLoader(torch.arange(4), sampler=sampler, batch_size=None)):
        orders.append(int(number))
        run.advance(1)
    assert sampler.epoch == 3 and len(set(zip(orders[::2], orders[1::2], strict=True))) > 1

    run, samples = Run(budget=8), Samples()
    for _ in run.loop.batches(DataLoader(samples, batch_size=1)):  # has no length
        run.advance(1)
    assert samples.numbers == [0, 1, 2]


@pytest.mark.parametrize(
    "loader, words",
    [
        (lambda: [], "the list holds no batch. With drop_last=True"),
        (
            lambda: DataLoader(TensorDataset(torch.ones(3)), batch_size=4, drop_last=True),
            "the DataLoader holds no",
        ),
        (lambda: iter([1, 2]), "the data has ended, and a list_iterator cannot be restarted"),
        (lambda: (number for number in range(2)), "a generator cannot be restarted"),
    ],
)
def test_data_that_cannot_last_until_the_end_is_refused_with_words_that_help(loader, words):
    with pytest.raises(ConfigurationError, match=words):
        for _ in Run().loop.batches(loader()):
            pass


def test_after_an_error_in_the_data_the_same_loader_can_be_tried_again():
    class Failing:
        tries = 0

        def __iter__(self):
            self.tries += 1
            yield self.tries
            if self.tries == 1:
                raise OSError("a truncated image")

    run, loader, seen = Run(), Failing(), []
    with pytest.raises(OSError, match="truncated"):
        seen.extend(run.loop.batches(loader))
    for number in run.loop.batches(loader):
        seen.append(number)
        run.advance(50)
    assert seen == [1, 2, 3]


@pytest.mark.parametrize("steps", [0, 3])
def test_a_loop_that_never_steps_or_no_longer_does_is_told_so(steps):
    run = Run()
    with pytest.warns(UserWarning, match="256 batches without a step of the optimizer"):
        for _ in run.loop.batches([0]):
            if run.counters.local_steps < steps:
                run.counters.local_steps += 1
                run.loop.step_done()
            run.run_state.end = (
                EndReason.STOP if len(run.begun) > steps + WARN_AFTER_BATCHES else None
            )


# Whole runs


def train(model, optimizer, batches) -> None:
    for x, y in batches:
        torch.nn.functional.mse_loss(model(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()


def attached(n: int, **options):
    network = ScriptedNetwork(n, deliver_at_once=True)
    models = [small_model(seed=r) for r in range(n)]
    optimizers = [torch.optim.SGD(model.parameters(), lr=0.05) for model in models]
    options = {"samples": 40 * n, "batch_size": 1, "timeout_s": LIMIT_S, **options}
    made = wait_all(
        [
            lambda r=r: lasgd.attach(
                models[r], optimizers[r], group=network.group(r), **attach_arguments(**options)
            )
            for r in range(n)
        ]
    )
    return models, optimizers, raise_any(made)


@pytest.mark.parametrize("earlier_steps", [0, 5])
def test_training_with_an_optimizer_that_is_not_attached_is_reported(earlier_steps):
    [model], [optimizer], [averaging] = attached(1)
    batches = averaging.batches([batch(0)])
    train(model, optimizer, islice(batches, earlier_steps))
    rebuilt = torch.optim.AdamW(model.parameters(), lr=1e-5)
    with pytest.warns(UserWarning, match="steps of any other optimizer are not averaged"):
        train(model, rebuilt, islice(batches, WARN_AFTER_BATCHES + 1))
    averaging.close()


def test_an_ordinary_loop_over_batches_needs_nothing_else_to_end_with_identical_replicas():
    models, optimizers, averagings = attached(3)
    loaders = [[batch(10 * r + k) for k in range(5)] for r in range(3)]
    raise_any(
        wait_all(
            [
                lambda r=r: train(models[r], optimizers[r], averagings[r].batches(loaders[r]))
                for r in range(3)
            ]
        )
    )
    assert all(averaging.runtime.run_state.end is EndReason.SAMPLES for averaging in averagings)
    assert len({vector(model).numpy().tobytes() for model in models}) == 1
    for averaging in averagings:
        averaging.finish()
        averaging.finish()


def test_a_loop_may_ask_for_the_mean_before_any_of_its_steps():
    models, optimizers, averagings = attached(3)

    def evaluated(rank: int):
        for x, y in averagings[rank].batches([batch(10 * rank + k) for k in range(5)]):
            assert vector(averagings[rank].mean_model()).isfinite().all()
            yield x, y

    raise_any(
        wait_all([lambda r=r: train(models[r], optimizers[r], evaluated(r)) for r in range(3)])
    )
    assert len({vector(model).numpy().tobytes() for model in models}) == 1
    for averaging in averagings:
        averaging.finish()


def test_the_mean_is_there_before_the_first_step_after_each_epoch_and_at_the_end():
    model = small_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    averaging = alone(model, optimizer, samples=200)
    mean = averaging.mean_model()
    assert torch.equal(vector(mean), vector(model)) and mean is not model
    assert not mean.training and not any(p.requires_grad for p in mean.parameters())
    for _ in averaging.epochs(4):
        train(model, optimizer, averaging.batches([batch(k) for k in range(5)]))
        assert averaging.mean_model() is mean
        assert all(tensor.isfinite().all() for tensor in averaging.mean_weights().values())
    assert torch.equal(vector(mean), vector(model))
    averaging.finish()
    assert torch.equal(vector(averaging.mean_model()), vector(model))


def test_the_run_goes_on_after_an_evaluation_in_inference_mode():
    model = small_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    averaging = alone(model, optimizer, samples=100)
    for _ in averaging.epochs(2):
        train(model, optimizer, averaging.batches([batch(k) for k in range(5)]))
        with torch.inference_mode():
            averaging.mean_weights()
            averaging.mean_model()
    averaging.finish()
    assert torch.equal(vector(averaging.mean_model()), vector(model))


@pytest.mark.filterwarnings("ignore:local_sgd keeps no mean")
@pytest.mark.parametrize("algorithm", ["local_sgd", "sync_sgd"])
@pytest.mark.usefixtures("with_local_sgd")
def test_algorithms_that_wait_in_their_steps_have_a_mean_after_every_epoch(algorithm):
    models, optimizers, averagings = attached(2, algorithm=algorithm)

    def rank(r: int) -> list[torch.Tensor]:
        means = []
        for _ in averagings[r].epochs(3):
            train(
                models[r],
                optimizers[r],
                averagings[r].batches([batch(10 * r + k) for k in range(5)]),
            )
            means.append(vector(averagings[r].mean_model()))
        averagings[r].finish()
        return means

    first, second = raise_any(wait_all([lambda: rank(0), lambda: rank(1)]))
    assert len(first) == 3 and all(starmap(torch.equal, zip(first, second, strict=True)))
