"""Shows the lines that `lasgd run` has printed for an unchanged program, and its current state."""

from __future__ import annotations

import json
import time
from collections.abc import Sequence
from pathlib import Path

import psutil
from rich.live import Live
from rich.text import Text

from lasgd.launcher.processes.escaping_console import EscapingConsole
from lasgd.launcher.processes.notices import Entry, Kind, read_log
from lasgd.launcher.processes.safe_output import print_line
from lasgd.library.common.signals import raise_on_sigint

POLL_INTERVAL_S = 0.5


def watch_program(log: Path, as_json: bool) -> int:
    """Follows `log` until its command ends, and returns 0 if that has succeeded."""
    status, entries = _read(log)
    if as_json:
        notices = [entry.text for entry in entries if entry.kind == "notice"]
        state = _latest(entries, "state")
        print_line(json.dumps({"status": status, "state": state, "notices": notices}))
        return 0

    console = EscapingConsole(highlight=False)
    shown = 0
    state = ""
    with raise_on_sigint(), Live(console=console, transient=True) as live:
        while True:
            for entry in entries[shown:]:
                if entry.kind == "notice":
                    clock = time.strftime("%H:%M:%S", time.localtime(entry.time_s))
                    console.print(Text(f"{clock}  {entry.text}"), soft_wrap=True)
            shown = len(entries)
            if status != "running":
                break
            if state != _latest(entries, "state"):
                state = _latest(entries, "state")
                show = live.update if console.is_terminal else console.print
                show(Text(f"now       {state}", style="bold"))
            time.sleep(POLL_INTERVAL_S)
            status, entries = _read(log)
    if status != "finished":
        print_line(f"the command has {status}")
    return int(status != "finished")


def _read(log: Path) -> tuple[str, list[Entry]]:
    """Returns "running", "finished", "failed" or "vanished", and the entries."""
    # The launcher is looked for first, because it may write its last entry and exit in between.
    start = next(read_log(log))
    try:
        launcher = psutil.Process(int(start.text))
        is_alive = launcher.create_time() < start.time_s + 1 and launcher.status() != "zombie"
    except psutil.Error:
        is_alive = False
    entries = list(read_log(log))
    if exit_code := _latest(entries, "exit"):
        return "finished" if exit_code == "0" else "failed", entries
    return "running" if is_alive else "vanished", entries


def _latest(entries: Sequence[Entry], kind: Kind) -> str:
    return next((entry.text for entry in reversed(entries) if entry.kind == kind), "")
