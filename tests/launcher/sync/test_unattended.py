"""Jobs under `lasgd run --sync` with real launchers on loopback, whose machines come and go."""

import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys

import pytest

from spot_jobs import PROGRAM, Job, files_of, run_schedule

pytestmark = [pytest.mark.processes, pytest.mark.posix, pytest.mark.slow]


@pytest.fixture
def create(tmp_path):
    with contextlib.ExitStack() as stack:

        def create(options, arguments="--light", **more):
            return stack.enter_context(
                Job(tmp_path, options, [PROGRAM, *arguments.split()], **more)
            )

        yield create


def wait_copied(job, host):
    """Waits until a host has the model of some checkpoint in its store."""
    objects = job.disk(host) / "out" / ".lasgd-sync" / "objects"

    def has_model():
        with contextlib.suppress(OSError):
            return sum(path.stat().st_size > 10**5 for path in objects.iterdir()) >= 4

    job.wait_until(has_model)


@pytest.mark.smoke
@pytest.mark.parametrize("host", [0, 1])
def test_a_machine_is_lost_with_its_disk_and_its_replacement_continues(create, host):
    job = create("--machines=2 --max-restarts=1")
    job.start(0, 1)
    wait_copied(job, 1)
    job.lose(host)
    job.start(host)
    assert int(job.wait_next(r"LOADED (\d+)", host)) >= 30
    job.finish()
    assert files_of(job.disk(0) / "out") == files_of(job.disk(1) / "out")
    assert not (job.disk(host) / "out" / ".lasgd-sync" / "objects").exists()
    assert os.listdir(job.disk(host)) == ["out"]
    assert job.output().endswith("1 lost machine\n") and "in 2 starts" in job.output()


@pytest.mark.smoke
@pytest.mark.parametrize("host", [0, 1])
def test_after_a_notice_all_ranks_save_at_one_step_and_the_job_goes_on_from_it(create, host):
    job = create("--machines=1:2", "--light --saves-on-signal --interval=100000")
    job.start(0, 1)
    job.wait_next("STEP")
    job.notice(host)
    assert job.wait_exit(host) == 143
    job.lose(host)
    if host == 0:
        job.start(0)
    job.wait_until(lambda: len(job.find("LOADED")) == 2)
    assert job.find(r"LOADED (\d+)")[1] == job.find(r"SAVED (\d+)")[0]
    assert ("unchanged" if host == 0 else "0.5 times that of the previous") in job.output()


@pytest.mark.smoke
def test_a_further_machine_is_admitted_after_a_checkpoint_and_its_old_files_are_set_aside(create):
    job = create("--machines=2:3", "--light --interval=150")
    job.start(0, 1)
    job.wait_next("STEP")
    old = job.disk(2) / "out" / "checkpoint-999999"
    old.mkdir(parents=True)
    (old / "model").write_text("of another job")
    job.start(2)
    loaded = int(job.wait_next(r"LOADED (\d+) on 3"))
    assert loaded == int(job.find(r"SAVED (\d+)")[-1])
    assert job.find("restarting all ranks.*") == ["restarting all ranks"]  # none is spent
    job.finish()
    assert [path.read_text() for path in old.parent.glob(".lasgd-sync/set-aside/*/*9/model")] == [
        "of another job"
    ]


def test_ctrl_c_ends_all_machines_and_the_next_command_continues_with_the_edits_of_the_user(create):
    job = create("--machines=2 --max-restarts=5")
    job.start(0, 1)
    job.wait_next("SAVED", count=2)
    job.processes[1].send_signal(signal.SIGINT)
    assert [job.wait_exit(0), job.wait_exit(1)] == [130, 130]
    *_, older, newest = sorted(job.disk(0).glob("out/checkpoint-*"))
    shutil.rmtree(newest)
    job.start(0, 1)
    assert int(job.wait_next(r"LOADED (\d+)")) == int(older.name[-6:])


@pytest.mark.parametrize("host", [0, 1])
def test_ctrl_c_ends_all_machines_that_wait_for_a_replacement(create, host):
    job = create("--machines=3 --max-restarts=5")
    job.start(0, 1, 2)
    job.wait_next("STEP")
    job.lose(2)
    job.wait_next("waiting for up to", host)
    job.processes[host].send_signal(signal.SIGINT)
    assert [job.wait_exit(0), job.wait_exit(1)] == [130, 130]


def test_a_failure_that_repeats_without_a_checkpoint_ends_the_job_with_its_cause(create):
    job = create("--machines=2 --max-restarts=20", "--light --fails-at=50")
    job.start(0, 1)
    assert [job.wait_exit(0), job.wait_exit(1)] == [7, 7]
    assert "exited with code 7. That has happened 3 times" in job.output().splitlines()[-1]


@pytest.mark.smoke
def test_sync_on_only_one_machine_is_refused(create):
    job = create("--machines=2 --sync=out", sync="")
    job.start(0, 1)
    assert [job.wait_exit(0), job.wait_exit(1)] == [2, 2]
    assert "differ in --sync. Give it to all" in job.output(1) and os.listdir(job.disk(0)) == []


def test_a_folder_that_the_machines_share_already_is_refused(create, tmp_path):
    job = create("--machines=2", sync=f"--sync={tmp_path / 'shared'}")
    job.start(0, 1)
    assert [job.wait_exit(0), job.wait_exit(1)] == [2, 2]
    assert "already. Remove --sync" in job.output()


def test_a_full_disk_on_a_receiver_costs_one_warning_and_no_training(create):
    job = create("--machines=2 --max-restarts=1", "--light --bytes=3000000")
    folder = job.disk(1) / "out"
    folder.mkdir()
    mount = ["mount", "-t", "tmpfs", "-o", "size=4m", "none", folder]
    if not shutil.which("mount") or subprocess.run(mount, capture_output=True).returncode:
        pytest.skip("needs root, to mount a small disk")
    try:
        job.start(0, 1)
        job.wait_next("SAVED", count=4)
        job.finish()
        assert len(job.find("No space left", 1)) == 1 and len(job.find("LOADED")) == 1
        assert len(list(job.disk(0).glob("out/checkpoint-*/random-1"))) == 2
    finally:
        subprocess.run(["umount", "--lazy", folder], check=True)


def test_the_run_folder_shows_one_job_whose_steps_never_go_back(create):
    job = create("--machines=2 --max-restarts=2", "--interval=100")
    job.environment |= {"LASGD_RUN": "run", "LASGD_TRACKERS": ""}
    job.start(0, 1)
    job.wait_next("SAVED")
    command = [sys.executable, "-m", "lasgd", "watch", job.disk(0) / "run"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as watch:
        job.wait_next("STEP", count=3)
        job.kill_ranks(1)
        job.wait_next("LOADED")
        job.finish()
        shown = watch.communicate(timeout=60)[0]
    assert watch.returncode == 0 and "was killed by SIGKILL" in shown and "in 2 starts" in shown
    lines = (job.disk(0) / "run" / "progress.jsonl").read_text().splitlines()
    steps = [json.loads(line)["steps"] for line in lines]
    assert steps == sorted(steps) and steps[-1] > 200


@pytest.mark.parametrize("seed", range(6))
def test_random_faults_never_load_a_damaged_checkpoint_or_lose_a_file(seed, tmp_path):
    assert len(run_schedule(seed, tmp_path, is_light=True)["events"]) == 3
