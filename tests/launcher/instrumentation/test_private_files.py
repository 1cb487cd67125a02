"""A further GPU's program reads the same files as the first one, and changes none."""

from __future__ import annotations

import subprocess
import sys

import pytest

pytestmark = pytest.mark.processes

REDIRECT = """
import os, shutil, sys
from pathlib import Path
from lasgd.launcher.instrumentation.private_files import redirect_writes
from lasgd.library.common.import_hooks import after_import

redirect_writes(sys.argv[1], after_import)
"""

PYTHON_FILES = """
assert Path("../data").read_text() == "data"
with open("runs/log", "a") as log:
    log.write(" second")
assert Path("runs/log").read_text() == "first second"
Path("runs/model").resolve().write_text("other")
os.makedirs("runs/new/deep")
Path("runs/new/deep/part").write_text("part")
os.replace("runs/new/deep/part", "runs/new/deep/whole")
assert os.listdir("runs/new/deep") == ["whole"]
shutil.copy2("runs/model", "../data")
os.rename("runs/old", "runs/renamed")
os.remove("runs/log")
shutil.rmtree("runs")
"""

NATIVE_FILES = """
import torch
from safetensors.torch import save_file

torch.save(torch.ones(2), "runs/model")
assert torch.load("runs/model").sum() == 2
save_file({"weight": torch.ones(2)}, "runs/old")
"""


@pytest.mark.parametrize("body", [PYTHON_FILES, pytest.param(NATIVE_FILES, marks=pytest.mark.slow)])
def test_a_program_finds_what_it_has_written_and_no_shared_file_changes(tmp_path, body):
    shared, private = tmp_path / "shared", tmp_path / "private"
    (shared / "project" / "runs").mkdir(parents=True)
    private.mkdir()
    files = {"data": "data", "project/runs/log": "first"}
    files |= {"project/runs/model": "model", "project/runs/old": "old"}
    for name, text in files.items():
        (shared / name).write_text(text)
    before = sorted(shared.rglob("*"))

    command = [sys.executable, "-c", REDIRECT + body, str(private)]
    subprocess.run(command, cwd=shared / "project", check=True, timeout=240)
    assert sorted(shared.rglob("*")) == before
    assert {name: (shared / name).read_text() for name in files} == files
