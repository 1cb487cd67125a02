"""`lasgd doctor --listen` keeps secrets out of logs."""

import re
import sys

import pytest

from lasgd.commands.app import main


@pytest.fixture
def run_command(monkeypatch, capsys, tmp_path):
    monkeypatch.delenv("LASGD_SECRET", raising=False)
    monkeypatch.delenv("LASGD_SECRET_FILE", raising=False)
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    monkeypatch.setattr("lasgd.commands.doctor.check_host", lambda folder: [])
    monkeypatch.setattr(
        "lasgd.commands.diagnostics.network_checks.NetworkCheckServer.wait_client", lambda *_: None
    )

    def run(is_terminal: bool) -> str:
        monkeypatch.setattr(sys.stdout, "isatty", lambda: is_terminal)
        assert main(["doctor", "--listen", "--port", "0"]) == 0
        return "".join(capsys.readouterr())

    return run


def test_a_generated_secret_goes_to_a_private_file_if_output_is_redirected(run_command, tmp_path):
    output = run_command(is_terminal=False)
    [file] = tmp_path.iterdir()
    assert file.stat().st_mode & 0o777 == 0o600
    assert f"LASGD_SECRET_FILE={file} lasgd" in output and file.read_text() not in output


def test_a_generated_secret_is_printed_to_a_terminal(run_command):
    assert re.search("LASGD_SECRET=[0-9a-f]{64} lasgd", run_command(is_terminal=True))


def test_a_supplied_secret_is_neither_printed_nor_stored(run_command, monkeypatch, tmp_path):
    monkeypatch.setenv("LASGD_SECRET", "0123456789abcdef" * 4)
    assert "0123456789abcdef" not in run_command(is_terminal=True)
    assert not any(tmp_path.iterdir())
