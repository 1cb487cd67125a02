"""Prints the live progress and the final summary of a run, which it reads from the run folder."""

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

from lasgd.errors import format_count, format_ranks
from lasgd.records.folder.job_state import read_job_state
from lasgd.records.folder.progress import HEARTBEAT_TIMEOUT_S, read_state
from lasgd.records.folder.run_info import RunRecord, read_run
from lasgd.system.escaping_console import EscapingConsole
from lasgd.system.output import format_duration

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
        job = read_job_state(self._folder)
        for message in job.notes if job else ():
            self.warn(message)
        if job and not job.has_statistics:
            line = job.describe_progress()
            if job.machines and job.silent_s > HEARTBEAT_TIMEOUT_S:
                line = _describe_silence(job.silent_s)
            screen = Text(line)
        elif state := read_state(self._folder) or self._state:
            line = self._follow(state, now_s)
            screen = _render(state, line)
        else:
            self._live.update(Text("waiting for the first step", style="dim"), refresh=True)
            return

        if safety := job and job.describe_safety():
            line += f"; {safety}"
            screen = Group(screen, Text(safety))
        if self._console.is_terminal:
            self._live.update(screen, refresh=True)
        elif now_s - self._printed_s >= LOG_INTERVAL_S:
            self._printed_s = now_s
            self._console.print(Text(line), soft_wrap=True)

    def _follow(self, state: Mapping[str, Any], now_s: float) -> str:
        """Prints the new warnings of the ranks' `state`, and returns its line."""
        if state != self._state:
            self._state = state
            self._changed_s = now_s
        for message in state["notes"]:
            self.warn(message)
        silent_s = now_s - self._changed_s
        if all(rank.get("state") == "left" for rank in state["ranks"]):
            return "training has ended; waiting for the results"
        if silent_s > HEARTBEAT_TIMEOUT_S:
            return _describe_silence(silent_s)
        return state.get("summary") or format_state(state)  # a DDP run has a summary


def _describe_silence(silent_s: float) -> str:
    return f"no update from this run for {format_duration(silent_s)}"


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
    title = Text(state["title"], style="bold")
    if "summary" in state:
        rows = [
            {
                "rank": str(rank["rank"]),
                "computed": format_duration(rank["computed_s"]),
                "waited": format_duration(rank["waited_s"]),
            }
            for rank in state["ranks"]
        ]
        return Group(title, Text(line), rank_table(rows))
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
    return Group(title, bar, Text(f"\n{line}"), rank_table(rows))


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


def format_number(value: float | None, style: str) -> str:
    """Formats a number with a format spec, or returns a dash for None."""
    if value is None:
        return "-"
    return f"{value:{style}}"


# The summary at the end of a run


OVERRUN_LIMIT = 0.02
"""The fraction of local steps that may exceed the emulated step time before the measured throughput
counts as unreliable."""

MAX_WARNINGS = 8


def print_summary(out: Path) -> None:
    """Prints the results, the ranks and the warnings in the run.json of the folder `out`."""
    run = read_run(out)
    console = EscapingConsole()
    for name, value in _results(run).items():
        console.print(Text.assemble((f"{name:20}", "dim"), value), soft_wrap=True)
    rows = [
        {
            "rank": str(rank.rank),
            "steps": f"{rank.local_steps:,}",
            "rounds": f"{rank.rounds:,}",
            "waited": f"{rank.waited_s:.2f} s",
            "staleness": format_number(rank.staleness_steps.mean, ".1f"),
            "sent": f"{rank.bytes_sent / 1e6:,.1f} MB",
        }
        for rank in run.ranks
    ]
    if rows:
        console.print(rank_table(rows))

    warnings = run_warnings(run)
    if len(warnings) > MAX_WARNINGS:
        warnings[MAX_WARNINGS:] = ["there are more warnings in run.json"]
    for warning in warnings:
        console.print(Text(f"! {warning}", style="yellow"), soft_wrap=True)
    if run.error:
        console.print(Text(f"error: {run.error}", style="red"), soft_wrap=True)
    console.print(Text(f"results: {out}"), soft_wrap=True)


def _results(run: RunRecord) -> dict[str, str]:
    results = {"status": str(run.status)}
    if run.final is not None:
        results["top-1"] = format_number(run.final.top1, ".2%")
        results["top-5"] = format_number(run.final.top5, ".2%")
        results["loss"] = format_number(run.final.loss, ".4f")
    if "axis" not in run.settings:  # a DDP run does not know its samples
        results["samples"] = f"{run.samples:,}"
    if run.resumed_from_samples:
        results["resumed from"] = f"{run.resumed_from_samples:,} samples"
    results["wall time"] = format_duration(run.wall_s)
    if run.virtual_s is not None:
        results["virtual time"] = f"{run.virtual_s:,.1f} s"
    if run.replicas_identical is not None:
        results["replicas identical"] = "yes" if run.replicas_identical else "no"
    if run.link_emulation != "none":
        results["link emulation"] = run.link_emulation
    last_events = {event.rank: event.what for event in run.members}
    lost = sorted(rank for rank, what in last_events.items() if what == "gone")
    if lost:
        results["lost"] = format_ranks(lost)
    return results


def run_warnings(run: RunRecord) -> list[str]:
    """Returns warnings about problems that may affect the results of a run."""
    messages = []
    if run.padding_overrun > OVERRUN_LIMIT:
        messages.append(
            f"{run.padding_overrun:.1%} of the steps took longer than the emulated step time, so "
            "the throughput of this run is unreliable. Use a longer step=, a smaller model or "
            "fewer ranks."
        )
    if run.replicas_identical is False:
        messages.append("the replicas differ at the end. This is a bug in lasgd, please report it.")
    if run.skipped_images:
        images = format_count(len(run.skipped_images), "image")
        messages.append(f"skipped {images}, such as {run.skipped_images[0]}")
    for event in run.health:
        problem = "diverged" if event.found == "diverged" else "had NaN or Inf"
        messages.append(
            f"rank {event.rank} {problem} at round {event.round} and was reset to the mean"
        )
    return messages + run.notes
