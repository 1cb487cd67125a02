"""Machines with a wrong clock or an incompatible version, under `lasgd run`."""

from contextlib import ExitStack

import pytest

from lasgd.network.messaging.protocol import PROTOCOL_VERSION
from lasgd.records.folder.progress import read_status
from training_runs import Command, finished, running, wait_until

pytestmark = [pytest.mark.processes, pytest.mark.slow]

LOOP = """
import os, sys, time, torch, lasgd

model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
config = lasgd.AveragingConfig(checkpoint_every_s=0.5, transport="zeromq")
averaging = lasgd.attach(model, optimizer, seconds=600, batch_size=8, run="run", config=config)
for step, _ in enumerate(averaging.batches([os.getpid()])):
    model(torch.randn(8, 4)).sub(1).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    time.sleep(0.01)
    if step % 50 == 49:
        print("members:", averaging.world_size)
    if os.path.exists("../stop"):
        averaging.stop(final_average=True)
print("weights:", model.weight.tolist(), "of", averaging.world_size)
"""

# The ranks are forked from their launcher, and so inherit these changes.
WRONG_CLOCK = """
import os, time

def time_ns(real=time.time_ns):
    hours = -7 if os.path.exists("../jump") else 5
    return real() + hours * 3600 * 10**9

time.time_ns, time.time = time_ns, lambda: time_ns() / 1e9
from lasgd.__main__ import main
raise SystemExit(main())
"""
OTHER_PROTOCOL = f"""
import sys

for name, module in list(sys.modules.items()):
    if name.startswith("lasgd.") and hasattr(module, "PROTOCOL_VERSION"):
        module.PROTOCOL_VERSION = {PROTOCOL_VERSION + 1}
"""
OLD_TORCH = "import torch; torch.__version__ = '2.4.1'"
MAIN = "\nimport sys; from lasgd.__main__ import main; sys.exit(main())"


@pytest.fixture
def start(tmp_path):
    (tmp_path / "loop.py").write_text(LOOP)
    with ExitStack() as stack:

        def start(name: str, options: str, code: str = MAIN) -> Command:
            (tmp_path / name).mkdir()
            words = ("run", "--elastic", *options.split(), "../loop.py")
            place = {"cwd": tmp_path / name, "XDG_CACHE_HOME": str(tmp_path / "cache")}
            command = Command(*words, command=("-c", code), **place)
            stack.enter_context(running(command))
            wait_until((tmp_path / "invitation").exists, "the invitation")
            return command

        yield start


HOSTING = "--bind 127.0.0.1 --port 0 --invitation-file ../invitation"


def wait_progress(command: Command, members: int) -> None:
    seen = len(command.out)
    wait_until(lambda: command.out[seen:].count(f"members: {members}") >= 2, "further steps")


def test_a_clock_that_is_hours_off_and_then_jumps_disturbs_nothing(start, tmp_path):
    first = start("first", f"--machines 2 {HOSTING}", WRONG_CLOCK)
    second = start("second", "--join ../invitation")
    wait_progress(second, members=2)
    (tmp_path / "jump").touch()
    wait_progress(second, members=2)
    (tmp_path / "stop").touch()
    assert (first.wait(), second.wait()) == (0, 0), first.err + second.err
    weights = {machine.out.split("weights:")[1].splitlines()[0] for machine in (first, second)}
    assert len(weights) == 1 and "members: 1" not in first.out + second.out
    assert read_status(tmp_path / "first" / "run") == "finished"
    finished(tmp_path / "first" / "run")


def test_an_incompatible_machine_is_told_why_and_the_run_continues(start, tmp_path):
    first = start("first", HOSTING)
    wait_progress(first, members=1)
    for name, change, explanation in [
        ("protocol", OTHER_PROTOCOL, "Install the same version of lasgd on all machines"),
        ("torch", OLD_TORCH, "needs PyTorch 2.10 or later, but this machine has 2.4.1"),
    ]:
        other = start(name, "--join ../invitation", change + MAIN)
        assert other.wait() != 0
        assert explanation in other.err and "Traceback" not in other.err
    wait_progress(first, members=1)
    (tmp_path / "stop").touch()
    assert first.wait() == 0, first.err
