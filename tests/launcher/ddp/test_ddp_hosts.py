"""`lasgd run` on emulated hosts: its backend, its traffic, faults and SSH."""

import os
import shutil
import signal
import sys

import pytest

pytest.importorskip("fcntl", reason="the benchmarks need Linux")

import spot_jobs
from ddp import launcher, launcher_faults, launcher_ssh
from lasgd.lab.emulation.network_namespaces import namespaces_unavailable_reason
from program_runs import Cluster

pytestmark = [pytest.mark.processes, pytest.mark.linux, pytest.mark.slow, pytest.mark.timeout(400)]


def with_smoke(values, *chosen):
    return [pytest.param(each, marks=[pytest.mark.smoke] * (each in chosen)) for each in values]


def require(*tools):
    missing = [f"{tool} is not installed" for tool in tools if not shutil.which(tool)]
    if reason := namespaces_unavailable_reason() or ", ".join(missing):
        pytest.skip(reason)


@pytest.mark.parametrize("layout", with_smoke(launcher.LAYOUTS, (2, 1)), ids=str)
def test_every_collective_equals_that_of_gloo_and_the_rest_is_refused(layout, tmp_path):
    assert launcher.compare_backend(sys.executable, layout, tmp_path)["outputs"] > 1000


def test_the_traffic_needs_one_port_and_cannot_be_read(tmp_path):
    require("nft", "tcpdump")
    result = launcher.check_capture(tmp_path)
    assert all(result["checks"].values()), result


@pytest.mark.parametrize("fault", with_smoke(launcher_faults.FAULTS, "outage"))
def test_a_fault_ends_or_restarts_the_run_and_an_outage_does_neither(fault, tmp_path):
    require("nft")
    result = launcher_faults.run_fault(fault, 3, tmp_path)
    assert all(result["checks"].values()), result


@pytest.mark.parametrize("ending", with_smoke(launcher_ssh.ENDINGS, "Ctrl-C"))
def test_hosts_train_through_ssh_and_nothing_is_left_on_them(ending, tmp_path):
    require("sshd")
    result = launcher_ssh.run_ssh(ending, tmp_path)
    assert all(result["checks"].values()), result


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("host", "hidden", "message"),
    [
        ("locked", None, "`ssh-copy-id locked` installs your key"),
        ("ssh://127.0.0.1:9", None, "Connection refused"),
        ("lab", "project", "project/work does not exist. Copy your project there"),
        ("lab", "project/work", "on lab, there is no file train.py"),
        ("lab", sys.prefix, "lab cannot start lasgd with"),
    ],
    ids=["password", "unreachable", "no folder", "no program", "no lasgd"],
)
def test_a_host_that_cannot_take_part_is_named_with_the_remedy(host, hidden, message, tmp_path):
    require("sshd")
    (tmp_path / "project/work").mkdir(parents=True)
    (tmp_path / "project/work/train.py").touch()
    command = [sys.executable, "-m", "lasgd", "run", f"--hosts=desktop,{host}", "train.py"]
    with (
        launcher_ssh.ssh_hosts(tmp_path, hidden and tmp_path / hidden) as (_, variables),
        Cluster(tmp_path / "project", variables) as cluster,
    ):
        run = cluster.start("work", command)
        assert run.process.wait(60) in (1, 2)
    assert message in run.output.splitlines()[-1] and "Traceback" not in run.output, run.output


def test_hosts_with_private_folders_resume_after_a_killed_rank_and_a_lost_disk(tmp_path):
    require("sshd")
    out = tmp_path / "host0" / "out"
    out.mkdir(parents=True)
    options = ["--hosts=desktop,lab", "--max-restarts=1", "--sync=out"]
    words = [sys.executable, "-m", "lasgd", "run", *options, spot_jobs.PROGRAM]
    with (
        launcher_ssh.ssh_hosts(tmp_path, hidden=out) as (_, variables),
        spot_jobs.Job(tmp_path, "", []) as job,
    ):
        job.environment |= variables
        job.start_command(0, words, job.disk(0))
        process = int(job.wait_next(r"\[lab\] LOADED 0 on 2 in process (\d+)"))
        job.wait_next("SAVED", count=3)
        os.kill(process, signal.SIGKILL)
        resumed = int(job.wait_next(r"\[lab\] LOADED (\d+)"))
        assert resumed >= 30
        job.notice(0)
        assert job.wait_exit(0) == 128 + signal.SIGTERM

        for path in out.iterdir():  # the folder itself is the other host's mount point
            path.rename(tmp_path / path.name)
        job.start_command(0, words, job.disk(0))
        assert int(job.wait_next(r"(?m)^LOADED (\d+)")) >= resumed
        job.finish()
    assert list(out.glob("checkpoint-*/random-1"))
