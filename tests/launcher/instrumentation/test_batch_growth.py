"""A rank with a fixed number of batches enlarges them until the ranks cover the epoch together."""

from __future__ import annotations

import pytest
import torch
from torch.utils.data import DataLoader

from lasgd.launcher.instrumentation.batch_growth import UPDATE_INTERVAL_STEPS, BatchGrowth
from lasgd.launcher.instrumentation.length_use import is_called_by_for_loop
from lasgd.launcher.instrumentation.loaders import LoaderInfo
from lasgd.launcher.instrumentation.memory_headroom import memory_headroom
from lasgd.library.core.sample_schedule import SampleSchedule
from lasgd.library.system import host_memory

BATCHES = 200


def train_epoch(
    other_speed: float, batch_size: int = 16, headroom: float = 10, backlog: int = 0
) -> tuple[float, list[int]]:
    """Returns the coverage and the batch sizes of a rank of speed 1 with half of the epoch."""
    samples = 2 * BATCHES * batch_size
    growth = BatchGrowth(0, batch_size, 0.5, lambda: headroom)
    sizes = []
    for step in range(BATCHES):
        if step and step % UPDATE_INTERVAL_STEPS == 0:
            speeds = {0: (growth.size, float(growth.size))}
            if other_speed:
                speeds[1] = (batch_size, batch_size / other_speed)
            schedule = SampleSchedule((samples, 0), (samples, 1), None, speeds)
            trained = round(sum(sizes) * (1 + other_speed))
            growth.update(schedule, samples + backlog - trained, BATCHES - step)
        sizes.append(growth.size)
    return sum(sizes) * (1 + other_speed) / samples, sizes


@pytest.mark.parametrize("batch_size", [3, 16, 100])
@pytest.mark.parametrize("other_speed", [0.1, 1 / 3, 0.7])
def test_larger_batches_make_up_for_a_slow_rank(other_speed, batch_size):
    coverage, sizes = train_epoch(other_speed, batch_size)
    assert coverage == pytest.approx(1, abs=0.01)
    assert len(set(sizes)) <= 4
    assert batch_size % 2 or not any(size % 2 for size in sizes)


def test_a_rank_whose_only_peer_is_lost_takes_the_joint_batch():
    assert set(train_epoch(0)[1]) == {16, 32}


@pytest.mark.parametrize("other_speed", [0.9, 1, 3])
def test_batches_keep_their_size_unless_the_others_are_clearly_slower(other_speed):
    # The backlog is that of a program that has skipped most of its earlier epochs.
    assert set(train_epoch(other_speed, backlog=10**6)[1]) == {16}


@pytest.mark.parametrize(("headroom", "largest"), [(0.9, 16), (1.1, 16), (1.3, 20)])
def test_batches_grow_only_as_far_as_memory_allows(headroom, largest):
    assert max(train_epoch(0, headroom=headroom)[1]) == largest


def test_a_nearly_full_gpu_limits_the_headroom(monkeypatch):
    monkeypatch.setattr(host_memory, "available_bytes", lambda: 2**50)
    monkeypatch.setattr(torch.cuda, "mem_get_info", lambda device: (40, 120))
    monkeypatch.setattr(torch.cuda, "memory_reserved", lambda device: 60)
    monkeypatch.setattr(torch.cuda, "max_memory_reserved", lambda device: 80)
    monkeypatch.setattr(torch.cuda, "max_memory_allocated", lambda device: 70)
    assert memory_headroom(torch.device("cuda", 0)) == 90 / 80


@pytest.mark.linux
def test_the_page_cache_of_a_container_counts_as_available(monkeypatch, tmp_path):
    (tmp_path / "memory.max").write_text("1000\n")
    (tmp_path / "memory.current").write_text("990\n")
    (tmp_path / "memory.stat").write_text("anon 690\nactive_file 100\ninactive_file 200\n")
    monkeypatch.setattr(host_memory, "CGROUP", tmp_path)
    assert host_memory.available_bytes() == 310


@pytest.mark.parametrize(
    ("options", "accepts"),
    [({"batch_size": 4}, True), ({"batch_size": 4, "drop_last": True}, False), ({}, False)],
)
def test_loaders_that_may_rely_on_their_batch_size_keep_it(options, accepts):
    loader = DataLoader(list(range(40)), **options)
    assert LoaderInfo(loader, loader.batch_sampler).accepts_other_sizes is accepts


def test_a_batch_that_begins_like_an_ordinary_one_has_all_its_samples():
    loader = DataLoader(list(range(40)), 4)
    info = LoaderInfo(loader, loader.batch_sampler)
    assert info.batch_at(((4, 8), (20, 22)), 40, seed=0) == [4, 5, 6, 7, 20, 21]


def test_a_for_loop_is_told_from_a_call_of_next_through_wrappers():
    def batches():
        yield is_called_by_for_loop()

    def prefetch(iterator):
        yield next(iterator)

    answers = [next(prefetch(batches()))]
    for _, answer in enumerate(prefetch(batches())):
        answers.append(answer)
    assert answers == [False, True]
