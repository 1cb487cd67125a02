"""`lasgd run` with real processes on loopback, in which each command stands for a machine."""

import contextlib
import itertools
import os
import re
import signal
import subprocess
import sys
import time

import psutil
import pytest

from lasgd.launcher.ddp.worker_group import STOP_RULES
from portable_processes import started

pytestmark = [pytest.mark.processes, pytest.mark.posix]

RUN = (sys.executable, "-m", "lasgd", "run")
FIRST = "--machines=2 --bind=127.0.0.1 --port=0 --invitation-file=invitation"
SECOND = "--join=invitation"
TORCH = "import torch, torch.distributed as dist\n"
STEP = "torch.optim.SGD([torch.ones(1, requires_grad=True)]).step()\n"


@pytest.fixture
def run(tmp_path):
    logs = (tmp_path / f"log-{number}" for number in itertools.count())
    with contextlib.ExitStack() as stack:

        def run(options, code=None, arguments=()):
            if code is not None:
                (tmp_path / "script.py").write_text(f"import os, signal, sys, time\n{code}")
            words = (*RUN, *options.split(), "script.py", *arguments)
            return stack.enter_context(started(*words, log=next(logs)))

        yield run


@pytest.fixture
def pair(run):
    def pair(code, options="", arguments=()):
        first = run(f"{FIRST} {options}", code)
        first.wait_printed("--join")
        return first, run(SECOND, arguments=arguments)

    return pair


def assert_ended(machines, code, pattern=""):
    for machine in machines:
        machine.wait_exit(code)
        assert re.search(pattern, machine.output.splitlines()[-1]), machine.output
        assert "Traceback" not in machine.output


def test_machines_with_different_numbers_of_ranks_get_the_variables_of_torchrun(pair):
    names = "RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "GROUP_RANK"
    first, second = pair(f"print('<' + ''.join(map(os.getenv, {names})))", "--ranks=2")
    assert_ended([first, second], 0, "the ranks ran independently")
    assert sorted(re.findall(r"<(\d+)", first.output)) == ["03020", "13120"]
    assert "<23011" in second.output and "accumulation by 1.5" in first.output


def test_a_placeholder_is_divided_by_the_ranks_of_all_machines(run):
    arguments = ["{6/ranks}", "{rank}"]
    first = run(f"{FIRST} --ranks=2", "print(sys.argv[1:])", arguments)
    first.wait_printed("--join")
    machines = first, run(SECOND, arguments=arguments)
    assert_ended(machines, 0)
    assert all("['2', '{rank}']" in machine.output for machine in machines)


def test_a_placeholder_is_divided_under_hosts(run):
    machine = run("--hosts=localhost,localhost", "print(sys.argv[1:])", ["{6/ranks}"])
    assert_ended([machine], 0)
    assert machine.output.count("['3']") == 2


def test_all_ranks_restart_and_all_machines_end_with_the_code_of_the_failed_rank(pair):
    code = "sys.exit(7) if os.getenv('RANK') == '1' else time.sleep(600)"
    machines = pair(code, "--max-restarts=1")
    assert_ended(machines, 7, r"rank 1 on \S+#2 exited with code 7")
    assert all(machine.output.count("restarting all ranks") == 1 for machine in machines)


def test_ctrl_c_while_the_ranks_end_for_a_restart_stops_the_run(run):
    code = "signal.signal(signal.SIGTERM, lambda *_: print('ENDING'))\n"
    # The launcher passes signals on only to a process that has announced itself.
    code += "from lasgd.system.launcher_protocol import announce_process; announce_process()\n"
    code += "if os.getenv('RANK') == '0': open('ready', 'w'); time.sleep(600)\n"
    code += "while not os.path.exists('ready'): time.sleep(0.05)\nsys.exit(7)"
    machine = run("--ranks=2 --max-restarts=1", code)
    machine.wait_printed("ENDING")
    machine.send_signal(signal.SIGINT)
    assert_ended([machine], 130, "Ctrl-C on .* has stopped the run")


@pytest.mark.parametrize(
    ("options", "variable", "expected_s"), [("--shutdown_timeout=0.2", "77", 0.2), ("", "0", 0)]
)
def test_a_rank_that_ignores_sigterm_is_killed_after_the_shutdown_timeout(
    run, monkeypatch, options, variable, expected_s
):
    monkeypatch.setenv("TORCH_ELASTIC_SHUTDOWN_TIMEOUT", variable)
    code = "from lasgd.system.launcher_protocol import announce_process; announce_process()\n"
    code += "signal.signal(signal.SIGTERM, signal.SIG_IGN); print(os.getpid(), 'READY')\n"
    code += "time.sleep(600)"
    machine = run(f"--ranks=1 {options}", code)
    machine.wait_printed("READY")
    rank = psutil.Process(int(re.findall(r"(\d+) READY", machine.output)[0]))
    begin_s = time.perf_counter()
    machine.send_signal(signal.SIGTERM)
    assert_ended([machine], 143)
    assert expected_s <= time.perf_counter() - begin_s < STOP_RULES.grace_s
    _, alive = psutil.wait_procs([rank], timeout=5)
    # A container may have no process that reaps it.
    assert all(each.status() == psutil.STATUS_ZOMBIE for each in alive)


def test_an_invitation_serves_a_sweep_until_it_is_renewed(run, pair, tmp_path):
    assert_ended(pair(""), 0)
    early = run(SECOND)
    early.wait_printed("waiting for the first machine's command")
    assert_ended([run(FIRST), early], 0)
    (tmp_path / "old").write_text((tmp_path / "invitation").read_text())
    run(f"{FIRST} --renew-invitation").wait_printed("--join")
    assert_ended([run("--join=old")], 2, "rejects this invitation")


def test_a_different_argument_is_named_without_its_value_and_can_be_allowed(pair):
    machines = pair("print('STARTED')", arguments=["--token", "hunter2"])
    assert_ended(machines, 2, r"differ in --token\. ")
    assert not any(re.search("hunter2|STARTED", machine.output) for machine in machines)
    assert_ended(pair("", "--allow-differences", ["--token", "hunter2"]), 0)


def test_a_machine_that_joins_cannot_waive_the_comparison_of_the_commands(run):
    first = run(FIRST, "")
    first.wait_printed("--join")
    second = run(f"{SECOND} --allow-differences", arguments=["--lr=1"])
    assert_ended([first, second], 2, "add --allow-differences on the first machine")


def test_elastic_on_only_one_machine_is_explained(pair):
    _, second = pair("time.sleep(600)", "--elastic")
    assert_ended([second], 1, "--elastic on all or on none")


@pytest.mark.parametrize("options", ["--ranks=2", "--hosts=localhost,localhost"])
def test_rank_0_reads_the_terminal_and_other_ranks_ignore_breakpoints(options, tmp_path):
    code = "import os\nx = input() if os.getenv('RANK') == '0' else ''\nbreakpoint()\npass"
    (tmp_path / "script.py").write_text(code)
    terminal, device = os.openpty()
    os.write(terminal, b"typed\np x * 2\nc\n")
    # Only a controlling terminal suspends a process that reads it from the background.
    login = "import os, sys; os.login_tty(0); os.execv(sys.argv[1], sys.argv[1:])"
    command = [sys.executable, "-c", login, *RUN, options, "script.py"]
    with open(terminal, "rb", buffering=0) as screen, open(device, "rb") as stream:
        assert subprocess.run(command, stdin=stream, cwd=tmp_path, timeout=60).returncode == 0
        assert b"'typedtyped'" in screen.read(2**16)


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize(
    ("code", "remedy"),
    [
        (f"{TORCH}try: {STEP}except BaseException: pass", "DistributedDataParallel mode, or call"),
        (f"{TORCH}dist.init_process_group('gloo', rank=0, world_size=4)", "numbers its own ranks"),
        ("import lasgd; lasgd.connect()", "needs `lasgd run --elastic`"),
        (
            f"os.execl(*2 * [sys.executable], '-Ec', '''{TORCH}dist.init_process_group()''')",
            "must extend PYTHONPATH",
        ),
    ],
    ids=["not distributed", "own ranks", "attach", "no PYTHONPATH"],
)
def test_a_mistake_ends_all_machines_with_its_remedy_and_without_a_restart(pair, code, remedy):
    machines = pair(f"time.sleep(600 * int(os.environ['RANK']))\n{code}", "--max-restarts=1")
    assert_ended(machines, 2, remedy)
    assert "restarting" not in machines[0].output


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize(("option", "backend"), [("", "lasgd"), ("--keep-backend", "gloo")])
def test_all_ranks_can_save_after_sigterm_and_a_run_without_ddp_says_so(run, option, backend):
    code = f"{TORCH}dist.init_process_group('gloo')\nstops = []\n"
    code += f"signal.signal(signal.SIGTERM, lambda *_: stops.append(1))\n{STEP}"
    code += "print('has stepped', flush=True)\n"
    code += (
        "while not stops: time.sleep(0.05)\ndist.barrier()\nprint('saved', dist.group.WORLD.name())"
    )
    first = run(f"{FIRST} {option}", code)
    first.wait_printed("--join")
    machines = first, run(f"{SECOND} {option}")
    for machine in machines:
        machine.wait_printed("has stepped")
    machines[1].send_signal(signal.SIGTERM)
    assert_ended(machines, 143, r"SIGTERM on \S+#2 has stopped the run")
    assert all(f"saved {backend}" in machine.output for machine in machines)
    assert all("training without LASGD" in machine.output for machine in machines)


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("call", ["dist.barrier()", "model(torch.ones(1)).backward()"])
def test_a_collective_that_an_ended_rank_has_not_called_fails_before_the_timeout(pair, call):
    # With this argument, only PyTorch's own code uses the process group.
    code = f"{TORCH}dist.init_process_group()\nmodel = torch.nn.parallel.DistributedDataParallel("
    code += "torch.nn.Linear(1, 1), skip_all_reduce_unused_params=True)\n"
    machines = pair(f"{code}if dist.get_rank() == 0: {call}", "--timeout=3600")
    assert_ended(machines, 1, r"\): rank 1 on \S+ has ended without calling it")


@pytest.mark.slow
def test_the_cause_of_a_failure_is_named_and_not_the_rank_whose_gloo_notices_it_first(run):
    code = f"{TORCH}dist.init_process_group('gloo')\n"
    code += "if dist.get_rank() == 0: dist.barrier()\n"
    code += "dist.destroy_process_group()\n"
    code += "while not os.path.exists('exited'): time.sleep(0.05)\n"
    code += "time.sleep(0.5)\nraise ValueError('the cause')"
    code = f"import atexit; atexit.register(open, 'exited', 'w')\n{code}"
    machine = run("--ranks=2 --keep-backend", code)
    machine.wait_exit(1)
    assert re.search(r"rank 1 on \S+ failed: the cause\s*$", machine.output), machine.output
    assert machine.output.count("Traceback") == 1


@pytest.mark.slow
def test_a_program_that_bypasses_its_wrapper_is_told_so(pair):
    code = f"{TORCH}dist.init_process_group()\nmodule = torch.nn.Linear(2, 2)\n"
    code += "wrapper = torch.nn.parallel.DistributedDataParallel(module)\n"
    code += "optimizer = torch.optim.SGD(module.parameters())\n"
    code += "for _ in range(5): module(torch.ones(2)).sum().backward(); optimizer.step()"
    assert_ended(pair(code), 0, "training without LASGD, because the optimizer steps without")


@pytest.mark.slow
@pytest.mark.smoke
def test_a_compiled_wrapper_and_a_tensor_of_several_messages_work_with_the_backend(pair):
    code = """
dist.init_process_group("gloo")
values = torch.arange(3e6).view(1000, -1).T * (1 + dist.get_rank())
dist.all_reduce(values)
assert torch.equal(values, 3 * torch.arange(3e6).view(1000, -1).T)
module = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.BatchNorm1d(2))
model = torch.compile(torch.nn.parallel.DistributedDataParallel(module), backend="aot_eager")
for _ in range(3):
    model(torch.randn(4, 2)).sum().backward()
"""
    assert_ended(pair(TORCH + code), 0)
