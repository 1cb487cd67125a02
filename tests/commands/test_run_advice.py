"""The commands that `lasgd run` names at the end of a job that has not finished."""

import shlex

import pytest

from lasgd.commands.app import app
from lasgd.commands.run import delimit_command
from lasgd.commands.run_advice import report_continuation
from lasgd.commands.run_options import read_settings, read_shutdown_timeout_s
from lasgd.errors import ConfigurationError
from lasgd.launcher.ddp.offers import RunSettings

pytestmark = pytest.mark.posix

PROGRAM = ["train.py", "--steps={12/ranks}", '{"name": "$a b"}', "{}"]
FIRST = "--machines 2:4 --max-restarts 7 --timeout 9 --shutdown-timeout 0 --ranks 1 --sync out"


def parse(line):
    tokens = ["run", *delimit_command(shlex.split(line)[2:])]
    _, bound, _ = app.parse_args(tokens, exit_on_error=False, print_error=False)
    return bound.kwargs["options"], [word for word in bound.args if word != "--"]


def suggest(options, settings, capsys):
    own, _ = parse(f"lasgd run {options} train.py")
    report_continuation(own, PROGRAM, settings, has_joined=own.join is not None)
    lines = capsys.readouterr().err.splitlines()
    return own, [parse(line) for line in lines if line.startswith(" ")]


def test_the_first_machine_gets_its_own_command_without_a_new_invitation(capsys):
    expected, _ = parse(f"lasgd run {FIRST} --port 7 train.py")
    options = f"{FIRST} --port 7 --renew-invitation"
    assert suggest(options, RunSettings(2, 7, 9), capsys)[1] == [(expected, PROGRAM)]


def test_another_machine_can_join_again_or_become_the_first_with_the_same_settings(capsys):
    settings = read_settings(parse(f"lasgd run {FIRST} train.py")[0], [], (12,))
    own, [again, (promoted, program)] = suggest("--join a:1 --ranks 1 --sync out", settings, capsys)
    assert again == (own, PROGRAM) and program == PROGRAM
    assert (promoted.join, promoted.sync) == (None, "out")
    assert read_settings(promoted, [], (12,)) == settings


def test_an_invitation_is_not_printed(capsys):
    _, [(again, _), _] = suggest(f"--join lasgd-{'A' * 42}", RunSettings(2, 1, None), capsys)
    assert again.join == "INVITATION"


def test_a_run_that_cannot_resume_gets_no_command(capsys):
    assert suggest("--machines 2", RunSettings(2, 0, None), capsys)[1] == []


@pytest.mark.parametrize("value", ["soon", "-1", "nan", "inf"])
def test_a_wrong_shutdown_timeout_is_named(value, monkeypatch):
    monkeypatch.setenv("TORCH_ELASTIC_SHUTDOWN_TIMEOUT", value)
    with pytest.raises(ConfigurationError, match="TORCH_ELASTIC_SHUTDOWN_TIMEOUT should be"):
        read_shutdown_timeout_s(parse("lasgd run --ranks 1 train.py")[0])
