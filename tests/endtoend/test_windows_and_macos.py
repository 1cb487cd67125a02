"""The commands as a user starts them on Windows or macOS, in a folder with an awkward name.

On Linux they run with the restrictions of macOS, and `make test-wine` runs them under Wine.
"""

import itertools
import json
import os
import re
import shutil
import signal
import sys
import sysconfig
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from lasgd.commands.app import main
from portable_processes import LIKE_MACOS, started, wait_gone
from run_states import read_progress

pytestmark = [
    pytest.mark.processes,
    pytest.mark.slow,
    pytest.mark.windows,
    pytest.mark.timeout(600),
]

HOSTING = ("--elastic", "--bind", "127.0.0.1", "--port", "0")

FAILS_ONCE = """
import os, sys, time

if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
    sys.exit(3) if os.environ["RANK"] == "1" else time.sleep(600)
"""

ATTACHED_PROGRAM = """
import os, sys, time, torch, lasgd

model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
averaging = lasgd.attach(model, optimizer, samples=10**6, batch_size=1, run="run")
print("starts with", model.bias.item(), "at", averaging.progress, flush=True)
for step, x in enumerate(averaging.batches([torch.ones(1, 4)])):
    model(x).sum().backward()
    optimizer.step()
    optimizer.zero_grad()
    time.sleep(0.01)
    if step == 20:
        print("trains in", os.getpid(), flush=True)
        if sys.argv[1:] == ["fails"]:
            sys.exit(1)
"""


@pytest.fixture
def folder(tmp_path):
    path = tmp_path / "Zoë's 机 & co"
    path.mkdir()
    return path


@pytest.fixture
def lasgd(folder):
    """Starts the installed command, which on Windows is an .exe that starts Python."""
    executable = shutil.which("lasgd", path=sysconfig.get_path("scripts"))
    command = [executable] if executable else [sys.executable, "-m", "lasgd"]
    environment = {"XDG_CACHE_HOME": str(folder / "cache"), "OMP_NUM_THREADS": "1"}
    if sys.platform == "linux":
        # A Mac's temporary folder has a long name, and the path of a socket is short.
        temporary = Path("/tmp", f"lasgd-{os.urandom(19).hex()}")
        temporary.mkdir()
        environment |= LIKE_MACOS | {"TMPDIR": str(temporary)}
    logs = (folder / f"log-{number}" for number in itertools.count())
    yield lambda *arguments: started(*command, *arguments, log=next(logs), **environment)
    if sys.platform == "linux":
        shutil.rmtree(temporary)


def test_a_failure_restarts_all_ranks_of_any_command(lasgd, folder):
    (folder / "my program.py").write_text(FAILS_ONCE)
    with lasgd("run", "--ranks=2", "--max-restarts=1", sys.executable, "my program.py") as run:
        run.wait_exit(0)
    assert "exited with code 3" in run.output


def test_ctrl_c_leaves_a_checkpoint_from_which_the_same_command_resumes(lasgd, folder):
    (folder / "loop.py").write_text(ATTACHED_PROGRAM)
    with lasgd("run", *HOSTING, "--", sys.executable, "loop.py") as run:
        run.wait_printed("trains in")
        run.send_signal(signal.SIGINT)
        run.wait_exit(130)
        wait_gone([int(pid) for pid in re.findall(r"trains in (\d+)", run.output)])
    assert "Traceback" not in run.output

    # On Windows, a script that fails has the same exit code as one that is killed.
    with lasgd("run", *HOSTING, "--max-restarts", "0", "loop.py", "fails") as resumed:
        resumed.wait_exit(1)
    assert "exited with code 1" in resumed.output
    [(first_bias, _)] = re.findall(r"starts with (\S+) at (\S+)", run.output)
    [(bias, progress)] = re.findall(r"starts with (\S+) at (\S+)", resumed.output)
    assert float(progress) >= 20e-6 and float(bias) < float(first_bias) - 0.1


def test_lasgd_train_stops_on_ctrl_c_and_resumes_and_is_watched(lasgd, folder, capsys):
    generator = np.random.default_rng(0)
    for name in ("train/ä", "train/机", "val/ä", "val/机"):
        (folder / "images" / name).mkdir(parents=True)
        for index in range(16):
            pixels = generator.integers(0, 255, (16, 16, 3), dtype=np.uint8)
            Image.fromarray(pixels).save(folder / "images" / name / f"{index}.png")
    out = folder / "my run"
    options = ("--data", "images", "--ranks", "2", "--workers", "1", "--batch-size", "4")

    def samples() -> int:
        return max([0, *(line.get("samples", 0) for line in read_progress(out))])

    with lasgd("train", *options, "--seconds", "3000", "--out", "my run") as run:
        run.wait_until(samples)
        assert main(["watch", str(out), "--json"]) == 0
        assert json.loads(capsys.readouterr().out)["status"] == "running"
        run.send_signal(signal.SIGINT)
        run.wait_exit(130)
    assert 'lasgd train --resume "my run"' in run.output

    earlier = json.loads((out / "run.json").read_text(encoding="utf-8"))["samples"]
    with lasgd("train", "--resume", "my run", "--ranks", "1", "--workers", "0") as resumed:
        resumed.wait_until(lambda: samples() > earlier + 100)
        resumed.send_signal(signal.SIGINT)
        resumed.wait_exit(130)
    assert "Traceback" not in run.output + resumed.output
    assert list(out.glob("checkpoints/0*.safetensors"))
