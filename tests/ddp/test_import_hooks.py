"""The drop-in replaces a library's names whichever module the program imports first."""

import subprocess
import sys

import pytest


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.linux
@pytest.mark.parametrize(
    "launcher",
    [pytest.param("lasgd run", marks=pytest.mark.smoke), "lasgd.ddp", "lasgd run -- -m lasgd.ddp"],
)
def test_deepspeed_may_be_imported_before_torch(launcher, tmp_path, monkeypatch):
    monkeypatch.setenv("DS_ACCELERATOR", "cpu")
    code = """
from deepspeed import initialize
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel
for replaced in (initialize, fully_shard, DistributedDataParallel.__init__):
    print("defined in", replaced.__globals__["__name__"].partition(".")[0])
"""
    (tmp_path / "script.py").write_text(code)
    words = launcher.replace("--", f"-- {sys.executable}").split()
    command = [sys.executable, "-m", *words, "script.py"]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=200)
    assert result.returncode == 0, result.stdout + result.stderr
    assert result.stdout.count("defined in lasgd") == 3, result.stdout
