"""The live display of a run's progress, which is read from its run folder."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from lasgd.launcher.processes.escaping_console import EscapingConsole
from lasgd.library.run_folder.progress import read_state
from lasgd.library.run_folder.status import HEARTBEAT_TIMEOUT_S

POLL_INTERVAL_S = 1.0
LOG_INTERVAL_S = 10.0
MAX_ROWS = 16


class ProgressDisplay(AbstractContextManager["ProgressDisplay"]):
    """Shows the state of the run in `folder` whenever `poll` is called.

    On a terminal it redraws a table. Otherwise it prints a line every `LOG_INTERVAL_S` seconds.
    Each warning of the run is printed once.
    """

    def __init__(self, folder: Path, console: Console | None = None):
        self._folder = folder
        self._console = console or EscapingConsole()
        self._live = Live(console=self._console, auto_refresh=False, transient=True)
        self._state: Mapping[str, Any] | None = None
        self._warnings: set[str] = set()
        self._polled_s = -POLL_INTERVAL_S
        self._changed_s = self._printed_s = time.perf_counter()

    def __enter__(self) -> ProgressDisplay:
        if self._console.is_terminal:
            self._live.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._live.stop()

    def warn(self, message: str) -> None:
        """Prints a warning above the display, unless it has been printed before."""
        if message not in self._warnings:
            self._warnings.add(message)
            self._console.print(Text(f"! {message}", style="yellow"), soft_wrap=True)

    def poll(self) -> None:
        """Reads the run folder and updates the display, at most once a second."""
        now_s = time.perf_counter()
        if now_s - self._polled_s < POLL_INTERVAL_S:
            return
        self._polled_s = now_s
        state = read_state(self._folder) or self._state
        if state is None:
            self._live.update(Text("waiting for the first step", style="dim"), refresh=True)
            return
        if state != self._state:
            self._state = state
            self._changed_s = now_s
        for message in state["notes"]:
            self.warn(message)

        line = format_state(state)
        silent_s = now_s - self._changed_s
        if all(rank["state"] == "left" for rank in state["ranks"]):
            line = "training has ended; waiting for the results"
        elif silent_s > HEARTBEAT_TIMEOUT_S:
            line = f"no update from this run for {format_duration(silent_s)}"
        if self._console.is_terminal:
            self._live.update(_render(state, line), refresh=True)
        elif now_s - self._printed_s >= LOG_INTERVAL_S:
            self._printed_s = now_s
            self._console.print(Text(line), soft_wrap=True)


def format_state(state: Mapping[str, Any]) -> str:
    """Returns the statistics of a whole run as one line."""
    left = "unknown time" if state["left_s"] is None else format_duration(state["left_s"])
    line = (
        f"{state['progress']:.0%}, {state['samples']:,} samples, {left} left, "
        f"{format_number(state['samples_per_s'], ',.0f')} samples/s, "
        f"loss {format_number(state['loss'], '.4f')}, {state['rounds']:,} rounds in {state['wire']}"
    )
    if state["lost"]:
        line += f", lost ranks: {state['lost']}"
    return line


def _render(state: Mapping[str, Any], line: str) -> RenderableType:
    rows = [
        {
            "rank": str(rank["rank"]),
            "steps/s": format_number(rank["steps_per_s"], ".1f"),
            "samples": f"{rank['samples']:,}",
            "staleness": format_number(rank["staleness_steps"], ".1f"),
            "waited": f"{rank['waited_s']:.1f} s",
            "loss": format_number(rank["loss"], ".4f"),
            "state": rank["state"],
            "link": _format_link(rank),
        }
        for rank in state["ranks"]
    ]
    bar = ProgressBar(total=1.0, completed=state["progress"])
    return Group(Text(state["title"], style="bold"), bar, Text(f"\n{line}"), rank_table(rows))


def _format_link(rank: Mapping[str, Any]) -> str:
    parts = [rank["route"] or "-"]
    if rank["bytes_per_s"]:
        parts.append(f"{8e-6 * rank['bytes_per_s']:,.2f} Mbit/s")
    if rank["round_trip_s"]:
        parts.append(f"{1000 * rank['round_trip_s']:,.0f} ms")
    return ", ".join(parts)


def rank_table(rows: Sequence[Mapping[str, str]]) -> Table:
    """Returns a table of the first `MAX_ROWS` ranks, each given as its cells by column name."""
    table = Table(box=None, padding=(0, 2, 0, 0), header_style="dim", pad_edge=False)
    for name in rows[0]:
        table.add_column(name, justify="right")
    for row in rows[:MAX_ROWS]:
        table.add_row(*map(Text, row.values()))
    if len(rows) > MAX_ROWS:
        table.caption = f"and {len(rows) - MAX_ROWS:,} more ranks"
    return table


def format_duration(seconds: float) -> str:
    """Formats seconds as h:mm:ss, such as `0:01:05`. Hours may exceed 24."""
    total = max(0, round(seconds))
    return f"{total // 3600}:{total // 60 % 60:02d}:{total % 60:02d}"


def format_number(value: float | None, style: str) -> str:
    """Formats a number with a format spec, or returns a dash for None."""
    if value is None:
        return "-"
    return f"{value:{style}}"
