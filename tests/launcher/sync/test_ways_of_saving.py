"""Real jobs whose programs or users have once lost a file, or found half of a checkpoint."""

import contextlib
import os
import signal
from pathlib import Path

import psutil
import pytest

from lasgd.launcher.sync.objects import ObjectStore
from lasgd.launcher.sync.state_file import read_state
from spot_jobs import PROGRAM, Job, files_of

pytestmark = [pytest.mark.processes, pytest.mark.posix, pytest.mark.slow]

CASES = str(Path(PROGRAM).with_name("spot_cases.py"))
RESIZING = "--machines=1:2"
START = r"START (\d+) \[(.*)\];"


@pytest.fixture
def create(tmp_path):
    """All jobs of a test use the same disks."""
    with contextlib.ExitStack() as stack:

        def create(options, case, *hosts):
            job = stack.enter_context(Job(tmp_path, options, [CASES, *case.split()]))
            job.start(*hosts)
            return job

        yield create


def wait_stored(job, host, path):
    """Waits until a host has all of a version with `path`."""
    store = ObjectStore(job.disk(host) / "out")

    def has_version():
        commits = [each for each in read_state(store).commits if path in each.manifest.listing]
        return any(not store.find_missing(each.objects) for each in commits)

    job.wait_until(has_version)


def stop_at(job, step):
    job.wait_until(lambda: job.find(f"STEP {step};"))
    job.processes[0].send_signal(signal.SIGINT)
    for host in job.processes:
        job.wait_exit(host)


def read_start(job, number=0, host=0):
    job.wait_until(lambda: len(job.find(START, host)) > number)
    step, names = job.find(START, host)[number]
    return int(step), names.replace("'", "")


def test_a_long_training_wins_against_a_machine_that_has_started_more_often(create, tmp_path):
    def swap_disks():
        for source, target in (("host0", "spare"), ("host1", "host0"), ("spare", "host1")):
            (tmp_path / source).rename(tmp_path / target)

    stop_at(create("--machines=2", "checkpoints", 0, 1), 30)
    stop_at(create("--machines=1", "checkpoints", 0), 105)
    longest = files_of(tmp_path / "host0" / "out")
    swap_disks()
    for _ in range(2):
        job = create("--machines=1", "checkpoints", 0)
        stop_at(job, read_start(job)[0] + 1)
    step, _ = read_start(create("--machines=2", "checkpoints", 0, 1))
    assert step >= 100 and files_of(tmp_path / "host0" / "out").items() >= longest.items()


def test_a_survivor_leaves_ordinary_files_and_brings_them_to_a_job_that_has_begun_afresh(create):
    job = create("--machines=2 --max-restarts=1", "checkpoints", 0, 1)
    wait_stored(job, 1, "ckpt-100/model")
    job.lose(0)
    job.wait_until(lambda: job.find("restarting all ranks", 1))
    job.notice(1)
    job.wait_exit(1)
    assert "ckpt-100/model" in files_of(job.disk(1) / "out")

    again = create(RESIZING, "checkpoints", 0)
    assert read_start(again)[0] == 0
    again.start(1)
    assert read_start(again, host=1)[0] >= 100


def test_a_folder_that_is_empty_on_one_machine_keeps_the_files_of_the_other(create):
    job = create("--machines=2", "empty_folder", 0, 1)
    job.finish()
    assert files_of(job.disk(0) / "out").keys() == {"samples/25", "samples/50", "samples/75"}


def test_an_object_that_a_power_loss_has_emptied_costs_no_checkpoint(create):
    job = create("--machines=1", "checkpoints", 0)
    wait_stored(job, 0, "ckpt-50/model")
    job.kill(0)
    for path in job.disk(0).glob("out/.lasgd-sync/objects/*"):
        os.truncate(path, 0)
    assert read_start(create("--machines=1", "checkpoints", 0))[0] >= 50


def test_a_first_save_that_is_cut_off_is_no_checkpoint(create):
    job = create("--machines=1", "first_save_cut", 0)
    job.wait_until(lambda: job.find("PAUSED") and any(job.disk(0).glob("out/*/state.msgpack")))
    job.kill(0)
    assert read_start(create("--machines=1", "first_save_cut", 0)) == (0, "")


@pytest.mark.parametrize(
    ("case", "path", "names"),
    [
        ("subprocess_saves", "ckpt-10", ""),
        ("thread_polls", "ckpt-10/optimizer", "model, optimizer"),
    ],
)
def test_a_notice_during_a_save_in_the_background_gives_the_previous_one(create, case, path, names):
    job = create(RESIZING, case, 0, 1)
    wait_stored(job, 0, path)
    job.wait_until(lambda: job.find("STEP 100;"))
    job.notice(1)
    assert read_start(job, 1) == (10, names)


@pytest.mark.smoke
def test_a_folder_that_rank_0_renames_has_the_shards_of_all_ranks(create):
    job = create("--machines=2", "renamed_folder", 0, 1)
    stop_at(job, 55)
    for host in (0, 1):
        shards = {f"ckpt-{step}/shard-{rank}" for step in (25, 50) for rank in (0, 1)}
        assert files_of(job.disk(host) / "out").keys() >= shards
        assert not (job.disk(host) / "out" / "tmp").exists()


def test_a_database_that_changes_in_every_step_does_not_block_the_checkpoints(create):
    job = create("--machines=1 --max-restarts=1", "database", 0)
    wait_stored(job, 0, "ckpt-100/model")
    job.kill_ranks(0)
    assert read_start(job, 1)[0] >= 100
    job.wait_until(lambda: job.find("DATABASE (.*)\n") == ["ok", "ok"])


def test_all_machines_get_the_files_of_a_save_long_before_the_end(create):
    job = create("--machines=2", "last_files", 0, 1)
    job.finish()
    for host in (0, 1):
        assert sorted(os.listdir(job.disk(host) / "out")) == ["best-0", "best-1"]


@pytest.mark.linux
def test_a_growing_log_is_not_sent_again_with_each_checkpoint(create):
    """The sender reads the log once for each snapshot, and would read it again to send it."""
    job = create("--machines=2", "growing_log", 0, 1)
    wait_stored(job, 1, "last")
    launcher = psutil.Process(job.processes[0].pid)

    def count_sent_bytes():
        counters = launcher.io_counters()
        return counters.read_chars - counters.write_chars

    earlier = count_sent_bytes()
    job.wait_next("STEP", count=150)
    assert count_sent_bytes() - earlier < 10**7


@pytest.mark.parametrize(("case", "is_best"), [("trainer", False), ("trainer best each", True)])
def test_trainer_finds_its_folder_and_loads_what_each_machine_has_saved(create, case, is_best):
    job = create("--machines=2", case, 0, 1)
    job.finish()
    assert [float(each) == 0 for each in job.find("FINAL (.*);", None)] == [is_best] * 2


def test_a_best_model_that_only_one_machine_has_stops_the_job_with_the_remedy(create):
    job = create("--machines=2", "trainer best", 0, 1)
    assert [job.wait_exit(0), job.wait_exit(1)] == [2, 2]
    assert "save_on_each_node=True" in job.output() and not job.find("FINAL", None)
