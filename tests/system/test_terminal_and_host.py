"""Printed commands can be pasted into any shell, and output and descriptors suffice."""

import json
import shlex
import subprocess
import sys

import pytest

from lasgd.launcher.network.invitation import Invitation
from lasgd.network.messaging.secret import Secret
from lasgd.system import host
from lasgd.system.terminal import portable_path, quote_command
from portable_processes import LIKE_MACOS, python

WORDS = ["--lr=0.1", "my data", r"C:\Users\O'Neil\a b", "a&b|c", "out/{rank}", "(x)", "", "@a;b"]


@pytest.mark.processes
def test_the_shell_of_this_system_splits_a_quoted_command_into_its_words():
    show = "import json, sys; print(json.dumps(sys.argv[1:]))"
    line = quote_command([sys.executable, "-S", "-c", show, *WORDS])
    assert json.loads(subprocess.check_output(line, shell=True, timeout=60)) == WORDS


def test_only_double_quotes_are_used_where_they_suffice_because_cmd_knows_no_others():
    assert quote_command(["train.py", "my data", "{rank}"]) == 'train.py "my data" "{rank}"'


@pytest.mark.parametrize("word", ["$HOME", "`id`", 'a"b', "folder\\", "%PATH%", "it's $5"])
def test_a_word_that_double_quotes_do_not_protect_gets_the_local_notation(monkeypatch, word):
    monkeypatch.setattr(host, "IS_WINDOWS", False)
    assert quote_command([word]) == shlex.quote(word)
    monkeypatch.setattr(host, "IS_WINDOWS", True)
    assert quote_command([word]) == "'" + word.replace("'", "''") + "'"


def test_an_invitation_needs_no_quotes():
    text = Invitation("[::1]:29600", Secret("a passphrase with $pecial %chars% & more")).encode()
    assert quote_command([text]) == text


def test_a_relative_path_is_printed_with_forward_slashes(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    script = tmp_path / "scripts" / "train.py"
    script.parent.mkdir()
    script.touch()
    assert portable_path(str(script.relative_to(tmp_path))) == "scripts/train.py"
    assert portable_path(r"\d+") == r"\d+"


@pytest.mark.processes
def test_redirected_output_can_hold_any_file_name(tmp_path):
    code = (
        "import sys, lasgd.__main__ as m; sys.argv[1:] = ['run', 'Zoë 机.py']; sys.exit(m.main())"
    )
    with python(code, tmp_path) as program:
        program.wait_exit(2)
        assert "there is no file Zoë 机.py" in program.output


@pytest.mark.linux
@pytest.mark.processes
def test_a_process_that_starts_with_256_descriptors_can_open_more(tmp_path):
    code = """
import os, resource
from lasgd.system import host
assert resource.getrlimit(resource.RLIMIT_NOFILE)[0] == 256
assert host.raise_open_file_limit() >= 1000
descriptors = [os.dup(1) for _ in range(900)]
"""
    with python(code, tmp_path, **LIKE_MACOS) as program:
        program.wait_exit(0)
