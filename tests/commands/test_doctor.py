"""The command `lasgd doctor`, on one host and between two."""

from __future__ import annotations

import re
import shlex

import pytest

from lasgd.commands import doctor
from lasgd.commands.app import main
from lasgd.commands.diagnostics.host_checks import DiagnosticResult, failure
from training_runs import wait_until
from two_hosts import two_hosts


def test_the_exit_code_is_1_only_if_something_is_wrong(monkeypatch, capsys):
    found = [
        DiagnosticResult("cores", "2"),
        DiagnosticResult("host name", "localhost", "On several hosts, rename it."),
    ]
    monkeypatch.setattr(doctor, "check_host", lambda _: found)
    assert main(["doctor"]) == 0
    found.append(failure("disk", "0 GB free", "Free some space."))
    assert main(["doctor"]) == 1
    assert capsys.readouterr().out.endswith("error disk: 0 GB free\n      -> Free some space.\n")


def test_text_from_another_host_is_escaped(capsys):
    assert doctor.print_results([DiagnosticResult("host", "\x1b[2J\x9b1m", "Rename \x1b[8mit.")])
    assert capsys.readouterr().out == "note  host: \\x1b[2J\\x9b1m\n      -> Rename \\x1b[8mit.\n"


def test_invalid_options_are_reported_before_any_check(monkeypatch, capsys):
    monkeypatch.delenv("LASGD_SECRET", raising=False)
    monkeypatch.delenv("LASGD_SECRET_FILE", raising=False)
    for arguments, said in (
        (["10.0.0.1:29500", "--listen"], "either --listen or HOST:PORT"),
        (["10.0.0.1:http"], "'10.0.0.1:http' should be HOST:PORT"),
        (
            ["10.0.0.1"],
            "copy the whole command that `lasgd doctor --listen` prints at 10.0.0.1:29500",
        ),
    ):
        assert main(["doctor", *arguments]) == 2
        output = capsys.readouterr()
        assert said in output.err and not output.out


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.root
def test_the_command_that_one_host_prints_finds_nothing_wrong_on_another(tmp_path):
    with two_hosts(tmp_path) as both:
        first, second = both.hosts
        first.start("-m", "lasgd", "doctor", "--listen")
        shown = wait_until(
            lambda: re.search(r"^ +(LASGD_SECRET_FILE=\S+) (lasgd doctor \S+)$", first.said, re.M),
            "a command",
        )
        secret, command = shown[1].partition("=")[2], shlex.split(shown[2])
        assert command[2] == f"{first.address}:29500"
        assert second.start("-m", *command, LASGD_SECRET_FILE=secret).wait(60) == 0, second.said
        for word in (
            "Mbit/s to first-host",
            "from first-host to second-host: open",
            "from second-host to first-host: open",
        ):
            assert word in second.said
        assert "error" not in second.said
        both.cut()
        assert second.start("-m", *command, LASGD_SECRET_FILE=secret).wait(60) == 1, second.said
        assert "no store can be reached" in second.said
