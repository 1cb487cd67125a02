"""The terminal display of a comparison: a progress bar, the current run and the completed runs."""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from lasgd.lab.compare.formatting import format_percent, format_seconds
from lasgd.lab.compare.plan import PlannedRun
from lasgd.lab.compare.results import RunOutput
from lasgd.launcher.processes.escaping_console import EscapingConsole
from lasgd.recipe.display.progress_view import format_duration

MAX_ROWS = 12  # in the live table; the report lists all runs

_PERCENT_DONE = re.compile(r"\((\d+)%\)")


class ComparisonProgress:
    """A context manager that displays a comparison: live on a terminal, otherwise as log lines."""

    def __init__(self, console: Console | None = None) -> None:
        self._console = console or EscapingConsole()
        self._live: Live | None = None
        self._remaining: Sequence[PlannedRun] = ()  # includes the current run
        self._rows: Sequence[Mapping[str, Any]] = ()
        self._completed = 0
        self._durations_s: dict[PlannedRun, float] = {}
        self._current: PlannedRun | None = None
        self._start_s = time.perf_counter()
        self._tail: Callable[[], str] = str
        self._last_line = ""
        self._failed = 0

    def __enter__(self) -> ComparisonProgress:
        if self._console.is_terminal:
            self._live = Live(
                console=self._console,
                get_renderable=self.render,
                refresh_per_second=4,
                transient=True,
            )
            self._live.start()
        return self

    def __exit__(self, *_: object) -> None:
        live = self._live
        self._live = None
        if live is not None:
            live.stop()

    def set_completed(self, count: int) -> None:
        """Sets the number of runs that an earlier invocation has completed."""
        self._completed = count

    def set_remaining(self, runs: Sequence[PlannedRun]) -> None:
        """Sets the runs that are still to be executed, including the one that starts next."""
        self._remaining = runs

    def show_results(self, rows: Sequence[Mapping[str, Any]]) -> None:
        """Displays `rows`, which are the runs in results.json, in the live table."""
        self._rows = rows

    def start_run(self, run: PlannedRun, tail: Callable[[], str]) -> None:
        """Displays the start of a run. `tail` returns the last line of the run's log."""
        self._current = run
        self._tail = tail
        self._start_s = time.perf_counter()
        if self._live is None:
            total = self._completed + len(self._remaining)
            time_left = self._format_time_left()
            self.log(f"run {self._completed + 1} of {total}: {_format_run(run)}; {time_left}")

    def tick(self) -> None:
        """Refreshes the displayed log line of the current run.

        It is called a few times per second.
        """
        self._last_line = self._tail()

    def end_run(self, run: PlannedRun, output: RunOutput) -> None:
        """Counts a run that has ended, and displays its accuracy or its error."""
        self._current = None
        self._last_line = ""
        # An interrupted run is repeated when the comparison resumes, so it does not count.
        if output.status in ("finished", "failed"):
            self._completed += 1
        if output.status == "failed":
            self._failed += 1
        if output.took_s is not None:
            self._durations_s[run] = output.took_s
        if output.status != "finished":
            self.log(
                f"! {_format_run(run)}: {output.status}: {output.error or 'no reason given'}",
                "yellow",
            )
        elif self._live is None:
            top1 = format_percent(output.summarize()["final_top1"])
            self.log(
                f"{_format_run(run)}: top-1 {top1} after {format_duration(output.took_s or 0)}"
            )

    def log(self, text: str, style: str = "") -> None:
        """Prints a permanent line above the live display."""
        self._console.print(Text(text, style=style), soft_wrap=self._live is None)

    def render(self) -> RenderableType:
        """Returns the current table and progress bar as a Rich renderable."""
        lines: list[RenderableType] = []
        rows = [run for run in self._rows if run["status"] != "missing"]
        if rows:
            lines.append(build_runs_table(rows[-MAX_ROWS:]))
        if len(rows) > MAX_ROWS:
            lines.append(Text(f"and {len(rows) - MAX_ROWS:,} runs before these", style="dim"))
        lines.append(self._render_bar())
        if self._current is not None:
            lines += self._render_current(self._current)
        return Group(*lines)

    def _render_bar(self) -> Table:
        total = self._completed + len(self._remaining)
        if self._current is None and self._remaining:
            total -= 1  # the run that has just ended is still among the remaining ones
        done: float = self._completed
        match = _PERCENT_DONE.search(self._last_line)  # the current run logs its own progress
        if match:
            done += int(match[1]) / 100
        fraction = done / total if total else 1.0
        counts = f"{self._completed:,} of {total:,} runs"
        if self._failed:
            counts += f", {self._failed} failed"
        bar = Table.grid(padding=(0, 1), expand=True)
        bar.add_column(ratio=1)
        bar.add_column(justify="right", no_wrap=True)
        bar.add_row(
            ProgressBar(total=1.0, completed=min(1.0, fraction)),
            f"{counts}  {self._format_time_left()}",
        )
        return bar

    def _render_current(self, run: PlannedRun) -> list[Text]:
        heading = Text(_format_run(run), style="bold", no_wrap=True, overflow="ellipsis")
        heading.append(f"  {format_duration(time.perf_counter() - self._start_s)}", style="dim")
        last_line = self._last_line or "starting ..."
        return [heading, Text(last_line, style="dim", no_wrap=True, overflow="ellipsis")]

    def _format_time_left(self) -> str:
        """Formats the remaining time, estimated from the durations of the runs completed so far."""
        if not self._durations_s:
            return "time left unknown"
        remaining_s = sum(map(self._estimate_duration_s, self._remaining))
        if self._current is not None:
            # A run that takes longer than expected does not shorten the estimate for the others.
            elapsed_s = time.perf_counter() - self._start_s
            remaining_s -= min(elapsed_s, self._estimate_duration_s(self._current))
        return f"about {format_duration(remaining_s)} left"

    def _estimate_duration_s(self, run: PlannedRun) -> float:
        """Estimates a run's duration from the most similar runs that have completed."""
        same_condition = []
        same_entry_and_condition = []
        for other, took_s in self._durations_s.items():
            if other.condition == run.condition and other.is_virtual == run.is_virtual:
                same_condition.append(took_s)
                if other.entry == run.entry:
                    same_entry_and_condition.append(took_s)
        nearest = same_entry_and_condition or same_condition or list(self._durations_s.values())
        return sum(nearest) / len(nearest)


def _format_run(run: PlannedRun) -> str:
    """Returns a run's display name, such as `lasgd, slow, seed 0, lr 0.1`."""
    name = f"{run.entry.label}, {run.condition}, seed {run.seed}"
    if run.lr is not None:
        name += f", lr {run.lr:g}"
    if run.is_virtual:
        name += ", virtual"
    return name


def build_runs_table(runs: Sequence[Mapping[str, Any]]) -> Table:
    """Returns a terminal table of the main statistics of `runs`, which are rows of results.json."""
    table = Table(box=None, padding=(0, 2, 0, 0), header_style="dim", pad_edge=False)
    for name in ("algorithm", "condition"):
        table.add_column(name, overflow="fold")
    for name in ("seed", "lr", "to target", "top-1", "retention", "waited"):
        table.add_column(name, justify="right", no_wrap=True)
    for run in runs:
        row = [run["algorithm"], run["condition"], str(run["seed"]), f"{run['lr']:g}"]
        if run["status"] == "finished":
            row += [format_seconds(run["seconds_to_target"]), format_percent(run["final_top1"])]
            table.add_row(*row, format_percent(run["retention"]), format_seconds(run["waited_s"]))
        else:
            table.add_row(*row, run["status"], style="yellow")
    return table
