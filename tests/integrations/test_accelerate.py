"""What an Accelerator gives to one of two ranks, and a training on a single one."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset, TensorDataset

from helpers import LIMIT_S, small_model
from lasgd.errors import ConfigurationError
from lasgd.rendezvous.torchrun import _connect_bootstrap_store
from lasgd.transport.scripted import ScriptedNetwork
from training_runs import free_port, wait_until

pytestmark = pytest.mark.filterwarnings("ignore")  # Accelerate's own

DATA = TensorDataset(torch.randn(64, 4))


@pytest.fixture
def accelerator(monkeypatch):
    """Makes an Accelerator for one rank, or for one of several, by default the second."""
    from accelerate.state import AcceleratorState, GradientState, PartialState

    from lasgd.integrations.accelerate import Accelerator

    def forget():
        AcceleratorState._reset_state(reset_partial_state=True)
        GradientState._reset_state()

    def accelerator(ranks=1, rank=1, **options):
        forget()
        for name in ("RANK", "WORLD_SIZE", "LOCAL_RANK"):
            monkeypatch.delenv(name, raising=False)
        PartialState(cpu=True)
        if ranks > 1:
            monkeypatch.setenv("WORLD_SIZE", str(ranks))
            monkeypatch.setenv("RANK", str(rank))
        return Accelerator(cpu=True, epochs=3, **options)

    yield accelerator
    forget()


def prepared(accelerator, *more):
    model = small_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    return accelerator.prepare(model, optimizer, DataLoader(DATA, 8), *(make(optimizer) for make in more))


def is_counted(averaging):
    """Steps as short as these would all be over before a round has counted the first."""
    return averaging.finished or averaging.run_state.samples >= averaging.counters.samples


def train(accelerator, model, optimizer, loader):
    for (x,) in loader:
        accelerator.backward(0 * model(x).sum())
        optimizer.step()
        optimizer.zero_grad()
        wait_until(lambda: is_counted(accelerator.averaging), "a round")
        yield optimizer.param_groups[0]["lr"]


def test_a_rank_trains_on_its_part_of_the_data_and_evaluates_with_all(accelerator):
    second = accelerator(ranks=2)
    for_training, for_evaluation = second.prepare(DataLoader(DATA, 8), DataLoader(DATA, 8))
    assert (len(for_training), len(for_evaluation)) == (4, 8)
    assert len(second.gather_for_metrics(torch.cat([x for (x,) in for_evaluation]))) == 64
    assert not second.is_main_process


def test_ranks_shard_the_data_even_if_the_script_sets_no_seed(accelerator):
    network, both, loaders = ScriptedNetwork(2, deliver_at_once=True), [], []
    numbers = TensorDataset(torch.arange(64))
    for rank in range(2):
        both.append(accelerator(ranks=2, rank=rank, averaging={"group": network.group(rank)}))
        model = small_model()
        optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
        torch.manual_seed(rank)  # as good as none, for each rank is a process of its own
        loaders.append(both[-1].prepare(model, optimizer, DataLoader(numbers, 8, shuffle=True))[2])
    with ThreadPoolExecutor() as threads:
        list(threads.map(lambda rank: both[rank].ensure_attached(loaders[rank]), range(2)))
    for _ in range(2):
        seen = [torch.cat([x for (x,) in loader._loader]).tolist() for loader in loaders]
        assert sorted(seen[0] + seen[1]) == list(range(64))
    for each in both:
        each.averaging.close()


def test_rank_0_meets_the_others_at_the_port_where_accelerate_has_met_them(accelerator, monkeypatch):
    monkeypatch.delenv("TORCHELASTIC_USE_AGENT_STORE", raising=False)
    monkeypatch.setenv("MASTER_ADDR", "127.0.0.1")
    monkeypatch.setenv("MASTER_PORT", str(free_port()))
    torch.distributed.init_process_group("gloo", rank=0, world_size=1)
    accelerator()
    assert not torch.distributed.is_initialized()
    assert _connect_bootstrap_store(0, 2, 10).num_keys() > 0  # the process group's own


def test_a_schedule_advances_with_the_steps_or_with_the_epochs_as_the_script_has_it(accelerator):
    def linear(optimizer):
        return torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, 3 * 8)

    def halved(optimizer):
        return torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)

    one = accelerator()
    model, optimizer, loader, schedule = prepared(one, linear)
    for _ in range(3):
        for _ in train(one, model, optimizer, loader):
            schedule.step()
    assert optimizer.param_groups[0]["lr"] == pytest.approx(0, abs=1e-6)
    one.end_training()

    one = accelerator()
    model, optimizer, loader, schedule = prepared(one, halved)
    rates = []
    for _ in range(3):
        rates.append({round(rate, 6) for rate in train(one, model, optimizer, loader)})
        schedule.step()
    assert rates == [{1.0}, {0.5}, {0.25}]
    one.end_training()


@pytest.mark.parametrize("algorithm", ["lasgd", "local_sgd"])
@pytest.mark.parametrize("is_early", [False, True])
def test_loops_after_the_end_of_the_run_have_a_batch_that_does_not_change_the_model(accelerator, algorithm, is_early):
    one = accelerator(averaging={"algorithm": algorithm})
    model, optimizer, loader = prepared(one)
    for _ in range(3):
        for _ in train(one, model, optimizer, loader):
            if is_early:
                one.averaging.stop()
    assert one.averaging.finished
    last = {name: tensor.clone() for name, tensor in one.averaging.mean_weights().items()}
    for _ in range(2):
        losses = []
        for (x,) in loader:
            losses.append(model(x).sum())
            one.backward(losses[-1])
            optimizer.step()
        assert len(losses) == 1
        assert all(torch.equal(tensor, last[name]) for name, tensor in model.state_dict().items())
        assert all(torch.equal(tensor, last[name]) for name, tensor in one.averaging.mean_weights().items())
    one.end_training()


def budget(accelerator, ranks, data, **options):
    one = accelerator(ranks=ranks, averaging={"group": ScriptedNetwork(1, deliver_at_once=True).group(0)})
    model = small_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    one.ensure_attached(one.prepare(model, optimizer, DataLoader(data, 8, **options))[2])
    one.averaging.close()
    return one.averaging.run_state.budget


@pytest.mark.parametrize(("ranks", "samples"), [(1, 64), (3, 48)])
def test_samples_that_the_data_loader_drops_are_no_part_of_the_training(accelerator, ranks, samples):
    assert budget(accelerator, ranks, TensorDataset(torch.randn(71, 4)), drop_last=True) == 3 * samples


@pytest.mark.parametrize(("drops", "samples"), [(False, 71), (True, 48)])
def test_an_iterable_dataset_with_a_length_counts_with_the_samples_of_all_ranks(accelerator, drops, samples):
    class Numbers(IterableDataset):
        def __len__(self):
            return 71

        def __iter__(self):
            return iter(torch.randn(71, 4))

    assert budget(accelerator, 3, Numbers(), drop_last=drops) == 3 * samples


def test_a_saved_state_continues_with_the_epochs_that_are_left(accelerator, tmp_path):
    one = accelerator()
    model, optimizer, loader = prepared(one)
    steps = len(list(train(one, model, optimizer, loader)))
    one.save_state(tmp_path)
    one.averaging.close()

    again = accelerator()
    model, optimizer, loader = prepared(again)
    again.load_state(tmp_path)
    left = [len(list(train(again, model, optimizer, loader))) for _ in range(2)]
    assert again.averaging.finished
    assert 3 * 8 <= steps + sum(left) <= 3 * 8 + 3
    again.end_training()


@pytest.mark.filterwarnings("ignore:.*its loop has ended")
@pytest.mark.parametrize("ending", ["wait_for_everyone", "end_training"])
def test_a_rank_that_a_limit_stops_after_its_share_waits_for_the_final_average(accelerator, ending):
    network, both = ScriptedNetwork(2, deliver_at_once=True), []
    for rank in range(2):
        one = accelerator(ranks=2, rank=rank, averaging={"group": network.group(rank)})
        both.append((one, *prepared(one)))
    (fast, *_), (slow, slow_model, slow_optimizer, slow_loader) = both

    def step(x, model, optimizer):
        model(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()

    def train_with_limit(accelerator, model, optimizer, loader):
        for _, (x,) in zip(range(3 * 4), loader, strict=False):
            step(x, model, optimizer)
        getattr(accelerator, ending)()
        return accelerator.averaging.progress, {name: tensor.clone() for name, tensor in model.state_dict().items()}

    with ThreadPoolExecutor() as threads:
        list(threads.map(lambda each: each[0].ensure_attached(each[-1]), both))
        ended = threads.submit(train_with_limit, *both[0])
        wait_until(lambda: fast.averaging.counters.has_left or ended.done(), "the limit")
        for _ in range(3):
            for (x,) in slow_loader:
                step(x, slow_model, slow_optimizer)
                wait_until(lambda: slow.averaging.progress > 0, "a round")
        progress, model = ended.result(LIMIT_S)
    assert progress == 1
    assert all(torch.equal(tensor, model[name]) for name, tensor in slow_model.state_dict().items())
    for each in (fast, slow):
        each.averaging.close()


def test_rank_0_saves_a_state_for_all_ranks_which_count_it(accelerator, tmp_path):
    from accelerate.utils import ProjectConfiguration

    for rank in range(2):
        settings = ProjectConfiguration(str(tmp_path), automatic_checkpoint_naming=True)
        one = accelerator(ranks=2, rank=rank, project_config=settings)
        prepared(one)
        one.save_state()
        assert one.save_iteration == 1
        assert [file.name for file in tmp_path.rglob("random_states_*")] == ["random_states_0.pkl"]
        one.load_state()


def test_batches_are_skipped_in_the_evaluation_but_none_that_are_left_for_the_training(accelerator):
    one = accelerator()
    model, optimizer, loader = prepared(one)
    assert 8 <= len(list(train(one, model, optimizer, one.skip_first_batches(loader, 3)))) < 16
    assert len(list(one.skip_first_batches(one.prepare(DataLoader(DATA, 8)), 3))) == 5
    one.averaging.close()


def test_two_models_are_refused(accelerator):
    one = accelerator()
    model, optimizer, loader = prepared(one)
    one.prepare(small_model())
    with pytest.raises(ConfigurationError, match="2 models and 1 optimizers are prepared"):
        next(train(one, model, optimizer, loader))


def test_nobody_leaves_the_process_group_while_others_still_connect():
    from lasgd.integrations.accelerate import wait_all_connected

    store = torch.distributed.HashStore()
    with ThreadPoolExecutor() as threads:
        first = threads.submit(wait_all_connected, store, 2, LIMIT_S)
        wait_until(lambda: store.add("lasgd/connected", 0) == 1, "the first rank")
        assert not first.done()
        wait_all_connected(store, 2, LIMIT_S)
        first.result(LIMIT_S)
    wait_all_connected(torch.distributed.HashStore(), 2, timeout_s=0.02)  # and nobody waits for ever
