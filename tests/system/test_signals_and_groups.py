"""Signals and process groups behave alike on every system."""

import re
import signal
import sys

import psutil
import pytest

from lasgd.system import signals
from portable_processes import LIKE_MACOS, python, wait_gone

pytestmark = pytest.mark.processes

RECEIVER = """
import multiprocessing, signal
from lasgd.system import signals
received = []
for signum in (signal.SIGINT, signal.SIGTERM):
    signal.signal(signum, {handler})
{prepare}
reader, writer = multiprocessing.Pipe()
print("ready")
while True:
    reader.poll(0.02)  # as a DataLoader waits for its workers
    while received:
        print("got", received.pop(0))
"""
RECORDS = "lambda signum, frame: received.append(signum)"

FAMILY = """
import os, subprocess, sys, time
child = subprocess.Popen([sys.executable, "-c", "import time; time.sleep(600)"])
print("processes", os.getpid(), child.pid, "ready", flush=True)
time.sleep(600)
"""

LAUNCHER = """
import os, sys, time
from pathlib import Path
from lasgd.launcher.processes.supervisor import ProcessSupervisor, RankCommand
from lasgd.launcher.processes.program_command import ProgramCommand
print("launcher", os.getpid())
argv = ProgramCommand([sys.executable, "family.py"]).argv(0)
with ProcessSupervisor({0: RankCommand(argv, {}, Path("error"), None)}) as supervisor:
    supervisor.wait_ended()
"""


def family_of(program) -> list[int]:
    program.wait_printed("ready")
    return list(map(int, re.findall(r"processes (\d+) (\d+)", program.output)[0]))


def test_a_handler_gets_each_stop_signal_and_the_process_lives_on(tmp_path):
    code = RECEIVER.format(handler=RECORDS, prepare="signals.receive_signals()")
    with python(code, tmp_path) as program:
        program.wait_printed("ready")
        expected = []
        for signum in (signal.SIGTERM, signal.SIGINT, signal.SIGINT):
            program.send_signal(signum)
            expected.append(f"{signum:d}")
            program.wait_until(lambda: re.findall(r"got (\d+)", program.output) == expected)
        assert program.poll() is None


@pytest.mark.parametrize("prepare", ["signals.receive_signals()", ""])
@pytest.mark.parametrize("signum", [signal.SIGINT, signal.SIGTERM, signals.SIGKILL])
def test_a_signal_without_a_handler_is_the_negated_return_code(tmp_path, signum, prepare):
    with python(RECEIVER.format(handler="signal.SIG_DFL", prepare=prepare), tmp_path) as program:
        program.wait_printed("ready")
        program.send_signal(signum)
        program.wait_exit(-signum)


def test_a_held_sigint_does_not_end_the_process(tmp_path):
    prepare = "signals.receive_signals(); signals.hold_sigint()"
    with python(RECEIVER.format(handler="signal.SIG_DFL", prepare=prepare), tmp_path) as program:
        program.wait_printed("ready")
        program.send_signal(signal.SIGINT)
        program.send_signal(signal.SIGTERM)
        program.wait_exit(-signal.SIGTERM)


def test_killing_a_group_reaches_the_children_of_a_leader_that_is_gone(tmp_path):
    with python(FAMILY, tmp_path) as program:
        leader, child = family_of(program)
        psutil.Process(leader).kill()
        program.wait(30)
        program.signal_group(signals.SIGKILL)
        wait_gone([child])


@pytest.mark.parametrize(
    "environment", [{}, pytest.param(LIKE_MACOS, marks=pytest.mark.linux)], ids=["here", "macos"]
)
def test_no_process_of_a_command_outlives_a_launcher_that_is_killed(tmp_path, environment):
    (tmp_path / "family.py").write_text(FAMILY)
    with python(LAUNCHER, tmp_path, **environment) as program:
        family = family_of(program)
        [launcher] = re.findall(r"launcher (\d+)", program.output)
        psutil.Process(int(launcher)).kill()
        wait_gone(family)


@pytest.mark.parametrize(
    ("exit_code", "was_abrupt", "expected"),
    [
        (0, True, 0),
        (1, False, 1),
        (1, True, -signals.SIGKILL),
        (3, True, 3),
        (0xC0000005, False, -signal.SIGSEGV),
        (0xFFFFFFFF, False, -signals.SIGKILL),
    ],
)
def test_windows_exit_codes_tell_kills_and_crashes_from_failures(
    monkeypatch, exit_code, was_abrupt, expected
):
    monkeypatch.setattr(sys, "platform", "win32")
    assert signals.return_code(exit_code, was_abrupt) == expected
