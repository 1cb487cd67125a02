"""Real jobs that change their size, drop a machine, or lose their first one."""

import contextlib
import json
import shlex
import subprocess
import sys

import pytest

pytest.importorskip("fcntl", reason="the benchmarks need Linux")

from ddp import resizing
from ddp.hosts import UNLIMITED
from ddp.spot import hosted
from lasgd.lab.emulation.network_namespaces import namespaces_unavailable_reason
from program_runs import OFFLINE
from spot_jobs import PROGRAM, Job

pytestmark = [pytest.mark.processes, pytest.mark.linux, pytest.mark.slow, pytest.mark.timeout(400)]

LIGHT = [PROGRAM, "--light"]
NEEDS_DATA = ["sh", "-c", f"cat data.txt && exec {shlex.join([sys.executable, *LIGHT])}"]


@pytest.fixture
def create(tmp_path):
    with contextlib.ExitStack() as stack:
        yield lambda options, command=LIGHT: stack.enter_context(Job(tmp_path, options, command))


def read_job(job, host=0):
    """Returns what `lasgd watch` knows about the job."""
    with contextlib.suppress(OSError):
        return json.loads((job.disk(host) / "run" / "job-status.json").read_text())
    return {}


def wait_checkpoint(job, host=0):
    """Returns the step of the next save, once later saves have given it the time to be copied."""
    step = int(job.wait_next(r"SAVED (\d+)", host))
    job.wait_next("SAVED", host, count=3)
    return step


def test_a_machine_joins_an_epoch_of_trainer_and_every_sample_is_seen_once(create):
    pytest.importorskip("transformers")
    steps = 200
    job = create("--machines=1:2", resizing.command(steps, seed=0, padding_s=0.02))
    job.environment |= OFFLINE
    job.start(0)
    job.wait_next(r"PASS \[30,")
    job.start(1)
    resizing.read_loss(job, hosts=2)
    assert job.find(r"LOADED \d+ on (\d)") == ["1", "2"]
    samples = [sample for _, _, own in resizing.read_passes(job) for sample in own]
    assert sorted(samples) == list(range(steps * resizing.BATCH_SIZE * resizing.HOSTS))


def test_a_machine_without_the_data_joins_and_the_job_goes_on_without_it(create):
    job = create("--machines=1:3 --max-restarts=20", NEEDS_DATA)
    (job.disk(0) / "data.txt").touch()
    job.start(0)
    saved = wait_checkpoint(job)
    job.start(1)
    assert job.wait_exit(1) == 1 and "is dropped" in job.output(1).splitlines()[-1]
    job.finish()
    assert int(job.find(r"LOADED (\d+) on 1")[-1]) > saved


@pytest.mark.smoke
def test_a_first_machine_without_the_data_is_dropped_and_still_connects_the_others(create):
    job = create("--machines=2:3", NEEDS_DATA)
    for host in (1, 2):
        (job.disk(host) / "data.txt").touch()
    job.start(0, 1, 2)
    job.wait_until(lambda: job.find("SAVED", None))
    (job.folder / "finish").touch()
    assert [job.wait_exit(host) for host in range(3)] == [1, 0, 0], job.describe()


@pytest.mark.smoke
def test_a_lone_survivor_goes_on_and_gives_the_job_back_to_a_repeated_first_machine(create):
    job = create("--machines=1:2 --timeout=5")
    job.start(0, 1)
    saved = wait_checkpoint(job)
    job.lose(0)
    assert int(job.wait_next(r"LOADED (\d+) on 1", host=1)) >= saved
    saved = int(job.wait_next(r"SAVED (\d+)", host=1))
    job.start(0)
    step, machines = job.wait_next(r"LOADED (\d+) on (\d)")
    assert int(step) >= saved and machines == "2"
    job.finish()


def test_a_survivor_finishes_if_the_first_machine_never_returns(create):
    job = create("--machines=1:2 --timeout=5")
    job.start(0, 1)
    saved = wait_checkpoint(job)
    job.lose(0)
    assert int(job.wait_next(r"LOADED (\d+) on 1", host=1)) >= saved
    job.finish()


def test_the_survivors_go_on_together_and_outlast_their_new_first_machine(create):
    job = create("--machines=1:3 --timeout=5")
    job.start(0, 1, 2)
    saved = wait_checkpoint(job)
    job.lose(0)
    assert int(job.wait_next(r"LOADED (\d+) on 2", host=1)) >= saved
    job.wait_until(lambda: job.find("SAVED", 1) or job.find("SAVED", 2))
    successor, other = (1, 2) if job.find("SAVED", 1) else (2, 1)
    saved = wait_checkpoint(job, successor)
    job.lose(successor)
    assert int(job.wait_next(r"LOADED (\d+) on 1", other)) >= saved
    job.finish()


def test_both_halves_of_a_partition_go_on_and_the_longer_training_wins():
    if reason := namespaces_unavailable_reason():
        pytest.skip(reason)
    with hosted(2, UNLIMITED, "--machines=1:2 --timeout=5", [PROGRAM]) as job:

        def change_route(action):
            route = ["ip", "route", action, "blackhole", job.network.rank_address(0)]
            subprocess.run([*job.network.command_prefix(1), *route], check=True)

        job.start(0, 1)
        wait_checkpoint(job)
        change_route("add")
        job.wait_until(lambda: all(job.find(r"LOADED \d+ on 1", host) for host in (0, 1)))
        longest = max(wait_checkpoint(job, host) for host in (0, 1))
        change_route("delete")
        assert int(job.wait_next(r"LOADED (\d+) on 2")) >= longest
        job.finish()


def test_the_command_in_the_message_of_a_survivor_that_gives_up_keeps_the_progress(tmp_path):
    with Job(tmp_path, "--machines=2 --max-restarts=1", LIGHT, sync="--sync=out --wait=8") as job:
        job.start(0, 1)
        saved = wait_checkpoint(job)
        job.lose(0)
        assert job.wait_exit(1) == 1
        promoted = shlex.split(job.find(r"    lasgd (run .*--machines.*)", 1)[0])
        # The short wait has served to give up, and may end before a newcomer has started.
        promoted[promoted.index("--wait") + 1] = "120"
        own = ["--bind=127.0.0.1", "--port=0"]
        job.start_command(
            1, [sys.executable, "-m", "lasgd", "run", *own, *promoted[1:]], job.disk(1)
        )
        join = shlex.split(job.wait_next(r"    lasgd (run --join .*)", 1))
        job.start_command(2, [sys.executable, "-m", "lasgd", *join], job.disk(2))
        assert int(job.wait_next(r"LOADED (\d+) on 2", 1)) >= saved
        job.finish()


@pytest.mark.smoke
def test_watch_shows_the_newest_checkpoint_also_while_one_machine_trains_alone(create):
    job = create("--machines=1:2")
    job.environment |= {"LASGD_RUN": "run"}
    job.start(0, 1)
    job.wait_until(lambda: (read_job(job).get("checkpoint") or {}).get("machines") == 2)
    job.lose(1)
    resumed = int(job.wait_next(r"LOADED (\d+) on 1"))
    job.wait_until(lambda: (read_job(job)["checkpoint"] or {"steps": 0})["steps"] > resumed + 1)
    command = [sys.executable, "-m", "lasgd", "watch", "--json", job.disk(0) / "run"]
    shown = json.loads(subprocess.run(command, capture_output=True, check=True).stdout)
    assert shown["status"] == "running" and shown["job"]["steps"] > resumed
    assert shown["job"]["machines"] == shown["job"]["checkpoint"]["machines"] == 1
