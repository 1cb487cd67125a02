"""The package alone brings torch and a few small packages; whatever needs more says in one line
what to install.
"""

import ast
import os
import re
import subprocess
import sys
import tomllib
from importlib import metadata
from pathlib import Path

import pytest

import lasgd
from lasgd.__main__ import main
from lasgd.system.extras import EXTRAS, require

SOURCES = Path(lasgd.__file__).parent
PROJECT = tomllib.loads((SOURCES.parent.parent / "pyproject.toml").read_text(encoding="utf-8"))[
    "project"
]
CORE = {"torch", "filelock", "msgspec", "numpy", "platformdirs", "psutil", "safetensors", "zmq"}
CORE |= {"wrapt"}  # the import hooks of the drop-in
CORE |= {"cyclopts", "pydantic", "rich"}  # the command line and the run folder
IN_EXTRAS = {package for packages in EXTRAS.values() for package in packages}
OPTIONAL = {"triton"}  # PyTorch brings it where it works

ALONE = f"""
import sys
sys.modules.update(dict.fromkeys({sorted(IN_EXTRAS)}))  # as good as not installed
import torch, lasgd
from lasgd.algorithms import registry

for name in registry.names():
    model = torch.nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with lasgd.attach(model, optimizer, samples=8, batch_size=1, algorithm=name) as averaging:
        while not averaging.finished:
            model(torch.ones(1, 2)).sum().backward()
            optimizer.step()
"""


def distributions(extra: str) -> set[str]:
    """What pip installs for an extra, without what those packages need in turn."""
    found = set()
    for requirement in PROJECT["optional-dependencies"][extra]:
        name, nested = re.fullmatch(r"([\w-]+)(?:\[([\w,]+)\])?.*", requirement).groups()
        found |= (
            {d for part in nested.split(",") for d in distributions(part)}
            if name == "lasgd"
            else {name.lower()}
        )
    return found


@pytest.mark.slow  # it needs every extra
@pytest.mark.parametrize("extra", EXTRAS)
def test_an_extra_installs_the_packages_that_are_looked_for(extra):
    of_package = metadata.packages_distributions()
    assert {of_package[package][0].lower() for package in EXTRAS[extra]} == distributions(extra)


def test_all_is_every_extra():
    assert distributions("all") == {name for extra in EXTRAS for name in distributions(extra)}


def test_every_package_that_is_imported_is_in_the_core_or_in_an_extra():
    imported = set()
    for path in SOURCES.rglob("*.py"):
        if path.name == "win32.py":  # it imports the many modules of pywin32
            continue
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
            if isinstance(node, ast.Import):
                imported |= {alias.name.partition(".")[0] for alias in node.names}
            elif isinstance(node, ast.ImportFrom):
                imported.add(node.module.partition(".")[0])
    assert imported - sys.stdlib_module_names - {"lasgd"} == CORE | IN_EXTRAS | OPTIONAL


@pytest.mark.slow
def test_attach_needs_no_extra():
    environment = {
        name: value for name, value in os.environ.items() if name not in ("RANK", "WORLD_SIZE")
    }
    done = subprocess.run(
        [sys.executable, "-c", ALONE], env=environment, capture_output=True, text=True, timeout=240
    )
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.parametrize(
    ("arguments", "missing", "said"),
    [
        (
            "train --ranks 2",
            "PIL",
            "'lasgd train' needs more than the core: pip install '.[train]'",
        ),
        (
            "compare",
            "matplotlib",
            "'lasgd compare' needs more than the core: pip install '.[compare]'",
        ),
    ],
)
def test_a_command_whose_extra_is_missing_says_in_one_line_what_to_install(
    monkeypatch, capsys, arguments, missing, said
):
    monkeypatch.setitem(sys.modules, missing, None)
    monkeypatch.setattr(sys, "argv", ["lasgd", *arguments.split()])
    assert main() == 2
    assert (
        capsys.readouterr().err
        == f"lasgd: {said} in lasgd's source folder ({missing} is missing)\n"
    )


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize(
    ("arguments", "expected"),
    [("run -m this", "Zen of Python"), ("watch", "there is no run"), ("doctor", "can train")],
)
def test_run_watch_and_doctor_need_no_extra(tmp_path, arguments, expected):
    (tmp_path / "sitecustomize.py").write_text(
        f"import sys; sys.modules.update(dict.fromkeys({sorted(IN_EXTRAS)}))"
    )
    done = subprocess.run(
        [sys.executable, "-m", "lasgd", *arguments.split()],
        env=os.environ | {"PYTHONPATH": str(tmp_path)},
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=240,
    )
    assert expected in done.stdout + done.stderr


def test_a_package_that_is_there_but_broken_is_not_called_missing(monkeypatch, tmp_path):
    (tmp_path / "wandb.py").write_text(
        "raise ImportError('libthis.so.5: cannot open shared object file')"
    )
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, "wandb", raising=False)
    require("wandb", "this")
    with pytest.raises(ImportError, match="libthis"):
        import wandb  # noqa: F401
