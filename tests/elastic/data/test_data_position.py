"""Whole runs: an epoch sees every sample once, and resumes where it stopped."""

import contextlib
import io
import threading
from collections import Counter
from itertools import islice

import pytest
import torch
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
)
from torchdata.stateful_dataloader import StatefulDataLoader
from tqdm import tqdm

import lasgd
from attach_options import attach_arguments
from helpers import LIMIT_S, alone, raise_any, slow, small_model, train_step, wait_all
from lasgd.elastic.loop.usage_checks import LocalScheduleCheck
from lasgd.errors import ConfigurationError, DataError
from scripted_network import ScriptedNetwork
from training_runs import wait_until

N = 400
DATA = torch.arange(N)
FORKS = pytest.mark.filterwarnings("ignore:.*fork.*", "ignore:This DataLoader will create")


def elastic(batch_size: int = 8, data=DATA, **options) -> DataLoader:
    return DataLoader(data, batch_size, sampler=lasgd.ElasticSampler(data), **options)


def run(loaders, batch_sizes, samples=N, epochs=1, folder=None, stop_after=None, **options):
    """Trains one thread per loader; the last is the slowest.

    Returns per rank its samples by epoch.
    """
    n = len(loaders)
    network, models = ScriptedNetwork(n, deliver_at_once=True), [small_model() for _ in loaders]

    def rank(r: int):
        optimizer = torch.optim.SGD(models[r].parameters(), lr=0.01)
        arguments = attach_arguments(
            samples=samples, batch_size=batch_sizes[r], timeout_s=LIMIT_S, **options
        )
        averaging = lasgd.attach(
            models[r], optimizer, run=folder, group=network.group(r), **arguments
        )
        seen = {}
        with averaging:
            for epoch in averaging.epochs(epochs):
                for numbers in averaging.batches(loaders[r]):
                    seen.setdefault(epoch, []).extend(numbers.tolist())
                    threading.Event().wait(0.008 if r == n - 1 else 0.002)  # the time of a step
                    train_step(models[r], optimizer, seed=0)
                    if averaging.runtime.counters.local_steps == stop_after:
                        averaging.stop()
                        # a late round must not add steps
                        assert averaging.runtime.communicator.ended.wait(LIMIT_S)
            return seen

    return wait_all([lambda r=r: rank(r) for r in range(n)])


def counted(*runs) -> Counter[int]:
    return Counter(
        x for results in runs for seen in raise_any(results) for each in seen.values() for x in each
    )


def assert_covered(counts: Counter[int], passes: int = 1) -> None:
    """No sample may be missing.

    A late round can repeat some, so exact counts are tested in virtual time.
    """
    assert counts.keys() == set(range(N)) and min(counts.values()) >= passes
    assert counts.total() < 2 * passes * N, "the data was not divided"


def test_unequal_ranks_see_every_sample_once_per_epoch():
    sizes = (8, 4, 2)
    results = run([elastic(size) for size in sizes], sizes, samples=2 * N, epochs=2)
    assert_covered(counted(results), passes=2)


@pytest.mark.parametrize("ranks_after", [1, 2, 3])
def test_a_resumed_epoch_sees_the_remaining_samples_with_any_number_of_ranks(tmp_path, ranks_after):
    before = raise_any(run([elastic(), elastic()], [8, 8], folder=tmp_path, stop_after=10))
    assert 80 <= counted(before).total() < N
    after = run(
        [elastic() for _ in range(ranks_after)],
        [8] * ranks_after,
        folder=tmp_path,
    )
    assert_covered(counted(before, after))


def test_ranks_that_step_together_get_fixed_shards_of_equal_length():
    results = run([elastic(), elastic()], [8, 8], algorithm="sync_sgd")
    first, second = (seen[0] for seen in raise_any(results))
    assert len(first) == len(second) and sorted(first[: N // 2] + second[: N // 2]) == list(
        range(N)
    )


@pytest.mark.parametrize(
    "loaders, words",
    [
        (
            lambda: [elastic(), elastic(data=DATA[1:])],
            "rank 0 has a dataset of 400 samples, and rank 1 one of 399",
        ),
        (
            lambda: [elastic(), DataLoader(DATA, 8, sampler=lasgd.ElasticSampler(DATA, seed=1))],
            "different seeds",
        ),
        (
            lambda: [elastic(), DataLoader(DATA.flip(0), 8)],
            "only one of rank 0 and rank 1 shares its dataset",
        ),
        (
            lambda: [elastic(data=DATA[:1]), elastic(data=DATA[:1])],
            "1 sample, fewer than the run's 2 ranks",
        ),
    ],
)
def test_datasets_that_cannot_be_divided_are_refused_on_all_ranks(loaders, words):
    for result in run(loaders(), [8, 8]):
        assert isinstance(result, DataError) and words in str(result)


def train_alone(loader, steps=None, samples=2 * N, batch_size=8, **options):
    """Returns the batches that one rank has trained on, in a run that stops after `steps`."""
    model = small_model()
    optimizer, seen = torch.optim.SGD(model.parameters(), lr=0.01), []
    try:
        with alone(
            model, optimizer, samples=samples, batch_size=batch_size, **options
        ) as averaging:
            for numbers in averaging.batches(loader):
                seen.append(numbers.tolist())
                if len(seen) == steps:
                    averaging.stop()
                train_step(model, optimizer, seed=0)
                if len(seen) == steps:
                    wait_until(lambda: averaging.finished, "the run has stopped")
    finally:
        getattr(loader, "__dict__", {}).pop("_iterator", None)  # stops persistent workers
    return seen


@FORKS
@pytest.mark.filterwarnings("ignore:'set_vital' is deprecated")
@pytest.mark.parametrize("algorithm", ["lasgd", "sync_sgd"])
@pytest.mark.parametrize(
    "make",
    [
        elastic,
        lambda: StatefulDataLoader(DATA, 8, sampler=lasgd.ElasticSampler(DATA)),
        slow(lambda: elastic(num_workers=2)),
        slow(lambda: elastic(num_workers=1, persistent_workers=True)),
    ],
)
def test_an_elastic_sampler_resumes_where_it_stopped(tmp_path, make, algorithm):
    before = train_alone(make(), 63, run=tmp_path, samples=10**6, algorithm=algorithm)
    after = train_alone(make(), 37, run=tmp_path, samples=10**6, algorithm=algorithm)
    numbers = [number for each in before + after for number in each]
    assert sorted(numbers[:N]) == sorted(numbers[N:]) == list(range(N))


def test_a_resumed_run_says_that_any_other_loader_begins_a_new_pass(tmp_path, caplog):
    loader = DataLoader(DATA, 8)
    before = train_alone(loader, 3, run=tmp_path)
    assert not caplog.text
    assert train_alone(loader, 3, run=tmp_path) == before
    assert caplog.text.count("without a lasgd.ElasticSampler begins a new pass") == 1


@pytest.mark.parametrize(
    "data, seed, words", [(DATA[1:], 0, "of 399 samples and the seed 0"), (DATA, 1, "the seed 1")]
)
def test_a_checkpoint_with_another_size_or_seed_is_refused(tmp_path, data, seed, words):
    train_alone(elastic(), 3, run=tmp_path)
    loader = DataLoader(data, 8, sampler=lasgd.ElasticSampler(data, seed=seed))
    with pytest.raises(DataError, match=words):
        train_alone(loader, 1, run=tmp_path)


def test_one_rank_gets_the_order_of_distributed_sampler():
    sampler = DistributedSampler(DATA, 1, 0, seed=5)
    seen = train_alone(
        DataLoader(DATA, N, sampler=lasgd.ElasticSampler(DATA, seed=5)), batch_size=N
    )
    assert seen == [sampler.set_epoch(epoch) or list(sampler) for epoch in range(2)]


def test_the_last_batch_never_has_a_single_sample_and_drop_last_drops_it():
    assert [len(each) for each in train_alone(elastic(data=DATA[:17]), samples=17)] == [8, 8, 2]
    assert [
        len(each) for each in train_alone(elastic(data=DATA[:20], drop_last=True), samples=40)
    ] == [8] * 4


def test_the_last_batch_of_each_epoch_is_announced():
    model = small_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    loader = elastic(data=DATA[:20])
    flags = []
    with alone(model, optimizer, samples=60, batch_size=8) as averaging:
        for _ in averaging.epochs(3):
            for _ in averaging.batches(loader):
                flags.append(averaging.is_last_batch)
                train_step(model, optimizer, seed=0)
    assert flags == [False, False, True] * 3


def test_outside_of_batches_every_pass_has_another_order():
    sampler = lasgd.ElasticSampler(DATA)
    assert list(sampler) != list(sampler)


def test_a_loop_that_would_get_no_batch_is_reported():
    model = small_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)

    def train(averaging, loader):
        for _ in averaging.batches(loader):
            train_step(model, optimizer, seed=0)

    with alone(model, optimizer, samples=16, batch_size=8) as averaging:
        train(averaging, elastic())
        with pytest.warns(UserWarning, match=r"averaging.epochs\(n\)"):
            train(averaging, elastic())
    averaging = alone(model, optimizer, samples=64, batch_size=8)
    with averaging, pytest.warns(UserWarning, match="concatenate them"):
        for _ in averaging.epochs(2):
            train(averaging, elastic())
            train(averaging, elastic(data=DATA[:40]))


@pytest.mark.parametrize("lag, warns", [(0.99, False), (0.25, True)])
def test_a_schedule_that_runs_ahead_of_the_other_ranks_is_reported(lag, warns):
    optimizer = torch.optim.SGD(small_model().parameters(), lr=1.0)
    check = LocalScheduleCheck(optimizer, lambda lr: (lr + 1 - lag * (1 - lr)) / 2)
    with (
        pytest.warns(UserWarning, match="runs ahead on fast ranks")
        if warns
        else contextlib.nullcontext()
    ):
        for step in range(100):
            optimizer.param_groups[0]["lr"] = 1 - step / 100
            check.step_done()


def test_a_dataset_whose_items_are_batches_of_any_size_is_divided_too():
    batches = DATA.tensor_split(torch.arange(1, 28).cumsum(0))
    loaders = [elastic(None, data=batches) for _ in range(2)]
    counts = counted(run(loaders, [1, 1], samples=2 * len(batches), epochs=2))
    assert_covered(counts, passes=2)


def test_a_distributed_sampler_keeps_its_shard():
    loaders = [DataLoader(DATA, 8, sampler=DistributedSampler(DATA, 2, r, False)) for r in (0, 1)]
    for rank, seen in enumerate(raise_any(run(loaders, [8, 8]))):
        assert {number % 2 for number in seen[0]} == {rank}


class KeepsOneIterator(DataLoader):
    """It starts its only pass when it is created, like timm's MultiEpochsDataLoader."""

    def __init__(self):
        super().__init__(DATA, 8, sampler=lasgd.ElasticSampler(DATA))
        self.batches = iter(list(super().__iter__()))

    def __iter__(self):
        return self.batches


class SkipsBatches(DataLoader):
    def __iter__(self):
        return islice(super().__iter__(), 0, None, 2)


@pytest.mark.parametrize(
    "make",
    [
        lambda: tqdm(elastic(), file=io.StringIO()),
        lambda: enumerate(elastic()),
        lambda: (batch for batch in elastic()),
        lambda: DataLoader(DATA, batch_sampler=BatchSampler(lasgd.ElasticSampler(DATA), 8, False)),
        lambda: elastic(in_order=False),
        lambda: SkipsBatches(DATA, 8, sampler=lasgd.ElasticSampler(DATA)),
        KeepsOneIterator,
    ],
)
def test_an_elastic_sampler_whose_samples_cannot_be_tracked_is_refused(make):
    with pytest.raises(ConfigurationError, match="cannot tell which samples"):
        train_alone(make())


def test_an_elastic_sampler_without_a_whole_batch_is_refused():
    with pytest.raises(ConfigurationError, match="holds no batch"):
        train_alone(elastic(data=DATA[:7], drop_last=True))


def train_one_pass(batches_of):
    model, seen = small_model(), []
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    with alone(model, optimizer, samples=N, batch_size=8) as averaging:
        for numbers in batches_of(averaging):
            seen += numbers.tolist()
            train_step(model, optimizer, seed=0)
    return sorted(seen)


def test_looking_at_a_batch_or_iterating_over_the_loader_takes_no_samples_from_the_run():
    def batches_of(averaging):
        loader = elastic()
        abandoned = averaging.batches(loader)
        next(abandoned)
        for batch in averaging.batches(loader):
            assert len(list(loader)) == N // 8
            yield batch

    assert train_one_pass(batches_of) == list(range(N))


def test_two_loops_at_the_same_time_are_refused():
    def batches_of(averaging):
        loops = [averaging.batches(DataLoader(DATA, 8)) for _ in range(2)]
        return (first for first, _ in zip(*loops, strict=True))

    with pytest.raises(ConfigurationError, match="two loops over"):
        train_one_pass(batches_of)


def test_iterating_over_batches_on_another_thread_is_refused():
    def batches_of(averaging):
        batches = averaging.batches(elastic())
        yield from raise_any(wait_all([lambda: next(batches)]))

    with pytest.raises(ConfigurationError, match="iterated on another thread"):
        train_one_pass(batches_of)


def test_a_step_before_the_first_batch_is_reported_and_gives_fixed_shards(caplog):
    model = small_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    with alone(model, optimizer, samples=N, batch_size=8) as averaging:
        train_step(model, optimizer, seed=0)
        for _ in averaging.batches(elastic()):
            train_step(model, optimizer, seed=0)
    assert "has stepped before the first batch" in caplog.text


@pytest.mark.parametrize(
    ("remainder", "expected"),
    [(1, [[10, 9], [10, 9]]), (3, [[10, 11], [12, 11]]), (4, [[10, 11], [12, 13]])],
)
def test_a_remainder_is_padded_to_two_samples_on_each_rank_of_a_node(remainder, expected):
    loader = elastic()
    order = loader.sampler.indices(((0, N),))
    for part, positions in enumerate(expected):
        [(batch, samples)] = loader.sampler.load(loader, [((10, 10 + remainder),)], part, 2)
        assert batch.tolist() == [order[position] for position in positions]
        assert samples == remainder
