"""Control characters are escaped before they reach a terminal."""

import io
import json

import pytest
from rich.live import Live
from rich.table import Table
from rich.text import Text

from lasgd.errors import escape_controls
from lasgd.launcher.processes.rank_main import ERROR_FILE, read_error, record_error
from lasgd.system.escaping_console import EscapingConsole

CLEARS = "cat\x1b[2J\x9b2J\r\x07.jpg"
SHOWN = r"cat\x1b[2J\x9b2J\r\x07.jpg"


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("Käse 猫 🐈\tand\nmore", "Käse 猫 🐈\tand\nmore"),
        (CLEARS, SHOWN),
        ("gpj.\u202etac", r"gpj.\u202etac"),
        (b"caf\xe9".decode("utf-8", "surrogateescape"), r"caf\udce9"),
    ],
)
def test_only_control_characters_are_escaped(text, shown):
    assert escape_controls(text) == shown
    assert escape_controls(shown) == shown


def test_a_console_shows_names_and_still_uses_control_codes_of_its_own():
    file = io.StringIO()
    console = EscapingConsole(file=file, force_terminal=True, width=100, color_system="standard")
    table = Table("name")
    table.add_row(CLEARS)
    console.print(Text(CLEARS, style="red"))
    with Live(table, console=console, auto_refresh=False):
        pass
    written = file.getvalue()
    # in the table, where there is less room, it is cut off
    assert written.count(r"cat\x1b[2J\x") >= 2
    assert "\x1b[2J" not in written
    assert "\x9b" not in written
    assert "\x1b[31m" in written
    assert "\x1b[?25h" in written


def test_a_rank_s_error_is_escaped_because_torchrun_prints_it(tmp_path, monkeypatch):
    monkeypatch.setenv(ERROR_FILE, str(tmp_path / "error.json"))
    record_error(ValueError(CLEARS))
    error = read_error(tmp_path / "error.json")
    assert error is not None
    assert error.text == SHOWN
    assert CLEARS not in error.traceback
    assert (
        json.loads((tmp_path / "error.json").read_text())["message"]["message"]
        == f"ValueError: {SHOWN}"
    )
