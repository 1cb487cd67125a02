"""Shows the progress of a comparison: the share that is done, the present run, and a table of the finished runs."""

from __future__ import annotations

import re
import time
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from lasgd.lab.compare.figures import RunOutput, percent, seconds
from lasgd.lab.compare.plan import PlannedRun
from lasgd.processes.console import EscapingConsole
from lasgd.recipe.display.progress_view import format_duration

ROWS = 12  # of the table while the comparison runs; the report has all runs

_SHARE = re.compile(r"\((\d+)%\)")


class ComparisonProgress:
    """Shows one comparison; a context manager. A terminal gets a moving display, and a file a line for each event."""

    def __init__(self, console: Console | None = None) -> None:
        self._console = console or EscapingConsole()
        self._live: Live | None = None
        self._left: Sequence[PlannedRun] = ()
        self._done = 0
        self._took_s: dict[PlannedRun, float] = {}
        self._present: PlannedRun | None = None
        self._since_s = time.monotonic()
        self._tail: Callable[[], str] = str
        self._said_last = ""
        self._results: Mapping[str, Any] = {"runs": []}
        self._failed = 0

    def __enter__(self) -> ComparisonProgress:
        if self._console.is_terminal:
            self._live = Live(console=self._console, get_renderable=self.render, refresh_per_second=4, transient=True)
            self._live.start()
        return self

    def __exit__(self, *_: object) -> None:
        live, self._live = self._live, None
        if live is not None:
            live.stop()

    # What the engine tells

    def before(self, finished: int) -> None:
        """Sets the number of runs that earlier calls have finished."""
        self._done = finished

    def plan(self, left: Sequence[PlannedRun]) -> None:
        """Sets the runs that are left, with the one that begins next."""
        self._left = left

    def begin(self, cell: PlannedRun, tail: Callable[[], str]) -> None:
        """Shows that a run begins; `tail` returns the last line that the run has printed."""
        self._present, self._tail, self._since_s = cell, tail, time.monotonic()
        if self._live is None:
            number = self._done + 1
            self.say(f"run {number} of {self._done + len(self._left)}: {named(cell)}; {self._time_left()}")

    def tick(self) -> None:
        """Updates the last line of the present run; called a few times a second."""
        self._said_last = self._tail()

    def end(self, cell: PlannedRun, found: RunOutput) -> None:
        """Shows that a run has ended, and how."""
        self._present, self._said_last = None, ""
        self._done += found.status in ("finished", "failed")
        if found.took_s is not None:
            self._took_s[cell] = found.took_s
        self._failed += found.status == "failed"
        if found.status != "finished":
            self.say(f"! {named(cell)}: {found.status}: {found.error or 'no reason given'}", "yellow")
        elif self._live is None:
            final = (found.run or {}).get("final") or {}
            self.say(f"{named(cell)}: top-1 {percent(final.get('top1'))} after {format_duration(found.took_s or 0)}")

    def finished(self, results: Mapping[str, Any]) -> None:
        """Sets the new content of results.json, for the table."""
        self._results = results

    def say(self, text: str, style: str = "") -> None:
        """Prints a line that stays on the screen."""
        self._console.print(Text(text, style=style), soft_wrap=self._live is None)

    # What is shown

    def render(self) -> RenderableType:
        """The display in its present state."""
        lines: list[RenderableType] = []
        if rows := [run for run in self._results["runs"] if run["status"] != "missing"]:
            lines.append(table(rows[-ROWS:]))
            if len(rows) > ROWS:
                lines.append(Text(f"and {len(rows) - ROWS:,} runs before these", style="dim"))
        total = self._done + len(self._left) - (0 if self._present else min(1, len(self._left)))
        share = (self._done + self._share()) / total if total else 1.0
        failed = f", {self._failed} failed" if self._failed else ""
        bar = Table.grid(padding=(0, 1), expand=True)
        bar.add_column(ratio=1)
        bar.add_column(justify="right", no_wrap=True)
        bar.add_row(
            ProgressBar(total=1.0, completed=min(1.0, share)),
            f"{self._done:,} of {total:,} runs{failed}  {self._time_left()}",
        )
        lines.append(bar)
        if self._present is not None:
            heading = Text(named(self._present), style="bold", no_wrap=True, overflow="ellipsis")
            heading.append(f"  {format_duration(time.monotonic() - self._since_s)}", style="dim")
            said = Text(self._said_last or "starting ...", style="dim", no_wrap=True, overflow="ellipsis")
            lines += [heading, said]
        return Group(*lines)

    def _share(self) -> float:
        """The share of the present run that is done, as its last line says."""
        if self._present is None:
            return 0.0
        found = _SHARE.search(self._said_last)
        return int(found[1]) / 100 if found else 0.0

    def _time_left(self) -> str:
        """An estimate from the runs of this call."""
        if not self._took_s:
            return "time left unknown"
        seconds = sum(map(self._expected_s, self._left))
        if self._present is not None:
            seconds -= min(time.monotonic() - self._since_s, self._expected_s(self._present))
        return f"about {format_duration(seconds)} left"

    def _expected_s(self, cell: PlannedRun) -> float:
        """The mean duration of runs with the same entry and condition, else with the same condition, else of all."""
        groups: dict[int, list[float]] = defaultdict(list)
        for other, took_s in self._took_s.items():
            same_condition = other.condition == cell.condition and other.is_virtual == cell.is_virtual
            groups[0 if same_condition and other.entry == cell.entry else 1 if same_condition else 2].append(took_s)
        nearest = groups[min(groups)]
        return sum(nearest) / len(nearest)


def named(cell: PlannedRun) -> str:
    """Names one run for people."""
    lr = "" if cell.lr is None else f", lr {cell.lr:g}"
    return f"{cell.entry.label}, {cell.condition}, seed {cell.seed}{lr}{', virtual' if cell.is_virtual else ''}"


def table(runs: Sequence[Mapping[str, Any]]) -> Table:
    """A table of runs as results.json holds them."""
    found = Table(box=None, padding=(0, 2, 0, 0), header_style="dim", pad_edge=False)
    for name in ("algorithm", "condition"):
        found.add_column(name, overflow="fold")
    for name in ("seed", "lr", "to target", "top-1", "retention", "waited"):
        found.add_column(name, justify="right", no_wrap=True)
    for run in runs:
        row = [run["algorithm"], run["condition"], str(run["seed"]), f"{run['lr']:g}"]
        if run["status"] == "finished":
            row += [seconds(run["seconds_to_target"]), percent(run["final_top1"])]
            found.add_row(*row, percent(run["retention"]), seconds(run["waited_s"]))
        else:
            found.add_row(*row, run["status"], style="yellow")
    return found
