"""How a running training looks on a terminal, and as a line in a log."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from rich.console import Console, ConsoleOptions, RenderableType, RenderResult
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

NOTES_SHOWN = 4
CURVE_LINES = 4
MAX_RANKS, MIN_RANKS = 32, 4
"""Ranks that have a line of their own in a tall terminal, and in any other."""


@dataclass(frozen=True)
class ProgressState:
    """The present state of a run. None stands for a figure that is not known yet."""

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
    notes: Sequence[str] = ()  # problems that did not end the run, oldest first
    virtual_s: float | None = None
    """Seconds on the virtual clock of a simulated run, to which `samples_per_s` and `waited_s` refer then."""
    ranks: Mapping[str, Sequence[Any]] | None = None
    """For each figure of `lasgd.runtime.monitoring.stats.RankStats`, its values by rank."""
    losses: Sequence[tuple[float, float]] = ()
    """(samples, loss) from the start of the run on."""
    per_node: bool = False
    """Whether `world_size` counts nodes, whose ranks train together."""


def snapshot_of(
    line: Mapping[str, Any], losses: Sequence[tuple[float, float]], notes: Sequence[str] = ()
) -> ProgressState:
    """The state that a line of progress.jsonl describes."""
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
        losses=tuple(losses),
        per_node=line.get("per_node", False),
    )


@dataclass(frozen=True)
class ProgressView:
    """The state of a run, as large as the terminal allows. `now` is None before there is any."""

    title: str
    now: ProgressState | None
    status: str = ""
    """What the run does outside its local steps, such as `evaluating`."""

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        yield Text(self.title, style="bold", no_wrap=True, overflow="ellipsis")
        now = self.now
        if now is None:
            yield Text(f"{self.status or 'starting'} ...", style="dim")
            return
        yield _bar(now)
        grid = Table.grid(padding=(0, 3), expand=False)
        for row in _figures(now):
            grid.add_row(*(f"[dim]{name}[/] {value}" for name, value in row))
        yield grid
        notes = _notes(now.notes)
        # Heading, bar, figures, the ranks' heads and the line that says how many are left out.
        free = options.size.height - 6 - len(notes) - bool(self.status)
        if len(now.losses) > 1 and free >= CURVE_LINES + MIN_RANKS:
            free -= CURVE_LINES
            yield from curve(now.losses, options.max_width, CURVE_LINES, options.ascii_only)
        if now.ranks:
            yield from _ranks(now.ranks, now.wall_s, most=max(MIN_RANKS, min(MAX_RANKS, free)))
        yield from notes
        if self.status:
            yield Text(f"{self.status} ...", style="dim")


def format_log_line(now: ProgressState) -> str:
    """One line without colours or motion, for logs."""
    figures = ", ".join(f"{name} {value}" for row in _figures(now) for name, value in row)
    return f"{now.samples:,} of {now.budget:,} samples ({_progress(now):.0%}), {_left(now)}, {figures}"


def curve(points: Sequence[tuple[float, float]], width: int, height: int, ascii_only: bool = False) -> list[Text]:
    """Draws a curve as an area, `height` lines high, with its highest and lowest value on the left."""
    levels = " .:|" if ascii_only else " ▁▂▃▄▅▆▇█"
    labels = [f"{value:.4g}" for value in (max(y for _, y in points), min(y for _, y in points))]
    margin = 1 + max(5, *map(len, labels))
    means = _binned(points, max(1, width - margin))
    low, high = min(means), max(means)
    steps = len(levels) - 1
    # The lowest value is still one step high, so that it can be told from no value.
    tall = [1 + (value - low) / ((high - low) or 1.0) * (height * steps - 1) for value in means]
    lines = []
    for row in reversed(range(height)):
        label = {height - 1: labels[0], 0: labels[1]}.get(row, "")
        drawn = "".join(levels[min(steps, max(0, round(value) - row * steps))] for value in tall)
        lines.append(Text.assemble((f"{label:>{margin - 1}} ", "dim"), (drawn, "cyan"), no_wrap=True, end="\n"))
    return lines


def _binned(points: Sequence[tuple[float, float]], bins: int) -> list[float]:
    """The mean of the values in each of `bins` equal parts of the axis; where a part has none, as in the one before."""
    begin, end = points[0][0], points[-1][0]
    sums: list[list[float]] = [[] for _ in range(bins)]
    for x, y in points:
        sums[min(bins - 1, int((x - begin) / ((end - begin) or 1.0) * bins))].append(y)
    means: list[float] = []
    for values in sums:
        means.append(sum(values) / len(values) if values else means[-1])
    return means


def _bar(now: ProgressState) -> RenderableType:
    share = _progress(now)
    bar = Table.grid(padding=(0, 1), expand=True)
    bar.add_column(ratio=1)
    bar.add_column(justify="right", no_wrap=True)
    bar.add_row(
        ProgressBar(total=1.0, completed=share),
        f"{share:4.0%}  {now.samples:,} of {now.budget:,} samples  {_left(now)}",
    )
    return bar


def _ranks(ranks: Mapping[str, Sequence[Any]], wall_s: float, most: int) -> list[RenderableType]:
    """A line for each rank; where there are more than `most`, for the first ones and the last two."""
    table = Table(box=None, padding=(0, 2, 0, 0), header_style="dim", pad_edge=False)
    for name in ("rank", "steps/s", "steps", "samples", "staleness", "waited", "loss", "state"):
        table.add_column(name, justify="left" if name == "state" else "right", no_wrap=True)
    numbers = range(len(ranks["rank"]))
    # The last ranks too, because they are often the stragglers (`straggler=last:4x`).
    shown = numbers if len(numbers) <= most else [*numbers[: most - 2], *numbers[-2:]]
    for at in shown:
        row = {name: values[at] for name, values in ranks.items()}
        state = row["state"]
        if state == "standing still":
            state = f"no step for {format_duration(row['stalled_s'])}"
        table.add_row(
            str(row["rank"]),
            number(row["steps_per_s"], ".1f"),
            f"{row['local_steps']:,}",
            f"{row['samples']:,}",
            number(row["staleness_steps"], ".1f"),
            f"{row['waited_s'] / wall_s if wall_s else 0.0:.1%}",
            number(row["loss"], ".4f"),
            state if state == "training" else f"[yellow]{state}[/]",
        )
    hidden = len(numbers) - len(shown)
    return [table, *([Text(f"and {hidden:,} more ranks", style="dim")] if hidden else [])]


def _notes(notes: Sequence[str]) -> list[Text]:
    hidden = len(notes) - NOTES_SHOWN
    lines = [Text(f"! {hidden} earlier notes", style="yellow")] if hidden > 0 else []
    return lines + [Text(f"! {note}", style="yellow") for note in notes[-NOTES_SHOWN:]]


def _progress(now: ProgressState) -> float:
    return min(1.0, now.samples / max(1, now.budget))


def _left(now: ProgressState) -> str:
    return "time left unknown" if now.left_s is None else f"{format_duration(now.left_s)} left"


def _figures(now: ProgressState) -> list[list[tuple[str, str]]]:
    """Rows of figures, each a name and a value with its unit."""
    clock_s = now.wall_s if now.virtual_s is None else now.virtual_s
    share = now.waited_s / clock_s if clock_s > 0 else 0.0
    elapsed = [("elapsed", format_duration(now.wall_s))]
    if now.virtual_s is not None:
        elapsed.insert(0, ("virtual time", format_duration(now.virtual_s)))
    return [
        [
            ("samples/s", number(now.samples_per_s, ",.0f")),
            ("loss", number(now.loss, ".4f")),
            ("rounds", f"{now.rounds:,}"),
            ("fragments", str(now.fragments)),
        ],
        [
            ("nodes" if now.per_node else "ranks", f"{now.world_size:,}"),
            ("staleness", number(now.staleness_steps, ".1f", " steps")),
            ("waited", f"{now.waited_s:.2f} s ({share:.1%})"),
            *elapsed,
        ],
    ]


def format_duration(seconds: float) -> str:
    """The duration as h:mm:ss, such as `0:01:05`. Hours may exceed 24."""
    whole = max(0, round(seconds))
    return f"{whole // 3600}:{whole // 60 % 60:02d}:{whole % 60:02d}"


def number(value: float | None, style: str, unit: str = "") -> str:
    """The number in a format, with its unit, or a dash."""
    return "-" if value is None else f"{value:{style}}{unit}"
