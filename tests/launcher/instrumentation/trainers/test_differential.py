"""Each scenario behaves under `lasgd run` as its rows in the compatibility table say."""

from __future__ import annotations

import functools
import sys
from contextlib import ExitStack

import differential
import pytest
import torch

from training_runs import Command, running, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.processes]

PROGRAMS = differential.HERE.parents[3] / "benchmarks/unchanged/programs"
FRAMEWORKS = differential.frameworks()
SCENARIOS = [
    (framework, name) for framework in FRAMEWORKS for name in differential.scenario_names(framework)
]


@pytest.fixture(scope="session")
def server():
    started = []

    @functools.cache
    def server(framework):
        started.append(differential.Server(framework))
        return started[-1]

    yield server
    for each in started:
        each.close()


@pytest.mark.parametrize(("framework", "name"), SCENARIOS)
def test_a_script_gives_the_result_of_one_process_or_is_refused(server, framework, name, tmp_path):
    if failures := server(framework).call(differential.failures, name, tmp_path):
        pytest.fail("\n".join([f"logs: {tmp_path}", *failures]), pytrace=False)


@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_every_stock_class_has_a_row(server, framework):
    assert server(framework).call(differential.names_without_row) == []


@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_the_compatibility_table_is_current(server, framework):
    page, section = differential.PAGE.read_text(), server(framework).call(differential.section)
    assert page.startswith(differential.INTRODUCTION)
    assert f"{section}\n## " in f"{page}\n## ", (
        "run `python tests/launcher/instrumentation/trainers/differential.py`"
    )


@pytest.mark.parametrize(
    "program", ["accelerate_loop.py", "lightning_trainer.py", "transformers_peft.py"]
)
def test_a_new_interpreter_that_imports_the_framework_itself_saves_the_same_weights(
    program, tmp_path
):
    invitation, commands = tmp_path / "invitation", []
    first = ["--machines=2", "--host=127.0.0.1", "--port=0", "--invitation-file", str(invitation)]
    # Without `env`, the interpreter would be forked from one that has imported PyTorch.
    words = ["--", "env", sys.executable, str(PROGRAMS / program), "--samples=640", "--epochs=2"]
    with ExitStack() as stack:
        for name, options in (("first", first), ("second", ["--join", str(invitation)])):
            (tmp_path / name).mkdir()
            arguments = {
                "command": ("-m", "lasgd", "run"),
                "XDG_CACHE_HOME": str(tmp_path / "cache"),
            }
            commands.append(
                stack.enter_context(
                    running(Command(*options, *words, cwd=tmp_path / name, **arguments))
                )
            )
            wait_until(invitation.exists, "the invitation")
        for command in commands:
            assert command.wait() == 0, command.err
    saved = [torch.load(tmp_path / name / "model.pt") for name in ("first", "second")]
    torch.testing.assert_close(*saved, rtol=0, atol=0)
