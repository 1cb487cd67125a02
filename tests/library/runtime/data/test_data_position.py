"""Whole runs: an epoch sees every sample once, and loaders resume where they stopped."""

from __future__ import annotations

import contextlib
import io
import json
import random
import threading
from collections import Counter
from itertools import islice

import pytest
import torch
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    WeightedRandomSampler,
)
from torchdata.stateful_dataloader import StatefulDataLoader
from tqdm import tqdm

import lasgd
from attach_options import attach_arguments
from helpers import LIMIT_S, alone, raise_any, slow, small_model, train_step, wait_all
from lasgd.library.common.errors import ConfigurationError, DataError
from lasgd.library.runtime.data import stream_reader
from lasgd.library.runtime.data.shared_loader import SharedLoader
from lasgd.library.runtime.monitoring.usage_checks import LocalScheduleCheck
from scripted_network import ScriptedNetwork

N = 400
DATA = torch.arange(N)
FORKS = pytest.mark.filterwarnings("ignore:.*fork.*", "ignore:This DataLoader will create")


class Stream(IterableDataset):
    def __init__(self, shuffles: bool = False):
        self.shuffles = shuffles

    def __iter__(self):
        worker = torch.utils.data.get_worker_info()
        numbers = (
            list(range(N)) if worker is None else list(range(worker.id, N, worker.num_workers))
        )
        return iter(random.sample(numbers, len(numbers)) if self.shuffles else numbers)


def elastic(batch_size: int = 8, data=DATA, **options) -> DataLoader:
    return DataLoader(data, batch_size, sampler=lasgd.ElasticSampler(data), **options)


def run(loaders, batch_sizes, samples=N, epochs=1, saved=None, stop_after=None, **options):
    """Trains one thread per loader; the last is the slowest.

    Returns per rank its samples by epoch, and its state.
    """
    n = len(loaders)
    network, models = ScriptedNetwork(n, deliver_at_once=True), [small_model() for _ in loaders]

    def rank(r: int):
        optimizer = torch.optim.SGD(models[r].parameters(), lr=0.01)
        arguments = attach_arguments(
            samples=samples, batch_size=batch_sizes[r], timeout_s=LIMIT_S, **options
        )
        averaging = lasgd.attach(models[r], optimizer, group=network.group(r), **arguments)
        seen = {}
        if saved is not None:
            averaging.load_state_dict(averaging.reshard_checkpoint(saved)["averaging"])
        with averaging:
            for epoch in averaging.epochs(epochs):
                for numbers in averaging.batches(loaders[r]):
                    seen.setdefault(epoch, []).extend(numbers.tolist())
                    threading.Event().wait(0.008 if r == n - 1 else 0.002)  # the time of a step
                    train_step(models[r], optimizer, seed=0)
                    if averaging.runtime.counters.local_steps == stop_after:
                        averaging.stop()
                        # a late round must not add steps
                        assert averaging.runtime.workers.communicator.ended.wait(LIMIT_S)
            return seen, {"model": models[r].state_dict(), "averaging": averaging.state_dict()}

    return wait_all([lambda r=r: rank(r) for r in range(n)])


def counted(*runs) -> Counter[int]:
    return Counter(
        x
        for results in runs
        for seen, _ in raise_any(results)
        for each in seen.values()
        for x in each
    )


def assert_covered(counts: Counter[int], passes: int = 1) -> None:
    """No sample may be missing.

    A late round can repeat some, so exact counts are tested in virtual time.
    """
    assert counts.keys() == set(range(N)) and min(counts.values()) >= passes
    assert counts.total() < 2 * passes * N, "the data was not divided"


@pytest.mark.slow
@pytest.mark.parametrize(
    "make",
    [
        lambda r, size: elastic(size),
        lambda r, size: DataLoader(DATA, size, sampler=DistributedSampler(DATA, 3, r)),
        lambda r, size: DataLoader(
            DATA, batch_sampler=BatchSampler(lasgd.ElasticSampler(DATA), size, False)
        ),
        lambda r, size: SharedLoader(DataLoader(DATA, size, shuffle=True)),
        lambda r, size: SharedLoader(DataLoader(Stream(), size)),
    ],
)
def test_unequal_ranks_see_every_sample_once_per_epoch(make):
    sizes = (8, 4, 2)
    results = run([make(r, size) for r, size in enumerate(sizes)], sizes, samples=2 * N, epochs=2)
    assert_covered(counted(results), passes=2)


@pytest.mark.parametrize("ranks_after", [1, 2, 3])
@pytest.mark.parametrize("make", [elastic, lambda: SharedLoader(DataLoader(Stream(), 8))])
def test_a_resumed_epoch_sees_the_remaining_samples_with_any_number_of_ranks(make, ranks_after):
    before = raise_any(run([make(), make()], [8, 8], stop_after=10))
    assert 80 <= counted(before).total() < N
    after = run(
        [make() for _ in range(ranks_after)],
        [8] * ranks_after,
        saved=[state for _, state in before],
    )
    assert_covered(counted(before, after))


def test_ranks_that_step_together_get_fixed_shards_of_equal_length():
    results = run([elastic(), elastic()], [8, 8], algorithm="sync_sgd")
    first, second = (seen[0] for seen, _ in raise_any(results))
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


def train_alone(loader, steps=None, state=None, samples=2 * N, batch_size=8):
    """Returns the batches that one rank trained on, and its state after `torch.save`."""
    model = small_model()
    optimizer, seen = torch.optim.SGD(model.parameters(), lr=0.01), []
    averaging = alone(model, optimizer, samples=samples, batch_size=batch_size)
    try:
        if state is not None:
            torch.manual_seed(123)
            averaging.load_state_dict(state)
        for numbers in islice(averaging.batches(loader), steps):
            seen.append(numbers.tolist())
            train_step(model, optimizer, seed=0)
        torch.save(averaging.state_dict(), buffer := io.BytesIO())
        json.dumps(averaging.state_dict()["position"])
    finally:
        averaging.close()
        getattr(loader, "__dict__", {}).pop("_iterator", None)  # stops persistent workers
    return seen, torch.load(io.BytesIO(buffer.getvalue()), weights_only=True)


@pytest.mark.slow
@FORKS
@pytest.mark.filterwarnings("ignore:'set_vital' is deprecated")
@pytest.mark.parametrize("steps", [slow(13), slow(50), 63])
@pytest.mark.parametrize(
    "make",
    [
        lambda: list(DATA.view(-1, 8)),
        lambda: DataLoader(DATA, 8, shuffle=True),
        lambda: DataLoader(DATA, 8, shuffle=True, generator=torch.Generator().manual_seed(1)),
        lambda: DataLoader(DATA, 8, shuffle=True, num_workers=1, persistent_workers=True),
        lambda: DataLoader(Stream(shuffles=True), 8),
        lambda: StatefulDataLoader(DATA, 8, shuffle=True),
        lambda: StatefulDataLoader(Stream(), 8),
        lambda: StatefulDataLoader(DATA, 8, sampler=lasgd.ElasticSampler(DATA)),
        lambda: elastic(num_workers=2),
        lambda: SharedLoader(DataLoader(Stream(shuffles=True), 8, num_workers=2)),
    ],
)
def test_any_loader_resumes_where_it_stopped(make, steps):
    before, state = train_alone(make(), steps, samples=10**6)
    after, _ = train_alone(make(), 100 - steps, state, samples=10**6)
    numbers = [number for each in before + after for number in each]
    assert sorted(numbers[:N]) == sorted(numbers[N:]) == list(range(N))


class Noisy:
    """Has random augmentation and fixed labels."""

    def __len__(self):
        return N

    def __getitem__(self, index):
        return torch.tensor([index]), torch.tensor(random.SystemRandom().random())


@pytest.mark.parametrize(
    "before, after, words",
    [
        (elastic, lambda: elastic(data=DATA[1:]), "a dataset of 400 samples, not of 399 samples"),
        (elastic, lambda: elastic(data=DATA + N), "another dataset of the same size"),
        (
            elastic,
            lambda: DataLoader(DATA, 8, sampler=lasgd.ElasticSampler(DATA, seed=1)),
            "another order",
        ),
        (
            lambda: DataLoader(DATA, 8),
            lambda: DataLoader(DATA[8:], 8),
            "400 samples, and this one has 392",
        ),
    ],
)
def test_a_checkpoint_of_another_dataset_is_refused(before, after, words):
    with pytest.raises(DataError, match=words):
        train_alone(after(), 1, train_alone(before(), 3)[1])


def test_random_augmentation_does_not_look_like_another_dataset():
    def make():
        return elastic(
            data=Noisy(), collate_fn=lambda samples: torch.cat([sample[0] for sample in samples])
        )

    assert train_alone(make(), 1, train_alone(make(), 3)[1])[0]


def test_one_rank_gets_the_order_of_distributed_sampler():
    sampler = DistributedSampler(DATA, 1, 0, seed=5)
    seen, _ = train_alone(
        DataLoader(DATA, N, sampler=lasgd.ElasticSampler(DATA, seed=5)), batch_size=N
    )
    assert seen == [sampler.set_epoch(epoch) or list(sampler) for epoch in range(2)]


def test_the_last_batch_never_has_a_single_sample_and_drop_last_drops_it():
    assert [len(each) for each in train_alone(elastic(data=DATA[:17]), samples=17)[0]] == [8, 8, 2]
    assert [
        len(each) for each in train_alone(elastic(data=DATA[:20], drop_last=True), samples=40)[0]
    ] == [8] * 4


class Buckets:
    """A batch sampler with batches of unequal sizes, in an order from the global generator."""

    def __iter__(self):
        return iter(random.sample([[0, 1, 2], [3], [4, 5], [6, 7]], 4))


@pytest.mark.parametrize(
    "options",
    [
        lambda: {"batch_sampler": Buckets()},
        lambda: {"batch_size": 2, "sampler": WeightedRandomSampler([1.0, 2.0] * 4, 8)},
        lambda: {
            "batch_size": 2,
            "sampler": RandomSampler(DATA[:8], True, generator=torch.Generator()),
        },
    ],
)
def test_the_order_of_any_sampler_depends_only_on_the_seed_and_the_epoch(options):
    def order(global_seed: int, seed: int):
        torch.manual_seed(global_seed), random.seed(global_seed)
        return train_alone(
            SharedLoader(DataLoader(DATA[:8], **options()), seed), samples=24, batch_size=2
        )[0]

    assert len(order(1, 0)) == 12 and order(1, 0) == order(2, 0) != order(1, 7)
    assert order(1, 0)[:4] != order(1, 0)[4:8]


def test_a_stream_is_read_again_for_samples_that_did_not_fit_into_the_buffer(monkeypatch):
    monkeypatch.setattr(stream_reader, "MAX_BUFFER_BYTES", 4096)
    expected = stream_reader.StreamReader(DataLoader(Stream(shuffles=True)), 0).read(
        ((0, 2 * N),), 0
    )
    reader = stream_reader.StreamReader(DataLoader(Stream(shuffles=True)), 0)
    for begin, end in [(500, 504), (498, 500), (10, 12), (399, 402)]:
        assert reader.read(((begin, end),), 0) == expected[begin:end]


def test_a_second_loader_at_the_same_time_takes_no_samples_from_the_first():
    model = small_model()
    optimizer, seen, other = torch.optim.SGD(model.parameters(), lr=0.01), [], DATA[:40].clone()
    averaging = alone(model, optimizer, samples=N, batch_size=8)
    for numbers, _ in zip(
        averaging.batches(elastic()), averaging.batches(elastic(data=other)), strict=False
    ):
        seen += numbers.tolist()
        train_step(model, optimizer, seed=0)
    averaging.finish()
    assert sorted(seen) == list(range(N))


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


def test_a_sampler_that_a_wrapper_hides_is_refused_instead_of_giving_fixed_shards():
    class Wrapper:
        def __iter__(self):
            return iter(elastic())

    with pytest.raises(ConfigurationError, match="cannot reach the ElasticSampler"):
        train_alone(Wrapper())


def test_a_progress_bar_around_the_loader_hides_nothing():
    bar = tqdm(elastic(), file=io.StringIO())
    seen, state = train_alone(bar, samples=N)
    assert bar.n == len(seen) == N // 8 and state["position"]["trained"] == [[0, N]]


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
    with pytest.raises(ConfigurationError, match="concatenate them"), averaging:
        for _ in averaging.epochs(2):
            train(averaging, elastic())
            train(averaging, elastic(data=DATA[:40]))


@pytest.mark.parametrize("lag, warns", [(0.99, False), (0.25, True)])
def test_a_schedule_that_runs_ahead_of_the_other_ranks_is_reported(lag, warns):
    optimizer = torch.optim.SGD(small_model().parameters(), lr=1.0)
    check = LocalScheduleCheck(optimizer, lambda _, lr: (lr + 1 - lag * (1 - lr)) / 2)
    with (
        pytest.warns(UserWarning, match="runs ahead on fast ranks")
        if warns
        else contextlib.nullcontext()
    ):
        for step in range(100):
            optimizer.param_groups[0]["lr"] = 1 - step / 100
            check.step_done()


def test_a_subclass_of_distributed_sampler_is_shared_unless_it_has_its_own_order():
    class Renamed(DistributedSampler):
        pass

    class Reversed(DistributedSampler):
        def __iter__(self):
            return reversed(list(super().__iter__()))

    assert SharedLoader.find(DataLoader(DATA, sampler=Renamed(DATA, 2, 0)), 2).size == N
    assert SharedLoader.find(DataLoader(DATA, sampler=Reversed(DATA, 2, 0)), 2) is None
