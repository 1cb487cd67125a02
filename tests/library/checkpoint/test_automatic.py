"""`attach(run=...)`: the same script saves and resumes, with any number of ranks and on separate
disks.
"""

from __future__ import annotations

import threading
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

import lasgd
from attach_options import attach_arguments
from helpers import LIMIT_S, alone, raise_any, slow, small_model, train_step, values, wait_all
from lasgd.library.checkpoint import saving, transfer
from lasgd.library.checkpoint.storage import list_shards, load_shard
from scripted_network import ScriptedNetwork
from simulated_devices import also_on_devices

N = 400
DATA = torch.arange(N)


@dataclass
class Result:
    start_samples: int
    start_weights: torch.Tensor
    start_steps: int  # as the registered dict, the scheduler and the optimizer count them
    seen: list[int] = field(default_factory=list)


def launch(
    folders: list[Path],
    stop_at: int | None = None,
    make_model=small_model,
    **options,
):
    """Runs the same script on one rank per folder, until all together have trained on `stop_at`
    samples.
    """
    n = len(folders)
    network, models = ScriptedNetwork(n, deliver_at_once=True), [make_model() for _ in folders]

    def rank(r: int) -> Result:
        model, stats = models[r], {"steps": 0}
        optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
        loader = DataLoader(DATA, 8, sampler=lasgd.ElasticSampler(DATA))
        arguments = attach_arguments(
            samples=N, batch_size=8, timeout_s=LIMIT_S, checkpoint_every_s=1e5, **options
        )
        with lasgd.attach(
            model, optimizer, run=folders[r], group=network.group(r), **arguments
        ) as averaging:
            scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 0.1, total_iters=1000)
            averaging.register_state(scheduler=scheduler, stats=stats)
            assert (
                scheduler.last_epoch
                == stats["steps"]
                == int(optimizer.state[model[0].bias].get("step", 0))
            )
            assert optimizer.param_groups[0]["lr"] == pytest.approx(
                0.001 + 0.009 * stats["steps"] / 1000
            )
            result = Result(averaging.runtime.run_state.samples, values(model), stats["steps"])
            for numbers in averaging.batches(loader):
                train_step(model, optimizer, seed=r)
                scheduler.step()
                result.seen += numbers.tolist()
                stats["steps"] += 1
                if stop_at and len(result.seen) * n + result.start_samples >= stop_at:
                    averaging.stop()
                    assert averaging.runtime.workers.communicator.ended.wait(LIMIT_S)
        return result

    return wait_all([lambda r=r: rank(r) for r in range(n)])


def seen(*launches) -> Counter[int]:
    return Counter(
        number for results in launches for result in raise_any(results) for number in result.seen
    )


def files(folder: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in folder.rglob("*.pt")}


@pytest.fixture
def disks(tmp_path) -> list[Path]:
    return [tmp_path / name for name in "abc"]


@also_on_devices(after=["cb"])
@pytest.mark.parametrize("is_large", [False, True])
@pytest.mark.parametrize("after", ["b", "ab", "cb", *map(slow, ["a", "aa", "ba", "abc"])])
def test_the_same_script_resumes_on_any_machines(tmp_path, monkeypatch, after, is_large):
    monkeypatch.setattr(saving, "MAX_COPIED_BYTES", 0 if is_large else 2**30)
    first = raise_any(launch([tmp_path / "a", tmp_path / "b"], stop_at=100, wire="int8"))
    samples = max(
        file.samples for disk in "ab" for file in list_shards(tmp_path / disk / "checkpoints")
    )
    second = raise_any(launch([tmp_path / disk for disk in after], wire="int8"))
    assert len({result.start_samples for result in second}) == 1
    assert 0 < samples <= second[0].start_samples <= seen(first).total()
    assert all(
        result.start_steps and not torch.equal(result.start_weights, values(small_model()))
        for result in second
    )
    assert seen(first, second).keys() == set(range(N))
    assert not list(tmp_path.rglob(".received-*"))


@also_on_devices()
@pytest.mark.smoke
def test_with_all_shards_every_rank_continues_from_its_own_even_on_another_disk(disks):
    first = raise_any(launch(disks[:2], stop_at=100))
    saved = [load_shard(next(disk.rglob("*.pt")))["model"] for disk in disks[:2]]
    second = raise_any(launch([disks[1], disks[0]]))
    assert second[0].start_samples == len(seen(first))
    for result, state in zip(second, saved, strict=True):
        assert torch.equal(
            result.start_weights, torch.cat([tensor.flatten() for tensor in state.values()])
        )


@pytest.mark.parametrize("order", [(0, 1), (1, 0)])
def test_the_checkpoint_with_the_most_samples_wins_whatever_its_number(disks, order):
    raise_any(launch(disks[:1], stop_at=20))
    raise_any(launch(disks[:1], stop_at=40))
    [newest] = raise_any(launch(disks[1:2], stop_at=200))
    before = files(disks[0])
    resumed = raise_any(launch([disks[index] for index in order], stop_at=220))
    assert [result.start_samples for result in resumed] == [len(newest.seen)] * 2
    assert all(path.read_bytes() == content for path, content in before.items() if path.exists())


def wider_model() -> nn.Module:
    return nn.Sequential(nn.Linear(4, 7), nn.Tanh(), nn.Linear(7, 2))


@pytest.mark.parametrize("ranks", [1, 2])
@pytest.mark.parametrize(
    "problem, words", [("model", "does not fit model|another model"), ("cut", "truncated")]
)
def test_a_checkpoint_that_cannot_be_used_gets_an_error_on_all_ranks_and_stays(
    disks, ranks, problem, words
):
    raise_any(launch(disks[:1], stop_at=20))
    for path in disks[0].rglob("*.pt") if problem == "cut" else ():
        path.write_bytes(path.read_bytes()[:-100])
    before = files(disks[0])
    for error in launch(
        disks[:ranks], make_model=wider_model if problem == "model" else small_model
    ):
        with pytest.raises(lasgd.ConfigurationError, match=words):
            raise error
    assert before and files(disks[0]) == before


def test_checkpoints_are_saved_without_any_option_in_a_loop_without_batches(tmp_path):
    model = small_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    with alone(model, optimizer, samples=200, run=tmp_path) as averaging:
        while not averaging.finished:
            train_step(model, optimizer, seed=0)
            threading.Event().wait(0.001)  # lets the communicator run
    assert max(file.samples for file in list_shards(tmp_path / "checkpoints")) >= 100


def test_a_scheduler_that_is_not_registered_is_reported(tmp_path, caplog):
    model = small_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    with alone(model, optimizer, samples=2, run=tmp_path) as averaging:
        torch.optim.lr_scheduler.StepLR(optimizer, 1)
        for seed in averaging.batches([0]):
            train_step(model, optimizer, seed)
    assert caplog.text.count("averaging.register_state(scheduler=scheduler)") == 1


def test_a_run_stopped_in_the_last_step_of_an_epoch_resumes_with_its_scheduler_and_no_warning(
    tmp_path,
):
    def train(stops):
        model = small_model()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1)
        with alone(model, optimizer, samples=10_000, run=tmp_path) as averaging:
            averaging.register_state(scheduler=scheduler)
            if not stops:
                scheduler.step()  # the end of the epoch, which the checkpoint precedes
            train_step(model, optimizer, 0)
            averaging.stop()
        return scheduler.last_epoch

    assert (train(stops=True), train(stops=False)) == (0, 1)


def test_a_resumed_run_does_not_repeat_the_random_numbers_of_its_start():
    def first_numbers(state=None):
        model = small_model()
        averaging = alone(model, torch.optim.SGD(model.parameters()))
        if state is not None:
            averaging.load_state_dict(state | {"samples": 100})
        result = torch.rand(4).tolist(), averaging.state_dict()
        averaging.close()
        return result

    numbers, state = first_numbers()
    assert first_numbers()[0] == numbers != first_numbers(state)[0]


def test_a_checkpoint_is_sent_only_to_ranks_that_lack_an_identical_copy(tmp_path):
    for disk, text in (("a", "old"), ("b", "new"), ("c", "new"), ("d", "other")):
        (tmp_path / disk).mkdir()
        (tmp_path / disk / "checkpoint-7").write_text(text)
    network = ScriptedNetwork(5, deliver_at_once=True)

    def rank(r: int):
        disk, group = tmp_path / "abcde"[r], lasgd.RankGroup.from_transport(network.group(r))
        offer = (7 + bool(r), disk / "checkpoint-7") if r < 4 else None
        return transfer.wait_newest(group, offer, disk, LIMIT_S)

    paths = raise_any(wait_all([lambda r=r: rank(r) for r in range(5)]))
    assert [path.read_text() for path in paths] == ["new"] * 5
    assert [path.parent.name.startswith(".received-") for path in paths] == [
        True,
        False,
        False,
        True,
        True,
    ]


@also_on_devices()
def test_a_script_that_adds_a_parameter_group_during_the_run_resumes(tmp_path, caplog):
    def launch_unfreezing(stops: bool) -> list[torch.Tensor]:
        network = ScriptedNetwork(2, deliver_at_once=True)
        models = [small_model() for _ in range(2)]

        def rank(r: int) -> torch.Tensor:
            model = models[r]
            optimizer = torch.optim.AdamW(model[2].parameters(), lr=0.01)
            arguments = {
                "samples": 10**9,
                "batch_size": 1,
                "run": tmp_path / str(r),
                "group": network.group(r),
            }
            with lasgd.attach(model, optimizer, **arguments) as averaging:
                assert bool(optimizer.state) != stops
                optimizer.add_param_group({"params": model[0].parameters()})
                last_round = averaging.runtime.run_state.round + 10
                for seed in averaging.batches([r]):
                    train_step(model, optimizer, seed)
                    if averaging.runtime.run_state.round >= last_round:
                        averaging.stop(final_average=not stops)
            return values(model)

        return raise_any(wait_all([lambda: rank(0), lambda: rank(1)]))

    launch_unfreezing(stops=True)
    assert torch.equal(*launch_unfreezing(stops=False))
    assert "optimizer had more parameter groups in the checkpoint" in caplog.text


def test_resuming_with_another_learning_rate_is_reported(tmp_path, caplog):
    for lr in (0.1, 0.1, 0.2):
        assert "learning rates" not in caplog.text
        model = small_model()
        with alone(model, torch.optim.SGD(model.parameters(), lr=lr), run=tmp_path) as averaging:
            averaging.stop()
    assert "sets the learning rates 0.2, but the resumed run began with 0.1" in caplog.text
