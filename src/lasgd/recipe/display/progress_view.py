"""Renders the progress of a run for a terminal, or as a single line for a log file."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from rich.console import Console, ConsoleOptions, RenderableType, RenderResult
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

MAX_WARNINGS = 4
CURVE_LINES = 4
MAX_ROWS = 32
MIN_ROWS = 4
"""Upper and lower bound on the row limit of the rank table, which follows the height of the
terminal."""
FIXED_LINES = 6
"""The lines of the title, the bar, the statistics, and the header and footer of the rank table."""
MIN_FULL_WIDTH = 120
"""In a narrower terminal, the columns about links take the place of three others."""


@dataclass(frozen=True)
class ProgressState:
    """The statistics that the progress display shows. A value is None until it is known."""

    samples: int
    budget: int
    samples_per_s: float | None  # rate of all ranks together
    loss: float | None
    rounds: int
    staleness_steps: float | None
    waited_s: float
    wall_s: float
    left_s: float | None
    world_size: int
    fragments: int
    notes: Sequence[str] = ()  # warnings, oldest first
    virtual_s: float | None = None
    """Elapsed virtual time of a simulated run. If set, `samples_per_s` and `waited_s` are in
    virtual time too."""
    ranks: Mapping[str, Sequence[Any]] | None = None
    """Per-rank statistics: a list of the ranks' values for each field of `RankStats`."""
    losses: Sequence[tuple[float, float]] = ()
    """The training loss curve, as (samples, loss) points."""
    per_node: bool = False
    """Whether `world_size` counts multi-rank nodes instead of ranks."""
    lost: Sequence[Mapping[str, int]] = ()
    """The fields of `LostRank` for each former member."""


def parse_progress(lines: Sequence[Mapping[str, Any]], notes: Sequence[str] = ()) -> ProgressState:
    """Returns the statistics to display, given the lines of progress.jsonl."""
    line = lines[-1]
    waited_s = line["ranks"]["waited_s"]
    return ProgressState(
        samples=line["samples"],
        budget=line["budget"],
        samples_per_s=line["samples_per_s"],
        loss=line["loss"],
        rounds=line["rounds"],
        staleness_steps=line["staleness_steps"],
        waited_s=sum(waited_s) / len(waited_s),
        wall_s=line["elapsed_s"],
        left_s=line["left_s"],
        world_size=len(waited_s),
        fragments=line["fragments"],
        notes=tuple(notes),
        ranks=line["ranks"],
        losses=[(point["samples"], point["loss"]) for point in lines if point["loss"] is not None],
        per_node=line.get("per_node", False),
        lost=line.get("lost", ()),
    )


@dataclass(frozen=True)
class ProgressView:
    """A rich renderable that fits the progress bar, loss curve and rank table into the terminal."""

    title: str
    progress: ProgressState | None
    status: str = ""
    """The current phase of the run if it is not training, such as `evaluating`."""

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        yield Text(self.title, style="bold", no_wrap=True, overflow="ellipsis")
        progress = self.progress
        if progress is None:
            yield Text(f"{self.status or 'starting'} ...", style="dim")
            return
        yield _render_bar(progress)
        grid = Table.grid(padding=(0, 3), expand=False)
        for row in _statistics(progress):
            grid.add_row(*(f"[dim]{name}[/] {value}" for name, value in row))
        yield grid
        notes = _render_lost(progress.lost) + _render_warnings(progress.notes)
        # The rank table gets the lines that remain, and shares them with the curve if both fit.
        free_lines = options.size.height - FIXED_LINES - len(notes)
        if self.status:
            free_lines -= 1
        if len(progress.losses) > 1 and free_lines >= CURVE_LINES + MIN_ROWS:
            free_lines -= CURVE_LINES
            yield from render_curve(
                progress.losses, options.max_width, CURVE_LINES, options.ascii_only
            )
        if progress.ranks:
            max_rows = max(MIN_ROWS, min(MAX_ROWS, free_lines))
            yield from _render_ranks(progress, max_rows, options.max_width)
        yield from notes
        if self.status:
            yield Text(f"{self.status} ...", style="dim")


def format_log_line(progress: ProgressState) -> str:
    """Returns the progress of a run as one line of plain text, for log files."""
    fields = []
    for row in _statistics(progress):
        fields += [f"{name} {value}" for name, value in row]
    statistics = ", ".join(fields)
    if not progress.budget:
        return f"{progress.samples:,} samples, {statistics}"
    samples = f"{progress.samples:,} of {progress.budget:,} samples"
    fraction = _fraction_done(progress)
    return f"{samples} ({fraction:.0%}), {_format_remaining(progress)}, {statistics}"


def render_curve(
    points: Sequence[tuple[float, float]], width: int, height: int, ascii_only: bool = False
) -> list[Text]:
    """Returns an area chart of `height` lines of text, labeled with its maximum and minimum."""
    levels = " .:|" if ascii_only else " ▁▂▃▄▅▆▇█"
    values = [y for _, y in points]
    top_label = f"{max(values):.4g}"
    bottom_label = f"{min(values):.4g}"
    margin = 1 + max(5, len(top_label), len(bottom_label))
    means = _bin_means(points, max(1, width - margin))
    low = min(means)
    span = (max(means) - low) or 1.0
    steps = len(levels) - 1  # per line
    # The minimum is drawn one level high, to distinguish it from missing data.
    heights = [round(1 + (mean - low) / span * (height * steps - 1)) for mean in means]
    labels = {height - 1: top_label, 0: bottom_label}
    lines = []
    for row in reversed(range(height)):
        label = labels.get(row, "").rjust(margin - 1)
        cells = "".join(levels[min(steps, max(0, column - row * steps))] for column in heights)
        lines.append(Text.assemble((f"{label} ", "dim"), (cells, "cyan"), no_wrap=True, end="\n"))
    return lines


def _bin_means(points: Sequence[tuple[float, float]], bins: int) -> list[float]:
    """Returns the mean y value in each of `bins` equal x intervals.

    An empty bin repeats the previous value.
    """
    begin = points[0][0]
    span = (points[-1][0] - begin) or 1.0
    buckets: list[list[float]] = [[] for _ in range(bins)]
    for x, y in points:
        index = int((x - begin) / span * bins)
        buckets[min(bins - 1, index)].append(y)
    means: list[float] = []
    for values in buckets:
        if values:
            means.append(sum(values) / len(values))
        else:  # never the first bin, which holds the first point
            means.append(means[-1])
    return means


def _render_bar(progress: ProgressState) -> RenderableType:
    if not progress.budget:  # only the program knows when it ends
        return Text(f"{progress.samples:,} samples")
    fraction = _fraction_done(progress)
    bar = Table.grid(padding=(0, 1), expand=True)
    bar.add_column(ratio=1)
    bar.add_column(justify="right", no_wrap=True)
    bar.add_row(
        ProgressBar(total=1.0, completed=fraction),
        f"{fraction:4.0%}  {progress.samples:,} of {progress.budget:,} samples  "
        f"{_format_remaining(progress)}",
    )
    return bar


def _render_ranks(progress: ProgressState, max_rows: int, width: int) -> list[RenderableType]:
    """Renders a table with one row per rank, limited to `max_rows` rows."""
    ranks = progress.ranks or {}
    names = _column_names(has_links=any(ranks.get("route", ())), width=width)
    table = Table(box=None, padding=(0, 2, 0, 0), header_style="dim", pad_edge=False)
    for name in names:
        justify = "left" if name in ("state", "route") else "right"
        table.add_column(name, justify=justify, no_wrap=True)

    indices = range(len(ranks["rank"]))
    visible = limit_rows(indices, max_rows)
    for index in visible:
        stats = {name: values[index] for name, values in ranks.items()}
        cells = _rank_cells(stats, progress.wall_s) | _link_cells(stats)
        table.add_row(*(cells[name] for name in names))

    num_hidden = len(indices) - len(visible)
    if not num_hidden:
        return [table]
    return [table, Text(f"and {num_hidden:,} more ranks", style="dim")]


def _column_names(has_links: bool, width: int) -> list[str]:
    names = ["rank", "steps/s", "steps", "samples", "staleness", "waited", "loss"]
    if has_links:
        if width < MIN_FULL_WIDTH:
            names = ["rank", "steps/s", "staleness", "loss"]
        names += ["route", "Mbit/s", "round trip"]
    return [*names, "state"]


def _rank_cells(stats: Mapping[str, Any], wall_s: float) -> dict[str, str]:
    """Returns the cells about the training of one rank, by column name."""
    state = stats["state"]
    if state == "stalled":
        state = f"no step for {format_duration(stats['stalled_s'])}"
    if state != "training":
        state = f"[yellow]{state}[/]"
    waited_fraction = stats["waited_s"] / wall_s if wall_s else 0.0
    return {
        "rank": str(stats["rank"]),
        "steps/s": format_number(stats["steps_per_s"], ".1f"),
        "steps": f"{stats['local_steps']:,}",
        "samples": f"{stats['samples']:,}",
        "staleness": format_number(stats["staleness_steps"], ".1f"),
        "waited": f"{waited_fraction:.1%}",
        "loss": format_number(stats["loss"], ".4f"),
        "state": state,
    }


def _link_cells(stats: Mapping[str, Any]) -> dict[str, str]:
    """Returns the cells about the link to one rank, by column name."""
    cells = {"route": stats.get("route") or "[dim]self[/]", "Mbit/s": "-", "round trip": "-"}
    bytes_per_s = stats.get("bytes_per_s")
    if bytes_per_s is not None:
        style = ".2f" if bytes_per_s < 1e7 else ".0f"
        cells["Mbit/s"] = format_number(8e-6 * bytes_per_s, style)
    round_trip_s = stats.get("round_trip_s")
    if round_trip_s is not None:
        cells["round trip"] = format_number(1000 * round_trip_s, ".1f", " ms")
    return cells


def _render_lost(lost: Sequence[Mapping[str, int]]) -> list[Text]:
    """Renders a line for each of the ranks that were lost most recently.

    The statistics count all of them.
    """
    line = "{rank:>4}  lost in round {round:,}, after {samples:,} samples"
    return [Text(line.format(**rank), style="red") for rank in lost[-MAX_WARNINGS:]]


def limit_rows(rows: Sequence[Any], max_rows: int) -> Sequence[Any]:
    """Returns at most `max_rows` rank rows.

    It keeps the last two, because emulated stragglers are usually last.
    """
    if len(rows) <= max_rows:
        return rows
    return [*rows[: max_rows - 2], *rows[-2:]]


def _render_warnings(notes: Sequence[str]) -> list[Text]:
    num_hidden = len(notes) - MAX_WARNINGS
    lines = []
    if num_hidden > 0:
        lines.append(Text(f"! {num_hidden} earlier warnings", style="yellow"))
    return lines + [Text(f"! {note}", style="yellow") for note in notes[-MAX_WARNINGS:]]


def _fraction_done(progress: ProgressState) -> float:
    return min(1.0, progress.samples / max(1, progress.budget))


def _format_remaining(progress: ProgressState) -> str:
    if progress.left_s is None:
        return "time left unknown"
    return f"{format_duration(progress.left_s)} left"


def _statistics(progress: ProgressState) -> list[list[tuple[str, str]]]:
    """Returns the statistics of a run as rows of (label, formatted value) pairs."""
    clock_s = progress.wall_s
    elapsed = [("elapsed", format_duration(progress.wall_s))]
    if progress.virtual_s is not None:
        clock_s = progress.virtual_s
        elapsed.insert(0, ("virtual time", format_duration(progress.virtual_s)))
    fraction = progress.waited_s / clock_s if clock_s > 0 else 0.0

    members_label = "nodes" if progress.per_node else "ranks"
    members = f"{progress.world_size:,}"
    if progress.lost:
        members += f" ({len(progress.lost):,} lost)"
    return [
        [
            ("samples/s", format_number(progress.samples_per_s, ",.0f")),
            ("loss", format_number(progress.loss, ".4f")),
            ("rounds", f"{progress.rounds:,}"),
            ("fragments", str(progress.fragments)),
        ],
        [
            (members_label, members),
            ("staleness", format_number(progress.staleness_steps, ".1f", " steps")),
            ("waited", f"{progress.waited_s:.2f} s ({fraction:.1%})"),
            *elapsed,
        ],
    ]


def format_duration(seconds: float) -> str:
    """Formats seconds as h:mm:ss, such as `0:01:05`. Hours may exceed 24."""
    total = max(0, round(seconds))
    return f"{total // 3600}:{total // 60 % 60:02d}:{total % 60:02d}"


def format_number(value: float | None, style: str, unit: str = "") -> str:
    """Formats a number with a format spec and a unit, or returns a dash for None."""
    if value is None:
        return "-"
    return f"{value:{style}}{unit}"
