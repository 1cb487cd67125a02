"""What a rank shows to its launcher, and where it follows a request to stop."""

import queue
import signal
import threading
import time
import types
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest

from lasgd.launcher.ddp import step_boundaries
from lasgd.launcher.ddp.step_boundaries import BackgroundWork, StepBoundaries
from lasgd.launcher.processes.progress_file import ProgressFile, StopRequest
from lasgd.system.threads import read_other_frames


def optimizer():
    return types.SimpleNamespace(param_groups=[])


def wait_until(is_true):
    deadline_s = time.perf_counter() + 30
    while not is_true():
        assert time.perf_counter() < deadline_s
        time.sleep(0.001)


@pytest.fixture
def file(tmp_path, monkeypatch):
    monkeypatch.setattr(step_boundaries, "_count_passes", lambda: 0)
    return ProgressFile.create(tmp_path / "progress")


def test_two_optimizers_take_one_step_and_a_later_process_counts_on(file):
    for expected in (3, 6):
        boundaries = StepBoundaries(file, 1)
        for each in 3 * [optimizer(), optimizer()]:
            boundaries.before_step(each)
        assert file.read_progress().position == expected


def test_a_rank_signals_itself_once_at_its_first_step_after_the_agreed_position(file, monkeypatch):
    signals = []
    monkeypatch.setattr(step_boundaries, "send_signal", lambda _, signum: signals.append(signum))
    monkeypatch.setattr(BackgroundWork, "is_active", lambda _: False)
    file.write_request(StopRequest(signal.SIGTERM, 2))
    boundaries = StepBoundaries(file, 1)
    for each in 5 * [optimizer()]:
        boundaries.before_step(each)
    assert signals == [signal.SIGTERM] and file.read_progress().stopped == 3


@pytest.mark.parametrize("kind", ["new thread", "pool", "queue"])
def test_a_thread_is_at_work_from_getting_a_job_until_it_has_finished_it(kind):
    has_begun, lock, jobs = threading.Event(), threading.Lock(), queue.Queue()

    def save():
        has_begun.set()
        lock.acquire(timeout=30)

    def serve():
        while job := jobs.get():
            job()

    lock.acquire()
    server = threading.Thread(target=serve, daemon=True)
    server.start()
    with ThreadPoolExecutor(1) as pool:
        pool.submit(int).result()
        wait_until(lambda: step_boundaries._waits_for_job(read_other_frames()[server]))
        work = BackgroundWork()
        wait_until(lambda: not work.is_active())
        if kind == "new thread":
            threading.Thread(target=save, daemon=True).start()
        else:
            (pool.submit if kind == "pool" else jobs.put)(save)
        has_begun.wait(30)
        wait_until(work.is_active)
        lock.release()
        wait_until(lambda: not work.is_active())
    jobs.put(None)
    server.join()


def test_a_thread_that_polls_is_at_work_while_it_is_not_where_it_was_at_the_first_step():
    has_job, has_saved, has_ended = (threading.Event() for _ in range(3))

    def poll():
        while not has_ended.is_set():
            if has_job.wait(30):
                has_job.clear()
                has_saved.wait(30)  # as between two files

    thread = threading.Thread(target=poll, daemon=True)
    thread.start()
    wait_until(lambda: has_job._cond._waiters)
    work = BackgroundWork()
    wait_until(lambda: not work.is_active())
    has_job.set()
    wait_until(lambda: has_saved._cond._waiters)
    assert work.is_active()
    has_ended.set()
    has_saved.set()
    thread.join()


def test_a_process_that_the_rank_has_started_is_at_work_until_it_exits(monkeypatch):
    monkeypatch.setattr(step_boundaries, "read_other_frames", dict)
    codes = [0, None]
    work = BackgroundWork()
    work.processes[mock.Mock(poll=codes.pop)] = time.perf_counter()
    assert [work.is_active(), work.is_active()] == [True, False]
