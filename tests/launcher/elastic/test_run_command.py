"""`lasgd run --elastic` with real processes, in which each command stands for a machine."""

import json
import os
import re
import signal
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
import torch

from lasgd.system.extras import EXTRAS
from training_runs import Command, running, wait_until

pytestmark = pytest.mark.processes

LOOP = """
import multiprocessing, os, signal, sys, time, torch, lasgd

name, model = sys.argv[1], torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
averaging = lasgd.attach(
    model, optimizer, seconds=600, batch_size=1, adapt_steps=False, weighting="samples"
)
print("starts with", averaging.world_size, "joined" if averaging.has_joined else "initial")
if name == "only":  # the rank's signal handler must not protect its workers
    (worker := multiprocessing.Process(target=time.sleep, args=[600])).start()
    while worker.is_alive():
        worker.terminate()
        worker.join(0.1)
for step, _ in enumerate(averaging.batches([os.getpid()])):
    model.weight.grad = torch.zeros(1, 1)
    if os.path.exists(f"preempt-{name}"):
        os.remove(f"preempt-{name}")
        model.weight.grad -= 8
        handler, handled = signal.getsignal(15), []
        signal.signal(15, lambda *arguments: handled.append(handler(*arguments)))
        os.kill(os.getppid(), 15)
        while not handled:  # until the launcher has forwarded the signal
            time.sleep(0.01)
    optimizer.step()
    time.sleep(0.01)
    if step == 5:
        print("training in", os.getpid())
    if os.path.exists("stop"):
        averaging.stop(final_average=True)
print("trained", model.weight.item(), "with", averaging.world_size)
"""

NO_TRAINING = """
import json, os, sys, time, lasgd
from pathlib import Path

with open("starts", "a") as file:
    record = {"argv": sys.argv[1:], "path": sys.path[0], "pid": os.getpid(), **os.environ}
    file.write(json.dumps(record) + "\\n")
exec(os.environ["BEHAVIOR"])
"""
TRAINING = "Path(os.environ['LASGD_STATE_FILE']).write_text('training'); "


@pytest.fixture
def run(tmp_path):
    (tmp_path / "loop.py").write_text(LOOP)
    (tmp_path / "script.py").write_text(NO_TRAINING)
    with ExitStack() as stack:

        def start(arguments: str, command=("-m", "lasgd"), **environment: str) -> Command:
            environment |= {"XDG_CACHE_HOME": str(tmp_path / "cache"), "TMPDIR": str(tmp_path)}
            words = ("run", "--elastic", "--bind", "127.0.0.1", "--port", "0", *arguments.split())
            return stack.enter_context(
                running(Command(*words, cwd=tmp_path, command=command, **environment))
            )

        yield start


def wait_output(command: Command, pattern: str) -> re.Match[str]:
    try:
        return wait_until(lambda: re.search(pattern, command.out), pattern, 60)
    except TimeoutError:
        pytest.fail(f"no {pattern!r} in:\n{command.out}\n{command.err}")


def starts(tmp_path) -> list[dict]:
    return [json.loads(line) for line in (tmp_path / "starts").read_text().splitlines()]


def test_two_machines_train_together_and_end_with_exit_code_0(run, tmp_path):
    first = run("--machines 2 --invitation-file invitation loop.py first")
    wait_output(first, "--join invitation")
    second = run("--join invitation loop.py second")
    for machine in (first, second):
        wait_output(machine, "(?s)starts with 2.*training in")
    (tmp_path / "stop").touch()
    assert (first.wait(), second.wait()) == (0, 0), first.err + second.err
    assert "trained 0.0 with 2" in first.out and "trained 0.0 with 2" in second.out


@pytest.mark.slow
def test_the_first_machine_waits_leaves_with_its_last_step_and_keeps_serving(run, tmp_path):
    first = run("--machines 2 loop.py first")
    file = wait_output(first, r"lasgd run --join (\S+) --elastic loop.py first")[1]
    wait_output(first, "waiting for 1 more machine")
    second = run(
        "--ranks 3 loop.py second",
        LASGD_INVITATION=(invitation := (tmp_path / file).read_text().strip()),
    )
    wait_output(first, "(?s)starts with 4.*training in")
    (tmp_path / "preempt-first").touch()
    wait_output(first, "(?s)has left the run.*keeps serving")
    (tmp_path / "stop").touch()
    assert (first.wait(), second.wait()) == (0, 0), first.err + second.err
    assert "trained" not in first.out
    # One of four replicas has moved by 8. The tolerance covers a quantized round.
    assert [float(x) for x in re.findall(r"trained (\S+)", second.out)] == pytest.approx(
        [2.0] * 3, abs=0.1
    )
    assert invitation[-30:] not in first.out + first.err + second.out + second.err
    assert not os.path.exists(file)


@pytest.mark.slow
@pytest.mark.smoke
def test_a_killed_rank_is_replaced_and_a_killed_first_machine_returns_to_the_same_run(
    run, tmp_path
):
    first = run("--machines 2 --invitation-file invitation loop.py first")
    wait_output(first, "--join invitation")
    second = run("--join invitation loop.py second")
    os.kill(int(wait_output(second, r"training in (\d+)")[1]), signal.SIGKILL)
    wait_output(second, "(?s)joined.*training in")
    assert "was killed by SIGKILL; rank 2 replaces it" in second.err
    first.close()
    first = run("--machines 2 --invitation-file invitation loop.py first")
    wait_output(first, "(?s)joined.*training in")
    (tmp_path / "stop").touch()
    assert (first.wait(), second.wait()) == (0, 0), first.err + second.err
    assert "with 2" in first.out.splitlines()[-1]


@pytest.mark.slow
def test_a_run_whose_last_rank_is_preempted_is_not_finished_and_keeps_its_invitation(run, tmp_path):
    command = run("--invitation-file invitation loop.py only")
    wait_output(command, "training in")
    (tmp_path / "preempt-only").touch()
    assert command.wait() == 0
    assert (
        "has left the run" in command.out
        and "trained" not in command.out
        and "Warning" not in command.err
    )
    assert (tmp_path / "invitation").exists()


@pytest.mark.parametrize(
    ("behavior", "count", "message"),
    [
        ("1 / 0", 1, 'script.py", line 8, in <module>'),
        ("sys.exit(2)", 1, "exited with code 2"),
        ("os.kill(os.getpid(), 9)", 2, "was killed by SIGKILL; it is not replaced"),
        (TRAINING + "1 / 0", 2, "failed: division by zero; it is not replaced"),
        (TRAINING + "os._exit(1)", 4, "exited with code 1; it is not replaced"),
    ],
)
def test_a_failure_is_retried_only_while_that_may_help(run, tmp_path, behavior, count, message):
    command = run("--max-restarts 3 script.py", BEHAVIOR=behavior)
    assert command.wait() == 1
    assert len(starts(tmp_path)) == count
    assert (
        message in command.err
        and "runpy" not in command.err
        and command.err.count("not replaced") == 1
    )


def test_a_missing_module_gets_one_line_however_many_ranks_miss_it(run):
    command = run("--ranks 2 -m no.such")
    assert command.wait() == 1
    [line] = command.err.splitlines()
    assert "No module named 'no'" in line


@pytest.mark.skipif(bool(torch.version.cuda or torch.version.hip), reason="PyTorch counts the GPUs")
def test_the_launcher_does_not_delay_the_program_by_importing_pytorch(tmp_path):
    code = "import sys; from lasgd.__main__ import main; main(); print('torch' in sys.modules)"
    hosting = "--bind=127.0.0.1", "--port=0", "--invitation-file=invitation"
    command = [sys.executable, "-c", code, "run", *hosting, "--", sys.executable, "-V"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60)
    assert "Python 3" in done.stdout, done.stderr
    assert done.stdout.splitlines()[-1] == "False"


def test_each_rank_gets_one_gpu_and_its_arguments_without_any_extra(run, tmp_path):
    missing = sorted({package for extra in EXTRAS.values() for package in extra})
    code = f"import sys, torch; sys.modules.update(dict.fromkeys({missing}))\n"
    code += "from lasgd.launcher.processes import gpus\n"
    code += "gpus._is_built_without_gpus = lambda: False\n"
    code += "from lasgd.system import devices; devices.accelerator_type = lambda: 'cuda'\n"
    code += "torch.cuda.device_count = lambda: 2\n"
    code += "from lasgd.__main__ import main; sys.exit(main())"
    command = run(
        "-m script --ranks 7 -- -h", ("-c", code), BEHAVIOR="", CUDA_VISIBLE_DEVICES="5,3"
    )
    assert command.wait() == 1, command.err  # the script never attaches
    seen = sorted(
        (s["CUDA_VISIBLE_DEVICES"], s["LASGD_RANK"], s["LOCAL_RANK"], s["path"])
        for s in starts(tmp_path)
    )
    assert seen == [("3", "1", "0", str(tmp_path)), ("5", "0", "0", str(tmp_path))]
    assert starts(tmp_path)[0]["argv"] == ["--ranks", "7", "--", "-h"]
    assert "it must call lasgd.attach" in command.err


STEPS = """
import subprocess, sys, torch

model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
"""
UNATTACHED = """
try:
    optimizer.step()
finally:
    print("has continued")
"""
ATTACHED_LATE = """
import lasgd

group = lasgd.connect()
optimizer.step()
averaging = lasgd.attach(model, optimizer, samples=8, batch_size=1, group=group)
for x in averaging.batches([torch.ones(1, 1)]):
    model(x).sum().backward()
    optimizer.step()
subprocess.run([sys.executable, "unattached.py"], check=True)  # as an evaluation may train a probe
"""


def run_cold(folder: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Starts new interpreters, because forked ones would not import `sitecustomize`."""
    (folder / "unattached.py").write_text(STEPS + UNATTACHED)
    (folder / "late.py").write_text(STEPS + ATTACHED_LATE)
    hosting = "--bind=127.0.0.1", "--port=0", "--invitation-file=invitation"
    command = [sys.executable, "-m", "lasgd", "run", "--elastic", *hosting, *arguments]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=200)


@pytest.mark.slow
@pytest.mark.parametrize("interpreter", [(), (sys.executable,)], ids=["script", "command"])
def test_a_program_that_does_not_attach_is_refused_at_its_first_step(tmp_path, interpreter):
    done = run_cold(tmp_path, "--ranks=2", "--", *interpreter, "unattached.py")
    assert done.returncode == 1 and "has continued" not in done.stdout
    [line] = done.stderr.splitlines()
    assert "without having called lasgd.attach" in line and "--machines MIN:MAX" in line


@pytest.mark.slow
def test_after_connect_a_program_and_its_child_processes_may_step_any_optimizer(tmp_path):
    done = run_cold(tmp_path, "late.py")
    assert done.returncode == 0 and "has continued" in done.stdout, done.stderr


def test_a_script_that_closes_its_averaging_without_finishing_fails(run):
    command = run("script.py", BEHAVIOR=TRAINING)
    assert command.wait() == 1 and "Call averaging.finish()" in command.err


PAUSE = """
    if averaging.rank == 0 and step == 20:
        __import__("ctypes").PyDLL(None).sleep(30)  # this holds the GIL
        print("is the leader:", averaging.is_leader)
        open("stop", "w").close()
"""


@pytest.mark.slow
def test_a_rank_that_holds_the_gil_for_half_a_minute_stays_a_member(run, tmp_path):
    loop = LOOP.replace("    optimizer.step()\n", "    optimizer.step()" + PAUSE)
    (tmp_path / "loop.py").write_text(loop)
    first = run("--machines 2 --invitation-file invitation loop.py first")
    wait_output(first, "starting rank 0")
    second = run("--join invitation loop.py second")
    assert (first.wait(), second.wait()) == (0, 0), first.err + second.err
    assert "is the leader: True" in first.out and "was lost" not in first.out
    assert "trained 0.0 with 2" in first.out and "trained 0.0 with 2" in second.out


def test_the_processes_of_a_synchronous_node_share_a_group_and_are_replaced_together(run, tmp_path):
    behavior = TRAINING + "os.environ['LASGD_RANK'] in '01' and time.sleep(600); "
    behavior += TRAINING.replace("training", "left")
    command = run("--within-node sync --ranks 2 script.py", BEHAVIOR=behavior)
    wait_until(
        lambda: (tmp_path / "starts").exists() and len(starts(tmp_path)) == 2, "both have started"
    )
    os.kill(starts(tmp_path)[0]["pid"], signal.SIGKILL)
    assert command.wait() == 0, command.err
    seen = sorted(
        (s["LASGD_RANK"], s["RANK"], s["LOCAL_RANK"], s["WORLD_SIZE"]) for s in starts(tmp_path)
    )
    assert seen == [(str(rank), str(rank % 2), str(rank % 2), "2") for rank in range(4)]
    assert len({(s["LASGD_RANK"] in "01", s["MASTER_PORT"]) for s in starts(tmp_path)}) == 2


SHARED = """
import time, torch, lasgd

model, data = torch.nn.Linear(1, 1), torch.linspace(0, 1, 800)[:, None]
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
averaging = lasgd.attach(model, optimizer, samples=800, batch_size=1)
loader = torch.utils.data.DataLoader(data, sampler=lasgd.ElasticSampler(data))
for step, x in enumerate(averaging.batches(loader)):
    model(x).sum().backward()
    optimizer.step()
    time.sleep(0.01)
    if step == 5:
        print("training in progress")
print("trained")
"""


@pytest.mark.slow
def test_a_machine_that_has_lost_the_lighthouse_and_used_its_samples_says_so_and_leaves_on_sigterm(
    run, tmp_path
):
    (tmp_path / "shared.py").write_text(SHARED)
    first = run("--machines 2 --invitation-file invitation shared.py")
    wait_output(first, "--join invitation")
    second = run("--join invitation shared.py")
    wait_output(second, "training in")
    first.close()
    wait_until(lambda: "cannot reach the lighthouse" in second.err, "the warning", 60)
    os.kill(second.process.pid, signal.SIGTERM)
    assert second.wait() == 0 and "has left the run" in second.out, second.err
    assert "Warning" not in second.err and "trained" not in second.out
