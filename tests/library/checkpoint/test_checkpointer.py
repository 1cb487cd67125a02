"""`lasgd.Checkpointer` in a user's training loop: saving, retention, choice of checkpoint, and
resharding.
"""

from __future__ import annotations

import subprocess
import sys
import threading
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

import lasgd
from attach_options import attach_arguments
from helpers import (
    LIMIT_S,
    alone,
    batch,
    complete_checkpoints,
    raise_any,
    small_model,
    train_step,
    values,
    wait_all,
)
from lasgd.library.checkpoint.stateful import RngState
from lasgd.library.checkpoint.storage import ShardStorage, load_shard
from lasgd.library.core.rank_counters import RankRequestFlags
from scripted_network import ScriptedNetwork
from simulated_devices import also_on_devices


class Rank:
    """The objects of one rank's training script."""

    def __init__(self, folder: Path, group: Any, **options: Any):
        self.model, self.warnings = small_model(), []
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.05, momentum=0.9)
        self.scheduler = torch.optim.lr_scheduler.MultiStepLR(self.optimizer, [5])
        options = {"samples": 10**9, "batch_size": 1, "timeout_s": LIMIT_S, **options}
        self.averaging = lasgd.attach(
            self.model, self.optimizer, group=group, **attach_arguments(**options)
        )
        self.recipe = {"wall_s": 0.0}
        objects = {
            name: getattr(self, name) for name in ("model", "optimizer", "scheduler", "recipe")
        }
        self.checkpointer = lasgd.Checkpointer(
            folder, self.averaging, objects, warn=self.warnings.append
        )

    def save(self, number: int) -> None:
        """Makes checkpoint `number` due, as a round would, and waits until it is written."""
        self.averaging.runtime.run_state.milestones.checkpoint = number
        self.checkpointer.save_if_due()
        written = threading.Event()
        self.checkpointer._saver._writer.submit(written.set)
        assert written.wait(LIMIT_S)
        self.checkpointer.save_if_due()


@pytest.fixture
def start(tmp_path):
    """Returns a function that attaches `world_size` ranks."""
    started: list[Rank] = []

    def attach(world_size: int = 2, folder: Path = tmp_path, **options: Any) -> list[Rank]:
        network = ScriptedNetwork(world_size, deliver_at_once=True)
        ranks = raise_any(
            wait_all(
                [lambda r=r: Rank(folder, network.group(r), **options) for r in range(world_size)]
            )
        )
        started.extend(ranks)
        return ranks

    yield attach
    for rank in started:
        rank.checkpointer.close()
        rank.averaging.close()


@pytest.fixture
def folder(tmp_path, start):
    """Checkpoints 1 to 3 of two ranks, of which rank 1 saved a round later."""
    for index, rank in enumerate(start()):
        for number in (1, 2, 3):
            rank.averaging.runtime.counters.samples = 100 * number + index
            run_state = rank.averaging.runtime.run_state
            run_state.round = run_state.elapsed_s = 10 * number + index
            run_state.milestones.evaluation, run_state.samples = number, 200 * number + 1
            rank.save(number)
    return tmp_path


def resume(ranks: list[Rank]) -> list[int]:
    """Resumes all ranks and returns the checkpoint number of each."""
    assert all(raise_any(wait_all([rank.checkpointer.resume for rank in ranks])))
    return [rank.averaging.runtime.loop_state.milestones.durable_checkpoint for rank in ranks]


def damage(folder: Path, number: int, index: int, how: str) -> None:
    storage = ShardStorage(folder, index, 2)
    shard, path = load_shard(storage.path(number)), storage.path(number)
    shard["averaging"]["is_recovering"] = how == "recovering"
    if how == "nan":
        shard["model"]["0.bias"][0] = torch.nan
    storage.save(number, shard)
    if how == "truncate":
        path.write_bytes(path.read_bytes()[:100])


def train(ranks: list[Rank], steps: int) -> list[tuple[bool, torch.Tensor]]:
    """Runs the documented loop and stops it early.

    Returns each rank's result of `resume` and its initial weights.
    """

    def loop(rank: Rank) -> tuple[bool, torch.Tensor]:
        with rank.checkpointer as checkpointer:
            result = checkpointer.resume(), values(rank.model)
            for step, _ in enumerate(rank.averaging.batches([batch(rank.averaging.rank)])):
                train_step(rank.model, rank.optimizer, seed=1000 * rank.averaging.rank + step)
                rank.scheduler.step()
                checkpointer.save_if_due()
                if step == steps:
                    rank.averaging.stop()
        return result

    return raise_any(wait_all([lambda rank=rank: loop(rank) for rank in ranks]))


def test_a_stopped_loop_resumes_with_the_same_and_then_another_number_of_ranks(start, tmp_path):
    assert [resumed for resumed, _ in train(start(), steps=10)] == [False, False]
    shards = [load_shard(ShardStorage(tmp_path, index, 2).path(1)) for index in range(2)]
    second = start()
    for rank, shard, (resumed, weights) in zip(
        second, shards, train(second, steps=10), strict=True
    ):
        assert resumed
        assert torch.equal(
            weights, torch.cat([tensor.flatten() for tensor in shard["model"].values()])
        )
        assert rank.scheduler.last_epoch == rank.averaging.runtime.counters.local_steps
    samples = sum(
        load_shard(ShardStorage(tmp_path, index, 2).path(2))["averaging"]["samples"]
        for index in range(2)
    )
    third = start(3)
    assert len({tuple(weights.tolist()) for _, weights in train(third, steps=10)}) == 1
    assert third[0].averaging.runtime.run_state.resumed_samples == samples
    assert complete_checkpoints(tmp_path) == [(2, 2), (3, 3)]


def test_all_ranks_resume_from_the_newest_checkpoint_with_the_same_run_state(start, folder):
    ranks = start()
    assert resume(ranks) == [3, 3]
    assert [rank.averaging.runtime.counters.samples for rank in ranks] == [300, 301]
    for state in (rank.averaging.runtime.run_state for rank in ranks):
        assert (state.samples, state.round, state.evaluation, state.elapsed_s) == (601, 31, 3, 31)
    assert ranks[0].warnings == []


def test_a_checkpoint_that_one_rank_cannot_read_is_skipped_by_all_and_not_overwritten(
    start, folder
):
    damage(folder, 3, 1, "truncate")
    damage(folder, 2, 0, "truncate")
    ranks = start()
    assert resume(ranks) == [1, 1]
    newest, older = ranks[0].warnings
    assert newest.startswith("checkpoint 3 was skipped: rank 1: ")
    assert f"{Path('000003', 'rank-1-of-2.pt')} cannot be read: truncated" in newest
    assert older.startswith("checkpoint 2 was skipped: rank 0: ")
    assert [number for number, _ in complete_checkpoints(folder)] == [1, 2, 3]
    assert [rank.averaging.checkpoint_due for rank in ranks] == [3, 3], (
        "the next checkpoint gets number 4"
    )


def test_resuming_from_another_folder_deletes_nothing_there(start, folder):
    damage(folder, 3, 1, "truncate")
    (rank,) = start(1, folder / "other")
    assert rank.checkpointer.resume(folder)
    assert len(complete_checkpoints(folder)) == 3


@pytest.mark.parametrize(
    ("how", "cause"), [("truncate", "1-of-2.pt cannot be read"), ("nan", "rank 1 held NaN")]
)
def test_without_a_usable_checkpoint_the_error_lists_every_cause(start, folder, how, cause):
    for number in (1, 2, 3):
        for index in (0, 1) if how == "nan" else (1,):
            damage(folder, number, index, how)
    with pytest.raises(
        lasgd.ConfigurationError, match=r"can be used by every rank: .*Start a new run"
    ) as caught:
        resume(start())
    assert str(caught.value).count(cause) == 3


@also_on_devices()
@pytest.mark.parametrize("world_size", [1, 2, 3])
def test_one_shard_is_enough_and_the_samples_of_the_others_stay_counted(start, folder, world_size):
    ShardStorage(folder, 1, 2).prune(keep=range(0))
    ranks = start(world_size)
    assert resume(ranks) == [3] * world_size
    assert [rank.averaging.runtime.run_state.samples for rank in ranks] == [601] * world_size
    assert "1 of their shards are missing" in ranks[0].warnings[0]


def test_a_checkpoint_with_an_unhealthy_rank_is_skipped_by_all(start, folder):
    damage(folder, 3, 0, "nan")
    damage(folder, 2, 1, "recovering")
    ranks = start()
    assert resume(ranks) == [1, 1]
    assert ranks[0].warnings == [
        "checkpoint 3 was skipped: rank 0 held NaN or Inf",
        "checkpoint 2 was skipped: rank 1 was recovering",
    ]


@pytest.mark.parametrize("world_size", [2, 1])
def test_without_a_healthy_checkpoint_the_newest_with_a_healthy_rank_is_used(
    start, folder, world_size
):
    for number in (1, 2, 3):
        damage(folder, number, 0, "nan")
    damage(folder, 3, 1, "nan")
    ranks = start(world_size)
    assert resume(ranks) == [2] * world_size
    assert ranks[0].warnings[0].startswith("checkpoint 3 was skipped: ")
    assert (
        ranks[0].warnings[1]
        == "checkpoint 2 was the best to resume from, although rank 0 held NaN or Inf"
    )


def test_fewer_ranks_also_skip_unhealthy_and_damaged_checkpoints(start, folder):
    damage(folder, 3, 1, "nan")
    damage(folder, 2, 1, "truncate")
    ranks = start(1)
    assert resume(ranks) == [1]
    assert ranks[0].warnings[0] == "checkpoint 3 was skipped: rank 1 held NaN or Inf"
    assert "rank-1-of-2.pt cannot be read: truncated" in ranks[0].warnings[1]


def test_added_ranks_resume_from_the_same_checkpoint(start, folder):
    ranks = start(4)
    assert resume(ranks) == [3] * 4
    assert ranks[0].warnings == ["checkpoint 3 was saved by 2 ranks"]


@also_on_devices()
def test_in_an_elastic_run_the_leader_saves_for_all_ranks_even_when_it_leaves(start, tmp_path):
    leader, follower = ranks = start()
    for rank in ranks:
        rank.averaging.runtime.group.is_elastic = True
        rank.averaging.runtime.run_state.samples = 50
    follower.save(1)
    assert (
        complete_checkpoints(tmp_path),
        follower.averaging.runtime.counters.saved_checkpoint,
    ) == ([], 1)
    leader.save(1)
    assert complete_checkpoints(tmp_path) == [(1, 1)]
    leader.averaging.runtime.run_state.samples = 70
    leader.averaging.runtime.counters.request(RankRequestFlags.LEAVING)
    leader.save(1)
    resumed = start(3)
    assert resume(resumed) == [1] * 3
    assert resumed[2].averaging.runtime.run_state.samples == 70


def test_independent_replicas_cannot_be_resharded(start, folder):
    with pytest.raises(
        lasgd.ConfigurationError, match="checkpoints of independent cannot be resharded"
    ):
        resume(start(1, algorithm="independent"))


def test_no_two_ranks_resume_with_the_same_random_state(start):
    (rank,) = start(1)
    rng = RngState(torch.device("cpu"), rank.averaging.runtime)
    rank.averaging.start()
    saved = rng.state_dict()
    assert [list(rng.reshard_state_dict([saved], index)) for index in (0, 1)] == [["cpu"], []]
    rank.averaging.stop()
    rank.averaging.runtime.wait_end()
    assert rng.state_dict() == {}, "the end of the run has given all ranks the same seed"


def test_the_generator_of_the_models_gpu_is_saved_and_restored(start, monkeypatch):
    (rank,) = start(1)
    rank.averaging.start()
    old_gpu, new_gpu = torch.device("cuda", 1), torch.device("cuda", 0)
    generators = {old_gpu: torch.tensor(7), new_gpu: torch.tensor(0)}
    monkeypatch.setattr(torch.cuda, "get_rng_state", generators.get)
    monkeypatch.setattr(
        torch.cuda, "set_rng_state", lambda state, device: generators.update({device: state})
    )
    saved = RngState(old_gpu, rank.averaging.runtime).state_dict()
    for device in (new_gpu, torch.device("cpu"), torch.device("mps")):
        RngState(device, rank.averaging.runtime).load_state_dict(saved)
    assert generators == {old_gpu: 7, new_gpu: 7}


@also_on_devices()
def test_a_checkpoint_with_nan_does_not_count_as_saved_and_keeps_the_older_ones(start, tmp_path):
    (rank,) = start(1)
    history = []
    for number, bias in enumerate([0.5, torch.nan, torch.nan, 0.5, 0.5], start=1):
        rank.model[0].bias.data.fill_(bias)
        # as a round would
        rank.averaging.runtime.run_state.milestones.durable_checkpoint = (
            rank.averaging.runtime.counters.saved_checkpoint
        )
        rank.save(number)
        history.append(
            (
                rank.averaging.runtime.counters.saved_checkpoint,
                [n for n, _ in complete_checkpoints(tmp_path)],
            )
        )
    assert history == [(1, [1]), (1, [1, 2]), (1, [1, 2, 3]), (4, [1, 2, 3, 4]), (5, [4, 5])]


@also_on_devices()
def test_a_busy_disk_neither_blocks_training_nor_sees_later_steps(start, tmp_path):
    (rank,) = start(1)
    disk_is_busy, disk_is_free = threading.Event(), threading.Event()
    rank.checkpointer._saver._writer.submit(lambda: (disk_is_busy.set(), disk_is_free.wait()))
    # or that job could free its place in the queue at any later time
    assert disk_is_busy.wait(LIMIT_S)
    for number in range(1, 7):
        rank.model[0].bias.data.fill_(number)
        rank.averaging.runtime.run_state.milestones.checkpoint = number
        rank.checkpointer.save_if_due()
    disk_is_free.set()
    rank.checkpointer.close()
    assert rank.warnings[-1].startswith("checkpoint 6 was skipped: the disk is still busy")
    assert load_shard(ShardStorage(tmp_path, 0, 1).path(1))["model"]["0.bias"].eq(1).all()


@pytest.mark.slow
@pytest.mark.processes
def test_the_checkpointer_needs_only_the_core_install():
    code = (
        "import sys; sys.modules.update(pydantic=None, safetensors=None, rich=None); from lasgd "
        "import Checkpointer"
    )
    subprocess.run([sys.executable, "-c", code], check=True, timeout=120)


@pytest.mark.parametrize("stopped_epoch", [0, 2])
def test_a_run_that_is_stopped_within_an_epoch_resumes_within_it(start, stopped_epoch):
    [rank] = start(1)
    rank.averaging.runtime.loop._epochs_done = stopped_epoch
    with rank.checkpointer:
        for _ in rank.averaging.epochs(3):
            for seed in rank.averaging.batches([0]):
                train_step(rank.model, rank.optimizer, seed)
                rank.checkpointer.save_if_due()
                rank.averaging.stop()
                assert rank.averaging.runtime.workers.communicator.ended.wait(LIMIT_S)
            rank.scheduler.step()
    [resumed] = start(1)
    assert resumed.checkpointer.resume()
    assert (next(resumed.averaging.epochs(3)), resumed.scheduler.last_epoch) == (stopped_epoch, 0)


def test_a_state_saved_after_an_interrupted_last_epoch_still_trains(start):
    [rank] = start(1)
    rank.averaging.load_state_dict(rank.averaging.state_dict() | {"epochs_done": 3})
    assert list(rank.averaging.epochs(3)) == [2]


def test_a_model_with_an_infinite_mask_resumes(tmp_path):
    for resumes in (False, True):
        model = small_model()
        model.register_buffer("mask", torch.tensor([0.0, -torch.inf]))
        averaging = alone(model, torch.optim.SGD(model.parameters()))
        with lasgd.Checkpointer(tmp_path, averaging, {"model": model}) as checkpointer:
            assert checkpointer.resume() == resumes
            averaging.runtime.run_state.milestones.checkpoint = 1
        averaging.close()


def test_numpy_scalars_are_saved_and_a_state_that_could_not_be_loaded_is_reported_when_saving(
    start,
):
    [rank] = start(1)
    rank.optimizer.param_groups[0]["lr"] = np.float64(0.25)
    rank.save(1)
    rank.optimizer.param_groups[0]["schedule"] = np.ones(3)
    rank.save(2)
    assert len(rank.warnings) == 1 and "numpy.ndarray" in rank.warnings[0]
    [resumed] = start(1)
    assert resume([resumed]) == [1] and resumed.optimizer.param_groups[0]["lr"] == 0.25


def test_a_new_run_does_not_mix_its_checkpoints_with_those_of_an_earlier_one(folder, start):
    with pytest.raises(lasgd.ConfigurationError, match="checkpoints of an earlier run"):
        start()[0].checkpointer.save_if_due()


def test_a_mistyped_folder_and_an_object_without_state_are_refused(start, tmp_path):
    [rank] = start(1)
    with pytest.raises(lasgd.ConfigurationError, match="typo has no checkpoint"):
        rank.checkpointer.resume(tmp_path / "typo")
    with pytest.raises(lasgd.ConfigurationError, match="'step' needs the methods"):
        lasgd.Checkpointer(tmp_path, rank.averaging, {"model": rank.model, "step": 3})


@pytest.mark.parametrize("is_first_fused", [True, False])
def test_a_machine_with_other_kernels_and_loss_scaling_resumes(is_first_fused, tmp_path):
    def launch(has_gpu_settings: bool) -> torch.optim.Optimizer:
        model = small_model()
        optimizer = torch.optim.AdamW(model.parameters(), fused=has_gpu_settings)
        scaler = torch.GradScaler("cpu", enabled=has_gpu_settings)
        objects = {"model": model, "optimizer": optimizer, "scaler": scaler}
        with (
            alone(model, optimizer) as averaging,
            lasgd.Checkpointer(tmp_path, averaging, objects) as checkpointer,
        ):
            checkpointer.resume()
            for seed in averaging.batches([0]):
                train_step(model, optimizer, seed)
                averaging.stop()
        return optimizer

    def steps(optimizer: torch.optim.Optimizer) -> float:
        return float(next(iter(optimizer.state.values()))["step"])

    first = launch(is_first_fused)
    second = launch(not is_first_fused)
    assert second.param_groups[0]["fused"] is not is_first_fused
    assert steps(second) > steps(first)
