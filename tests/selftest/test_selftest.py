"""`lasgd selftest` passes on working machines, and otherwise says where it has failed."""

import contextlib
import getpass
import os
import re
import subprocess
import sys
import threading
import time
from pathlib import Path

import psutil
import pytest
import torch.distributed as dist

import planted_defects
from device_programs import has_gpus
from lasgd.commands.app import main
from lasgd.lab.emulation.cluster.spec import Link
from lasgd.lab.emulation.network_namespaces import namespaces_unavailable_reason
from lasgd.selftest import supervision
from lasgd.selftest.reporting import redact
from planted_defects import DEFECTS, QUICK
from portable_processes import started
from simulated_devices import assert_used_without_hazards, needs_simulated_device

SMOKE_DEFECTS = ("a missing fence", "a crash")


def real_run(test):
    test = pytest.mark.timeout(planted_defects.TIMEOUT_S + 10)(test)
    return pytest.mark.slow(pytest.mark.processes(pytest.mark.linux(test)))


@real_run
@needs_simulated_device
def test_all_checks_pass_on_the_simulated_device(tmp_path):
    codes, output, report = planted_defects.run(tmp_path, on_device=True)
    assert codes == [0, 0], report
    for text in (output, report):
        assert len(re.findall("^ok ", text, re.MULTILINE)) == 13
        assert re.search(r"^DDP .* MB .* MB +0\.\d+\nlasgd \(auto: ", text, re.MULTILINE)
    assert "Simulated cuda device" in report
    assert_used_without_hazards(tmp_path / "hazards", "cuda")


@real_run
@(pytest.mark.gpu if has_gpus(2) else lambda test: test)
@pytest.mark.parametrize(
    "launcher",
    [
        "torch.distributed.run --standalone --nproc-per-node=2 -m",
        pytest.param("lasgd run --ranks=2 -m", marks=pytest.mark.smoke),
    ],
)
def test_it_passes_under_each_launcher(tmp_path, launcher):
    words = [sys.executable, "-m", *launcher.split(), "lasgd", "selftest", *QUICK]
    with started(*words, log=tmp_path / "log") as program:
        assert program.wait(planted_defects.TIMEOUT_S) == 0, program.output
    assert "has passed" in (tmp_path / "lasgd-selftest.txt").read_text()
    assert program.output.count(supervision.ONE_MACHINE) == 1
    assert re.findall(r"Measuring the forecast, part (\d)", program.output) == list("1234")


@real_run
@pytest.mark.parametrize("round_trip_ms", [0, 20])
def test_it_measures_the_link_that_the_example_script_emulates(
    tmp_path, monkeypatch, round_trip_ms
):
    if subprocess.run("unshare --map-root-user --net /sbin/tc qdisc", shell=True).returncode:
        pytest.skip("needs iproute2, and the permission to create a network namespace")
    if round_trip_ms and (reason := namespaces_unavailable_reason([Link(1e6, 1e6, 0.01)])):
        pytest.skip(reason)
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    script = Path(__file__).parents[2] / "examples" / "launch" / "slow_link.sh"
    link = ["--round-trip", str(round_trip_ms)] * bool(round_trip_ms) + ["10"]
    with started(script, *link, "lasgd", "selftest", *QUICK, log=tmp_path / "log") as program:
        assert program.wait(planted_defects.TIMEOUT_S) == 0, program.output
    assert supervision.ONE_MACHINE not in program.output
    pattern = r"carries ([\d.]+) Mbit/s, with a round trip of ([\d.]+) ms"
    mbit, measured_ms = map(float, re.findall(pattern, program.output)[0])
    assert mbit < 15 and measured_ms >= round_trip_ms  # a busy machine can only make it slower
    assert "speed of lasgd" in program.output and "Forecast: " in program.output


@real_run
def test_the_report_of_a_killed_test_says_how_far_it_has_come(tmp_path):
    words = [sys.executable, "-m", "lasgd", "run", "--ranks=2", "-m", "lasgd", "selftest", *QUICK]
    with started(*words, log=tmp_path / "log") as program:
        deadline_s = time.perf_counter() + planted_defects.TIMEOUT_S
        while " 2 of 13: " not in program.output:
            assert time.perf_counter() < deadline_s, program.output
            time.sleep(0.05)
        for process in psutil.Process(program.pid).children(recursive=True):
            with contextlib.suppress(psutil.NoSuchProcess):  # it has died with its parent
                if "selftest" in " ".join(process.cmdline()):
                    process.kill()
    report = (tmp_path / "lasgd-selftest.txt").read_text()
    assert "ok        2 of 13: " in report and supervision.UNFINISHED in report
    assert "has passed" not in report and "not connected" not in report


def marks_of(name: str) -> list:
    marks = [needs_simulated_device] * DEFECTS[name].needs_device
    return marks + [pytest.mark.smoke] * (name in SMOKE_DEFECTS)


@real_run
@pytest.mark.parametrize("name", [pytest.param(name, marks=marks_of(name)) for name in DEFECTS])
def test_a_planted_defect_fails_it_and_the_report_says_where(tmp_path, name):
    codes, output, report = planted_defects.run(tmp_path, name)
    assert codes == [1, 1]
    assert re.search(DEFECTS[name].expected, report, re.DOTALL), report
    assert "most recent call first" in report
    assert "Traceback" not in output
    for private in (str(Path.home()), str(Path(__file__).parents[2]), "127.0.0.1"):
        assert private not in report


@real_run
def test_a_model_that_does_not_fit_is_explained(tmp_path):
    codes, output, report = planted_defects.run(tmp_path, options=["--parameters=900B"])
    assert codes == [2, 2]
    assert "Divide --parameters" in output and "Divide --parameters" in report


def test_a_single_rank_is_told_how_to_start_several(tmp_path, monkeypatch, capfd):
    monkeypatch.chdir(tmp_path)
    assert main(["selftest"]) == 2
    assert "at least two ranks" in capfd.readouterr().out
    assert "at least two ranks" in Path("lasgd-selftest.txt").read_text()


def test_different_versions_are_explained_and_reported(tmp_path, monkeypatch):
    store = dist.HashStore()
    monkeypatch.setattr(supervision, "_wait_store", lambda timeout: store)
    monkeypatch.setenv("WORLD_SIZE", "2")
    monkeypatch.setenv("LOCAL_WORLD_SIZE", "1")
    codes = []
    threads = []
    for rank in range(2):
        monkeypatch.setenv("RANK", str(rank))
        monkeypatch.setattr(supervision, "__version__", f"0.{rank}.0")
        own = supervision.Supervisor(0, 0.2, 0.0, 60.0, tmp_path / str(rank))
        threads.append(threading.Thread(target=lambda own=own: codes.append(own.run())))
        threads[-1].start()
    for thread in threads:
        thread.join(120)
    report = (tmp_path / "0").read_text()
    assert codes == [2, 2]
    assert "Install the same" in report and "lasgd 0.0.0" in report and "lasgd 0.1.0" in report


@pytest.mark.parametrize(
    "option", ["--parameters=many", "--step-time=0", "--step-time=60", "--timeout=0", "--out=a/b"]
)
def test_a_bad_option_is_refused(option, tmp_path, monkeypatch, capfd):
    monkeypatch.chdir(tmp_path)
    assert main(["selftest", option]) == 2
    assert option.partition("=")[0] in capfd.readouterr().err


@pytest.mark.parametrize(
    ("text", "private"),
    [
        ('File "/home/ann smith/env/site-packages/zmq/poll.py", line 3', "smith"),
        (r'File "C:\Users\ann\torch\nn\x.py", line 3', "ann"),
        ("socketStartConnect: Connect to 192.168.1.20<40123> failed", "192.168"),
        ("Using eth0:2001:db8:5::7<0>", "db8"),
        ("GPU-7:123:123 [0] NCCL INFO", "GPU-7"),
        ("LD_LIBRARY_PATH=/usr/lib:/home/smith/lib", "smith"),
        ("file:///home/lasgd/smith/store", "smith"),
        ("remote=[2001:db8::7]:29500", "db8"),
        ("gpu-7.example.org:1234:1234 [0] NCCL INFO", "example"),
        (f"joined with lasgd-{'A' * 42}", "AAAA"),
        (f"denied for {getpass.getuser()}", getpass.getuser()),
    ],
)
def test_private_words_are_removed(text, private):
    assert private not in redact(text, ["gpu-7.example.org", getpass.getuser()])
