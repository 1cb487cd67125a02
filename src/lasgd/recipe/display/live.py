"""Shows the progress of a run on rank 0, and the tables at its end.

The training thread only hands over the latest `ProgressState`. Another thread shows it: on a terminal four times a second,
in a log as one plain line every ten seconds.
"""

from __future__ import annotations

import threading
from collections.abc import Mapping, Sequence
from typing import Any

from rich.console import Console
from rich.live import Live
from rich.markup import escape
from rich.measure import Measurement
from rich.table import Table
from rich.text import Text

from lasgd.core.health import Health
from lasgd.processes.console import EscapingConsole
from lasgd.recipe.display.progress_view import (
    NOTES_SHOWN,
    ProgressState,
    ProgressView,
    format_duration,
    format_log_line,
    number,
)
from lasgd.recipe.stability_margin import MIN_STABILITY_MARGIN, StabilityMargin, run_stability_margin

OVERRUN_LIMIT = 0.02
"""The largest share of padded steps that may take longer than their padding, if rates are to mean anything."""

_RANKS_SHOWN = 12


class ProgressDisplay:
    """Shows the progress of one run, within a `with` statement. May be closed twice, and prints nothing after that."""

    def __init__(self, title: str, console: Console | None = None, plain_every_s: float = 10.0) -> None:
        self.title = title
        self._console = console or EscapingConsole()
        self._plain_every_s = plain_every_s
        self._latest: ProgressState | None = None
        self._status = ""
        self._text = ""
        self._live: Live | None = None
        self._plain: threading.Thread | None = None
        self._closing = threading.Event()
        self._printing = threading.Lock()
        self._printed: tuple[str, Sequence[str]] = ("", ())
        self._notes_printed = 0

    def __enter__(self) -> ProgressDisplay:
        if self._console.is_terminal:
            self._live = Live(console=self._console, get_renderable=self.render, refresh_per_second=4)
            self._live.start()
        else:
            self._plain = threading.Thread(target=self._print_lines, name="lasgd-display", daemon=True)
            self._plain.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def update(self, snapshot: ProgressState) -> None:
        """Replaces the state that is shown, which takes the caller no time."""
        self._latest = snapshot

    def status(self, text: str, detail: str = "") -> None:
        """Shows what the run does outside its local steps, such as `evaluating`; an empty text stands for training.

        `detail`, such as `3 of 9`, appears only on terminals. A log gets a line whenever `text` changes.
        """
        is_news = text != self._text
        self._text, self._status = text, f"{text} {detail}".rstrip()
        if self._plain is not None and text and is_news:
            self._print_line()
            self._console.print(Text(text), soft_wrap=True)

    def close(self) -> None:
        """Shows the latest state once more and ends the display's thread."""
        live, self._live = self._live, None
        if live is not None:
            live.stop()
        plain, self._plain = self._plain, None
        if plain is not None:
            self._closing.set()
            plain.join()
            self._print_line()

    def render(self) -> ProgressView:
        """The latest state."""
        return ProgressView(self.title, self._latest, self._status)

    def _print_lines(self) -> None:
        while not self._closing.wait(self._plain_every_s):
            self._print_line()

    def _print_line(self) -> None:
        with self._printing:
            now = self._latest
            if now is None or self._printed == (line := format_log_line(now), now.notes):
                return
            self._printed = line, now.notes
            for note in now.notes[self._notes_printed :]:
                self._console.print(Text(f"! {note}"), soft_wrap=True)
            self._notes_printed = len(now.notes)
            self._console.print(Text(line), soft_wrap=True)


def print_summary(run: Mapping[str, Any], console: Console | None = None, out: str | None = None) -> None:
    """Prints the results of `run`, which is the object in run.json. `out` is the folder that holds them."""
    console = console or EscapingConsole()
    final, settings = run.get("final") or {}, run.get("settings") or {}
    virtual_s = run.get("virtual_s")
    clock_s = run["wall_s"] if virtual_s is None else virtual_s
    facts = Table.grid(padding=(0, 2))
    facts.add_column(style="dim")
    facts.add_column()
    rows: list[tuple[str, str]] = [("status", run["status"])]
    if final:
        rows += [
            ("top-1", number(final.get("top1"), ".2%")),
            ("top-5", number(final.get("top5"), ".2%")),
            ("loss", number(final.get("loss"), ".4f")),
        ]
    if average := run.get("moving_average"):
        rows.append(("top-1 of the moving average", number(average.get("top1"), ".2%")))
    rows += [
        ("samples", f"{run['samples']:,}"),
        *([] if virtual_s is None else [("virtual time", f"{format_duration(virtual_s)} ({virtual_s:,.1f} s)")]),
        ("wall time", f"{format_duration(run['wall_s'])} ({run['wall_s']:,.1f} s)"),
        (
            "samples/s" if virtual_s is None else "samples/virtual s",
            number((run["samples"] - (run.get("resumed_from_samples") or 0)) / clock_s if clock_s else None, ",.0f"),
        ),
        ("replicas identical", {True: "yes", False: "no", None: "not compared"}[run.get("replicas_identical")]),
        ("condition", run["condition"]),
        *((name, str(settings[name])) for name in ("network", "compute") if settings.get(name) is not None),
        ("link emulation", run["link_emulation"]),
    ]
    if run.get("fragments"):
        rows.append(("fragments", str(run["fragments"])))
    if run.get("resumed_from_samples"):
        rows.append(("resumed from", f"{run['resumed_from_samples']:,} samples"))
    for name, value in rows:
        facts.add_row(name, escape(value))
    console.print()
    console.print(facts)
    if run["ranks"]:
        console.print()
        console.print(widen_table(_rank_table(run["ranks"], clock_s)), crop=False)
        if len(run["ranks"]) > _RANKS_SHOWN:
            console.print(Text(f"and {len(run['ranks']) - _RANKS_SHOWN:,} more ranks, in run.json", style="dim"))
    for warning in run_warnings(run):
        console.print(Text(f"! {warning}", style="yellow"), soft_wrap=not console.is_terminal)
    if run.get("error"):
        console.print(Text(f"error: {run['error']}", style="red"), soft_wrap=not console.is_terminal)
    if out is not None:
        console.print(Text(f"results: {out}"), soft_wrap=True)


def _rank_table(ranks: Sequence[Mapping[str, Any]], clock_s: float) -> Table:
    table = Table(box=None, padding=(0, 2, 0, 0), header_style="dim", pad_edge=False)
    for name in ("rank", "steps", "rounds", "waited", "staleness", "max staleness", "sent"):
        table.add_column(name, justify="right", no_wrap=True)
    # The last ranks too, because they are often the stragglers (`straggler=last:4x`).
    shown = ranks if len(ranks) <= _RANKS_SHOWN else [*ranks[: _RANKS_SHOWN - 2], *ranks[-2:]]
    for rank in shown:
        share = rank["waited_s"] / clock_s if clock_s else 0.0
        staleness = rank["staleness_steps"]
        table.add_row(
            str(rank["rank"]),
            f"{rank['local_steps']:,}",
            f"{rank['rounds']:,}",
            f"{rank['waited_s']:.2f} s ({share:.2%})",
            number(staleness["mean"], ".1f", " steps"),
            number(staleness["max"], "g"),
            _bytes(rank["bytes_sent"]),
        )
    return table


def widen_table(table: Table) -> Table:
    """Widens the table so that a narrow terminal cuts no column; print it with crop=False, so that lines wrap."""
    wide = Console(width=1_000)
    table.width = Measurement.get(wide, wide.options, table).maximum
    return table


def run_warnings(run: Mapping[str, Any]) -> list[str]:
    """What a reader must know before trusting the figures of `run`."""
    found = []
    overrun = run.get("padding_overrun") or 0.0
    if overrun > OVERRUN_LIMIT:
        found.append(
            f"{overrun:.1%} of the steps took longer than the condition says (limit {OVERRUN_LIMIT:.0%}), so the rates "
            "of this run mean nothing. Use a longer step=, a smaller model or fewer ranks."
        )
    room = run_stability_margin(run)
    if room is not None and min(room) < MIN_STABILITY_MARGIN:
        found.append(_little_room(room, run["settings"]))
    if run.get("replicas_identical") is False and run["algorithm"] != "independent":
        found.append("the replicas differ at the end. This is a bug in lasgd, please report it.")
    health = []
    for event in run.get("health", ()):
        what = Health[event.get("found", Health.NOT_FINITE.name).upper()].description
        health.append(f"rank {event['rank']} {what} at round {event['round']} and took the mean instead")
    found += _first(health, "health")
    skipped = run.get("skipped_images") or ()
    if skipped:
        named = ", ".join(skipped[:3]) + (", ..." if len(skipped) > 3 else "")
        images = "image" if len(skipped) == 1 else "images"
        found.append(f"{len(skipped):,} {images} could not be decoded and skipped: {named}")
    return found + _first(run.get("notes") or (), "notes")


def _little_room(room: StabilityMargin, settings: Mapping[str, Any]) -> str:
    share = f"{min(room):.0%}" if min(room) >= 0.01 else "less than 1%"
    remedies = [] if settings.get("fragments") == "auto" else ["--fragments auto"]
    if room.mean < room.replicas:
        what = "momentum of the mean reacts too late, so the mean can swing ever further"
        remedies.append("--outer-momentum 0")
    else:
        what = "the ranks can swing ever further apart"
        remedies += ["--wire int8"] if settings.get("wire") in (None, "fp32") else []
    return (
        f"averages as late as in this run allow only {share} of the learning rate that synchronous SGD can use where "
        f"the loss is steep; above that, {what} (docs/explanation/theory.md). Use {' or '.join([*remedies, 'a lower --lr'])}."
    )


def _first(lines: Sequence[str], key: str) -> list[str]:
    """The first few lines, and how many more run.json has under `key`."""
    hidden = len(lines) - NOTES_SHOWN
    return [*lines[:NOTES_SHOWN], *([f"and {hidden:,} more, in run.json under `{key}`"] if hidden > 0 else [])]


def _bytes(n: float) -> str:
    for unit in ("B", "kB", "MB", "GB"):
        if n < 1000:
            return f"{n:.0f} {unit}" if unit == "B" else f"{n:.1f} {unit}"
        n /= 1000
    return f"{n:.1f} TB"
