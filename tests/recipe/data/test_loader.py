import multiprocessing
import os
import select
import signal
import threading
from contextlib import closing
from itertools import count
from multiprocessing.connection import wait
from types import SimpleNamespace

import pytest
import torch

from helpers import needs_torch
from lasgd.library.common.errors import DataError
from lasgd.recipe.data import loader
from lasgd.recipe.data.batches import Batch, TrainingLoader
from lasgd.recipe.data.dataset import DIGITS, open_data
from lasgd.recipe.data.loader import RestartingDataLoader
from portable_processes import KILLED, kill_as_the_task_manager_does

pytestmark = pytest.mark.processes


class Squares:
    def __getitem__(self, key: int) -> int | DataError:
        return DataError("no square for 13") if key == 13 else key * key


class Large:
    """More than a pipe takes at once."""

    def __getitem__(self, key: int) -> bytes:
        return bytes([key]) * 2**20


class Deadly(Squares):
    def __getitem__(self, key: int) -> int | DataError:
        if key == 13:
            kill_as_the_task_manager_does(os.getpid())
        return super().__getitem__(key)


class Pids:
    def __getitem__(self, key: int) -> tuple[int, int]:
        return os.getpid(), torch.get_num_threads()


_other_children: set[multiprocessing.Process] = set()


@pytest.fixture(autouse=True)
def ignore_other_children() -> None:
    """Keeps the processes that earlier tests have left from counting as workers."""
    _other_children.update(multiprocessing.active_children())


def workers_alive() -> list[int]:
    children = multiprocessing.active_children()
    return [child.pid for child in children if child not in _other_children]


@pytest.mark.parametrize("number", [0, 1, 3])
def test_results_come_in_order_whatever_the_number_of_workers(number):
    with RestartingDataLoader(Squares(), range(10), number) as results:
        assert list(results) == [key * key for key in range(10)]


def test_work_is_done_by_processes_of_one_thread_each():
    with RestartingDataLoader(Pids(), range(20), 2) as results:
        seen = set(map(tuple, results))
    assert {threads for _, threads in seen} == {1}
    assert os.getpid() not in {pid for pid, _ in seen}


@pytest.mark.parametrize("workers", [0, 2])
def test_an_error_of_the_source_arrives_unchanged_and_in_order(workers):
    results = RestartingDataLoader(Squares(), count(11), workers)
    assert [next(results), next(results)] == [121, 144]
    with pytest.raises(DataError, match=r"^no square for 13$"):
        next(results)
    assert not workers_alive()


@pytest.mark.parametrize("error", [ValueError, KeyboardInterrupt])
def test_no_worker_outlives_a_block_that_fails(error):
    with pytest.raises(error), RestartingDataLoader(Squares(), count(20), 2) as results:
        next(results)
        assert len(workers_alive()) == 2
        raise error
    assert not workers_alive()


def test_closing_twice_is_harmless_and_ends_the_iteration():
    results = RestartingDataLoader(Squares(), count(20), 1)
    next(results)
    results.close()
    results.close()
    assert list(results) == []
    assert not workers_alive()


@pytest.mark.posix
def test_workers_leave_ctrl_c_to_the_main_process():
    with RestartingDataLoader(Squares(), count(20), 2, prefetch=2) as results:
        # before the first result: perhaps before their first instruction, too
        for pid in workers_alive():
            os.kill(pid, signal.SIGINT)
        assert [next(results) for _ in range(20)] == [key * key for key in range(20, 40)]
        for pid in workers_alive():
            os.kill(pid, signal.SIGINT)
        assert [next(results) for _ in range(20)] == [key * key for key in range(40, 60)]


@pytest.fixture
def fake_accelerator(monkeypatch):
    """Makes the DataLoader run its pinning thread without a GPU."""
    monkeypatch.setattr(torch.accelerator, "is_available", lambda: True)
    monkeypatch.setattr(torch.accelerator, "current_device_index", lambda: 0)
    monkeypatch.setattr(torch.accelerator, "set_device_index", lambda index: None)


@needs_torch("2.7", "DataLoader does not ask the faked torch.accelerator")
def test_batches_are_pinned_before_they_are_requested(fake_accelerator, monkeypatch):
    pinned = threading.Semaphore(0)
    monkeypatch.setattr(
        torch.Tensor, "pin_memory", lambda tensor: pinned.release() or tensor.clone()
    )
    data, options = open_data("digits"), {"seed": 0, "batch_size": 4}
    with closing(TrainingLoader(data, workers=1, pin_memory=True, **options)) as loader:
        batch, expected = next(iter(loader)), next(iter(TrainingLoader(data, **options)))
        # pixels and labels of two more batches
        assert all(pinned.acquire(timeout=30) for _ in range(6))
        thread = loader.pool.loader._iterator._pin_memory_thread
    assert torch.equal(batch.pixels, expected.pixels) and torch.equal(batch.labels, expected.labels)
    assert not thread.is_alive() and not workers_alive()


@pytest.mark.linux  # /dev/shm
@pytest.mark.parametrize("free_bytes", [0, 2**30])
def test_large_batches_arrive_unchanged_even_if_shared_memory_is_full(monkeypatch, free_bytes):
    monkeypatch.setattr("shutil.disk_usage", lambda path: SimpleNamespace(free=free_bytes))
    pixels = torch.randint(256, (8, 224, 224, 3), dtype=torch.uint8).permute(0, 3, 1, 2)
    [batch] = RestartingDataLoader([Batch(pixels, torch.arange(8), 0, (), DIGITS)], [0], 1)
    assert torch.equal(batch.pixels, pixels) and batch.pixels.stride() == pixels.stride()
    assert batch.pixels.is_shared() == bool(free_bytes)


@pytest.mark.parametrize("pin_memory", [False, True])
@pytest.mark.parametrize("source", [Squares(), Large()])
def test_a_killed_worker_is_restarted_and_no_item_is_lost(
    source, pin_memory, fake_accelerator, capfd
):
    notes: list[str] = []
    with RestartingDataLoader(source, range(20, 40), 2, 2, pin_memory, notes.append) as results:
        seen = [next(results)]
        worker = results._iterator._workers[0]
        # With large items, the pipe now contains part of one.
        kill_as_the_task_manager_does(worker.pid)
        assert wait([worker.sentinel], 30)  # SIGCHLD must not raise here
        seen += results
    assert capfd.readouterr().err == ""
    assert seen == [source[key] for key in range(20, 40)]
    assert notes == [f"a data loader worker {KILLED}; it was restarted and no sample was lost"]
    assert not workers_alive()


@pytest.mark.posix
@pytest.mark.slow
def test_a_worker_that_is_stuck_is_replaced_too(monkeypatch):
    monkeypatch.setattr(loader, "STALL_TIMEOUT_S", 3.0)
    notes: list[str] = []
    with RestartingDataLoader(
        Squares(), range(10), workers=1, prefetch=1, note=notes.append
    ) as results:
        seen = [next(results)]
        os.kill(workers_alive()[0], signal.SIGSTOP)
        seen += results
    assert seen == [key * key for key in range(10)]
    assert notes


def test_workers_that_die_again_and_again_end_with_an_error():
    notes: list[str] = []
    results = RestartingDataLoader(Deadly(), count(11), 1, prefetch=1, note=notes.append)
    assert [next(results), next(results)] == [121, 144]
    with pytest.raises(
        DataError,
        match=rf"workers failed 3 times in a row; .* {KILLED}.* too little memory .*--workers",
    ):
        next(results)
    assert not workers_alive()


def test_an_exception_in_a_worker_is_raised_in_the_main_process():
    with pytest.raises(IndexError, match="range object index out of range"):
        next(RestartingDataLoader(range(3), [7], 1))
    assert not workers_alive()


@pytest.mark.posix
def test_the_training_s_generator_and_signals_are_left_alone():
    def signals() -> tuple:
        # every DataLoader installs a handler for it
        numbers = signal.valid_signals() - {signal.SIGCHLD}
        return *map(signal.getsignal, numbers), signal.pthread_sigmask(signal.SIG_BLOCK, [])

    torch.manual_seed(0)
    before = torch.get_rng_state(), signals()
    with RestartingDataLoader(Squares(), count(20), 1) as results:
        next(results)
        assert torch.equal(torch.get_rng_state(), before[0])
        assert signals() == before[1]


@pytest.mark.skipif(not hasattr(os, "pidfd_open"), reason="needs Linux")
def test_workers_die_with_a_main_process_that_is_killed():
    context = multiprocessing.get_context("fork")
    receiver, sender = context.Pipe(duplex=False)
    main = context.Process(target=_start_workers_and_wait, args=(sender,))
    main.start()
    watched = [os.pidfd_open(pid) for pid in receiver.recv()]
    main.kill()
    main.join(10)
    for worker in watched:
        assert select.select([worker], [], [], 3) == ([worker], [], []), "a worker lives on"
        os.close(worker)


def _start_workers_and_wait(sender) -> None:
    results = RestartingDataLoader(Squares(), count(20), 2)
    next(results)
    sender.send(workers_alive())
    signal.pause()
