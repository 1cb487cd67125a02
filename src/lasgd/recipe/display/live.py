"""The live progress display of a run, and the summary that is printed at its end."""

from __future__ import annotations

import threading
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from rich.console import Console
from rich.live import Live
from rich.markup import escape
from rich.measure import Measurement
from rich.table import Table
from rich.text import Text

from lasgd.launcher.processes.escaping_console import EscapingConsole
from lasgd.library.common.errors import format_count, format_ranks
from lasgd.library.core.replica_health import Health
from lasgd.library.run_folder.status import HEARTBEAT_TIMEOUT_S, RunStatus, read_status
from lasgd.recipe.display.lr_headroom import (
    MIN_STABILITY_MARGIN,
    LearningRateHeadroom,
    run_stability_margin,
)
from lasgd.recipe.display.progress_view import (
    MAX_WARNINGS,
    ProgressState,
    ProgressView,
    format_duration,
    format_log_line,
    format_number,
    limit_rows,
    parse_progress,
)

POLL_INTERVAL_S = 1.0
LOG_INTERVAL_S = 10.0
OVERRUN_LIMIT = 0.02
"""Throughput is unreliable if more than this fraction of local steps exceeds the emulated step
time."""

MAX_SUMMARY_RANKS = 12
MAX_SKIPPED_NAMES = 3


class ProgressDisplay:
    """A context manager that shows the progress of a run from a background thread.

    On a terminal it redraws four times a second. Otherwise it prints a plain line every
    `LOG_INTERVAL_S` seconds.
    """

    def __init__(self, title: str, console: Console | None = None) -> None:
        self.title = title
        self._console = console or EscapingConsole()
        self._latest: ProgressState | None = None
        self._status = ""
        self._phase = ""
        self._live: Live | None = None
        self._log_thread: threading.Thread | None = None
        self._closing = threading.Event()
        self._print_lock = threading.Lock()
        # What the log got last. Both the log thread and the caller's thread print, under the lock.
        self._printed_line = ""
        self._printed_notes: Sequence[str] = ()

    def __enter__(self) -> ProgressDisplay:
        if self._console.is_terminal:
            self._live = Live(
                console=self._console, get_renderable=self.render, refresh_per_second=4
            )
            self._live.start()
        else:
            self._log_thread = threading.Thread(
                target=self._print_lines, name="lasgd-display", daemon=True
            )
            self._log_thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def update(self, progress: ProgressState) -> None:
        """Sets the progress to show at the next refresh. Does not block."""
        # The state is immutable and replaced as a whole, so the display thread needs no lock.
        self._latest = progress

    def show_lines(self, lines: Sequence[Mapping[str, Any]], warnings: Sequence[str] = ()) -> None:
        """Sets the title and the progress from the lines of progress.jsonl. Does not block."""
        self._latest = parse_progress(lines, warnings)
        self.title = lines[-1]["title"]

    def status(self, text: str, detail: str = "") -> None:
        """Shows the current phase of the run, such as `evaluating`. An empty `text` means training.

        `detail`, such as `3 of 9`, appears only on terminals. A log gets a line whenever `text`
        changes.
        """
        has_changed = text != self._phase
        self._phase = text
        self._status = f"{text} {detail}".rstrip()
        if self._log_thread is not None and text and has_changed:
            self._print_line()
            self._console.print(Text(text), soft_wrap=True)

    def close(self) -> None:
        """Shows the final progress and stops the background thread.

        Calling it twice is harmless.
        """
        live = self._live
        self._live = None
        if live is not None:
            live.stop()
        log_thread = self._log_thread
        self._log_thread = None
        if log_thread is not None:
            self._closing.set()
            log_thread.join()
            self._print_line()

    def render(self) -> ProgressView:
        """Returns the current progress as a rich renderable."""
        return ProgressView(self.title, self._latest, self._status)

    def _print_lines(self) -> None:
        while not self._closing.wait(LOG_INTERVAL_S):
            self._print_line()

    def _print_line(self) -> None:
        with self._print_lock:
            progress = self._latest
            if progress is None:
                return
            line = format_log_line(progress)
            if line == self._printed_line and progress.notes == self._printed_notes:
                return
            # New warnings are not always last in the list, and the same text may occur again.
            new_notes = Counter(progress.notes) - Counter(self._printed_notes)
            for note in new_notes.elements():
                self._console.print(Text(f"! {note}"), soft_wrap=True)
            self._printed_line = line
            self._printed_notes = progress.notes
            self._console.print(Text(line), soft_wrap=True)


def print_summary(
    run: Mapping[str, Any], console: Console | None = None, out: str | None = None
) -> None:
    """Prints the results, rank table and warnings of a run.

    `run` is the contents of its run.json, and `out` is its folder.
    """
    console = console or EscapingConsole()
    grid = Table.grid(padding=(0, 2))
    grid.add_column(style="dim")
    grid.add_column()
    for name, value in _result_rows(run) + _speed_rows(run) + _cluster_rows(run):
        grid.add_row(name, escape(value))
    console.print()
    console.print(grid)

    if run["ranks"]:
        console.print()
        console.print(widen_table(_rank_table(run["ranks"], _clock_s(run))), crop=False)
        num_hidden = len(run["ranks"]) - MAX_SUMMARY_RANKS
        if num_hidden > 0:
            console.print(Text(f"and {num_hidden:,} more ranks, in run.json", style="dim"))

    is_log = not console.is_terminal
    for warning in run_warnings(run):
        console.print(Text(f"! {warning}", style="yellow"), soft_wrap=is_log)
    if run.get("error"):
        console.print(Text(f"error: {run['error']}", style="red"), soft_wrap=is_log)
    if out is not None:
        console.print(Text(f"results: {out}"), soft_wrap=True)


def _clock_s(run: Mapping[str, Any]) -> float:
    """Returns the duration of a run, which is in virtual time for a simulation."""
    if run.get("virtual_s") is not None:
        return run["virtual_s"]
    return run["wall_s"]


def _result_rows(run: Mapping[str, Any]) -> list[tuple[str, str]]:
    rows = [("status", run["status"])]
    if final := run.get("final"):
        rows.append(("top-1", format_number(final.get("top1"), ".2%")))
        rows.append(("top-5", format_number(final.get("top5"), ".2%")))
        rows.append(("loss", format_number(final.get("loss"), ".4f")))
    if average := run.get("moving_average"):
        rows.append(("top-1 of the moving average", format_number(average.get("top1"), ".2%")))
    return rows


def _speed_rows(run: Mapping[str, Any]) -> list[tuple[str, str]]:
    rows = [("samples", f"{run['samples']:,}")]
    rate_label = "samples/s"
    virtual_s = run.get("virtual_s")
    if virtual_s is not None:
        rate_label = "samples/virtual s"
        rows.append(("virtual time", f"{format_duration(virtual_s)} ({virtual_s:,.1f} s)"))
    rows.append(("wall time", f"{format_duration(run['wall_s'])} ({run['wall_s']:,.1f} s)"))

    # The time of a resumed run does not include its earlier attempts, but its samples do.
    new_samples = run["samples"] - (run.get("resumed_from_samples") or 0)
    clock_s = _clock_s(run)
    rate = new_samples / clock_s if clock_s else None
    rows.append((rate_label, format_number(rate, ",.0f")))
    return rows


def _cluster_rows(run: Mapping[str, Any]) -> list[tuple[str, str]]:
    answers = {True: "yes", False: "no", None: "not compared"}
    rows = [
        ("replicas identical", answers[run.get("replicas_identical")]),
        ("condition", run["condition"]),
    ]
    settings = run.get("settings") or {}
    for name in ("network", "compute"):  # only simulations have these
        if settings.get(name) is not None:
            rows.append((name, str(settings[name])))
    rows.append(("link emulation", run["link_emulation"]))
    if run.get("fragments"):
        rows.append(("fragments", str(run["fragments"])))
    if run.get("resumed_from_samples"):
        rows.append(("resumed from", f"{run['resumed_from_samples']:,} samples"))

    last_events = {event["rank"]: event["what"] for event in run.get("members", ())}
    lost = sorted(rank for rank, what in last_events.items() if what == "gone")
    if lost:
        rows.append(("lost", format_ranks(lost)))
    return rows


def _rank_table(ranks: Sequence[Mapping[str, Any]], clock_s: float) -> Table:
    table = Table(box=None, padding=(0, 2, 0, 0), header_style="dim", pad_edge=False)
    for name in ("rank", "steps", "rounds", "waited", "staleness", "max staleness", "sent"):
        table.add_column(name, justify="right", no_wrap=True)
    for rank in limit_rows(ranks, MAX_SUMMARY_RANKS):
        fraction = rank["waited_s"] / clock_s if clock_s else 0.0
        staleness = rank["staleness_steps"]
        table.add_row(
            str(rank["rank"]),
            f"{rank['local_steps']:,}",
            f"{rank['rounds']:,}",
            f"{rank['waited_s']:.2f} s ({fraction:.2%})",
            format_number(staleness["mean"], ".1f", " steps"),
            format_number(staleness["max"], "g"),
            _format_bytes(rank["bytes_sent"]),
        )
    return table


def widen_table(table: Table) -> Table:
    """Widens `table` in place so that a narrow terminal cuts no column, and returns it.

    Print it with crop=False, so that long lines wrap.
    """
    wide = Console(width=1_000)
    table.width = Measurement.get(wide, wide.options, table).maximum
    return table


def run_warnings(run: Mapping[str, Any]) -> list[str]:
    """Returns warnings about problems that may affect the results in a run.json."""
    messages = []
    overrun = run.get("padding_overrun") or 0.0
    if overrun > OVERRUN_LIMIT:
        messages.append(
            f"{overrun:.1%} of the steps took longer than the emulated step time (limit "
            f"{OVERRUN_LIMIT:.0%}), so the throughput of this run is unreliable. Use a longer "
            "step=, a smaller model or fewer ranks."
        )
    margin = run_stability_margin(run)
    if margin is not None and min(margin) < MIN_STABILITY_MARGIN:
        messages.append(_stability_warning(margin, run["settings"]))
    if run.get("replicas_identical") is False and run["algorithm"] != "independent":
        messages.append("the replicas differ at the end. This is a bug in lasgd, please report it.")
    health = [format_health_event(event) for event in run.get("health", ())]
    messages += _truncate(health, "health")
    skipped = run.get("skipped_images") or ()
    if skipped:
        names = ", ".join(skipped[:MAX_SKIPPED_NAMES])
        if len(skipped) > MAX_SKIPPED_NAMES:
            names += ", ..."
        images = format_count(len(skipped), "image")
        messages.append(f"{images} could not be decoded and skipped: {names}")
    return messages + _truncate(run.get("notes") or (), "notes")


def format_health_event(event: Mapping[str, Any]) -> str:
    """Returns the warning about an unhealthy rank, given an entry of `health` in run.json."""
    problem = Health[event.get("found", "not_finite").upper()].description
    return f"rank {event['rank']} {problem} at round {event['round']} and was reset to the mean"


def _stability_warning(margin: LearningRateHeadroom, settings: Mapping[str, Any]) -> str:
    fraction = f"{min(margin):.0%}" if min(margin) >= 0.01 else "less than 1%"
    # Suggest only what the run has not used already.
    remedies = []
    if settings.get("fragments") != "auto":
        remedies.append("--fragments auto")
    if margin.mean < margin.replicas:
        problem = "delayed outer momentum can make the mean diverge"
        remedies.append("--outer-momentum 0")
    else:
        problem = "the replicas can diverge from each other"
        if settings.get("wire") in (None, "fp32"):
            remedies.append("--wire int8")
    remedies.append("a lower --lr")
    return (
        f"the staleness of this run allows only {fraction} of the learning rate that synchronous "
        f"SGD can use where the curvature is high; above that, {problem} "
        f"(docs/explanation/theory.md). Use {' or '.join(remedies)}."
    )


def _truncate(lines: Sequence[str], key: str) -> list[str]:
    """Returns the first few warnings, and a line that refers to `key` in run.json for the rest."""
    shown = list(lines[:MAX_WARNINGS])
    num_hidden = len(lines) - MAX_WARNINGS
    if num_hidden > 0:
        shown.append(f"and {num_hidden:,} more, in run.json under `{key}`")
    return shown


def _format_bytes(size: float) -> str:
    if size < 1000:
        return f"{size:.0f} B"
    for unit in ("kB", "MB", "GB"):
        size /= 1000
        if size < 1000:
            return f"{size:.1f} {unit}"
    return f"{size / 1000:.1f} TB"


def show_status(display: ProgressDisplay, status: RunStatus, warnings: Sequence[str] = ()) -> None:
    """Updates the display with the state that was read from a run folder."""
    if not status.lines or "ranks" not in status.lines[-1]:
        display.status("waiting for the first local step")
        return
    display.show_lines(status.lines, warnings)
    if all(state == "left" for state in status.lines[-1]["ranks"]["state"]):
        display.status("the ranks are done; waiting for the results")
    elif status.silent_s > HEARTBEAT_TIMEOUT_S:
        display.status("no update from this run", f"for {format_duration(status.silent_s)}")
    else:
        display.status("")


class RunWatcher:
    """Polls the run folder `out` and shows its progress and `warnings` on a display."""

    def __init__(self, out: Path, display: ProgressDisplay, warnings: Sequence[str]):
        self._out = out
        self._display = display
        self._warnings = warnings
        self._polled_s = 0.0
        self._status: RunStatus | None = None

    def poll(self) -> None:
        """Reads the run folder and updates the display, at most once a second."""
        if time.perf_counter() - self._polled_s >= POLL_INTERVAL_S:
            self._polled_s = time.perf_counter()
            self._status = read_status(self._out, self._status)
            show_status(self._display, self._status, self._warnings)
