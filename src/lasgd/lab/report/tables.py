"""Makes the report's tables, for HTML and Markdown alike: cells are plain text, and numbers have their units."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from lasgd.lab.compare.figures import mean, n_bytes, percent, seconds
from lasgd.lab.report.comparison_data import ComparisonData, Run, spread


@dataclass(frozen=True)
class Table:
    """Columns and rows of text."""

    columns: Sequence[str]
    rows: Sequence[Sequence[str]]
    left: frozenset[int] = frozenset({0})
    """The columns that are aligned to the left."""
    marked: frozenset[int] = frozenset()
    """The rows that are highlighted, because something is wrong with them."""

    @classmethod
    def of(cls, rows: Sequence[Mapping[str, str]], left: Iterable[str], marked: Iterable[int] = ()) -> Table:
        """A table of rows that map each column's head to its cell; `left` has the heads of left-aligned columns."""
        columns = tuple(rows[0]) if rows else ()
        aligned = frozenset(index for index, name in enumerate(columns) if name in left)
        return cls(columns, [tuple(row.values()) for row in rows], aligned, frozenset(marked))

    def markdown(self) -> str:
        """The table in Markdown; an empty text if it has no rows."""
        if not self.rows:
            return ""
        rule = [":--" if index in self.left else "--:" for index in range(len(self.columns))]
        rows = [[cell.replace("|", "\\|").replace("\n", " ") for cell in row] for row in self.rows]
        return "\n".join(f"| {' | '.join(line)} |" for line in (self.columns, rule, *rows))


# Cells


def number(value: float | None, style: str = ",.0f") -> str:
    """A number without a unit, or a dash."""
    return "-" if value is None else f"{value:{style}}"


def over_runs(runs: Iterable[Run], figure: str | Callable[[Run], float | None], say: Callable[[float], str]) -> str:
    """The mean and range of a figure over several runs: `12.3 s (11.8 s to 13.0 s)`, or a dash."""
    found = spread([run.figures[figure] if isinstance(figure, str) else figure(run) for run in runs])
    if found is None:
        return "-"
    middle, low, high = found
    return say(middle) if say(low) == say(high) else f"{say(middle)} ({say(low)} to {say(high)})"


# Tables


@dataclass(frozen=True)
class Ratio:
    """How many times sooner an entry reached the target than the reference, over the seeds with which both did."""

    value: float
    seeds: int

    def __str__(self) -> str:
        return f"{self.value:.2f} x"


def ratio(source: ComparisonData, condition: str, label: str) -> Ratio | None:
    """Compares an entry with the reference; None where there is no seed with which both reached the target."""
    own, other = (
        {
            run.seed: run.figures["seconds_to_target"]
            for run in source.finished(condition, which)
            if run.figures["seconds_to_target"]
        }
        for which in (label, source.reference)
    )
    both = own.keys() & other.keys()
    if not both:
        return None
    return Ratio(sum(other[seed] for seed in both) / sum(own[seed] for seed in both), len(both))


def to_target(source: ComparisonData, condition: str) -> Table:
    """The time to the target under one condition, with a row for each entry, the fastest first."""
    rows = []
    for label in source.labels(condition):
        runs, asked = source.finished(condition, label), source.of(condition, label)
        reached = [run for run in runs if run.figures["seconds_to_target"] is not None]
        time_s = spread([run.figures["seconds_to_target"] for run in reached])
        found = ratio(source, condition, label)
        few = "" if found is None or found.seeds == len(asked) else f" ({found.seeds} of {len(asked)} seeds)"
        order = (-len(reached) / max(1, len(asked)), time_s[0] if time_s else 0.0)
        row = {
            "algorithm": label,
            "lr": ", ".join(f"{lr:g}" for lr in sorted({run.figures["lr"] for run in asked})),
            "time to target": over_runs(reached, "seconds_to_target", seconds) if reached else "not reached",
            "seeds that reached it": f"{len(reached)} of {len(asked)}",
            f"sooner than {source.reference}": (
                "-" if found is None else "1" if label == source.reference else f"{found}{few}"
            ),
            "samples to target": over_runs(reached, "samples_to_target", number),
            "final top-1": over_runs(runs, "final_top1", percent),
            "final loss": over_runs(runs, "final_loss", lambda loss: f"{loss:.3f}"),
        }
        rows.append((order, row))
    return Table.of([row for _, row in sorted(rows, key=lambda found: found[0])], left=["algorithm"])


def run_state(source: ComparisonData) -> Table:
    """Retention and waiting, with a row for each entry and condition."""
    rows = [
        {
            "algorithm": label,
            "condition": condition,
            "steps/s": over_runs(runs, "steps_per_s", lambda rate: f"{rate:.1f}"),
            "retention": over_runs(runs, "retention", percent),
            "waited per rank": over_runs(runs, "waited_s", seconds),
            "share of time": over_runs(runs, waited_share, percent),
            "training time": over_runs(runs, "wall_s", seconds),
        }
        for label, condition, runs in source.groups()
    ]
    return Table.of(rows, left=["algorithm", "condition"])


def waited_share(run: Run) -> float | None:
    """The share of the run's time that its ranks waited, as a mean over the ranks."""
    waited_s, wall_s = run.figures["waited_s"], run.figures["wall_s"]
    return waited_s / wall_s if wall_s and waited_s is not None else None


def traffic(source: ComparisonData) -> Table:
    """Staleness and bytes, with a row for each entry and condition."""
    rows = []
    for label, condition, runs in source.groups():
        stale = [run.figures["staleness_steps"] for run in runs]
        of_ranks = spread([rank["staleness_steps"].get("mean") for run in runs for rank in run.record.get("ranks", ())])
        fragments = sorted({run.figures["fragments"] for run in runs if run.figures.get("fragments")})
        row = {
            "algorithm": label,
            "condition": condition,
            "staleness, steps": number(mean(s["mean"] for s in stale), ".1f"),
            "means of single ranks": "-" if of_ranks is None else f"{of_ranks[1]:.1f} to {of_ranks[2]:.1f}",
            "max": number(max((s["max"] for s in stale if s["max"] is not None), default=None)),
            "fragments": ", ".join(map(str, fragments)) or "-",
            "sent by a rank": n_bytes(mean(run.figures["bytes_sent"] for run in runs)),
            "sent by all, per 1,000 samples": n_bytes(mean(_bytes_per_1000(run) for run in runs)),
        }
        rows.append(row)
    return Table.of(rows, left=["algorithm", "condition"])


def _bytes_per_1000(run: Run) -> float | None:
    samples, ranks = run.figures["samples"], run.record.get("ranks", ())
    return 1000 * sum(rank["bytes_sent"] for rank in ranks) / samples if samples and ranks else None


def grid(source: ComparisonData) -> Table:
    """The final loss by learning rate, with a row for each entry and condition, and the chosen one in brackets."""
    values = sorted({trial["lr"] for trial in source.grid})
    cells: dict[tuple[str, str], dict[float, Mapping[str, Any]]] = {}
    for trial in source.grid:
        cells.setdefault((trial["algorithm"], trial["condition"]), {})[trial["lr"]] = trial
    rows = [[*names, *(_trial(tried.get(lr)) for lr in values)] for names, tried in cells.items()]
    return Table(("algorithm", "condition", *(f"lr {lr:g}" for lr in values)), rows, frozenset({0, 1}))


def _trial(trial: Mapping[str, Any] | None) -> str:
    if trial is None:
        return "-"
    if trial["final_loss"] is None:
        return trial["status"] if trial["status"] != "finished" else "NaN"
    said = f"{trial['final_loss']:.3f}"
    return f"[{said}]" if trial["chosen"] else said


def all_runs(source: ComparisonData) -> Table:
    """All runs, with the reason why a run did not finish."""
    rows = []
    for run in source.runs:
        known = run.figures
        status = known["status"] if run.is_finished else f"{known['status']}: {known['error'] or 'not run yet'}"
        row = {
            "algorithm": run.label,
            "condition": run.condition,
            "seed": str(run.seed),
            "lr": f"{known['lr']:g}",
            "status": status,
            "to target": seconds(known["seconds_to_target"]),
            "top-1": percent(known["final_top1"]),
            "samples": number(known["samples"]),
            "time": seconds(known["wall_s"]),
            "overrun": percent(known["padding_overrun"]),
            "folder": known["folder"],
        }
        rows.append(row)
    unfinished = [index for index, run in enumerate(source.runs) if not run.is_finished]
    return Table.of(rows, left=["algorithm", "condition", "status", "folder"], marked=unfinished)


def settings(source: ComparisonData) -> Table:
    """The settings that all runs shared."""
    hidden = {"algorithm", "condition", "seed"}
    rows = [(name.replace("_", "-"), value) for name, value in _shared(source, "settings") if name not in hidden]
    return Table(("setting", "value"), rows, frozenset({0, 1}))


def own_settings(source: ComparisonData) -> Table:
    """The settings in which entries differ from the others."""
    rows = [
        [label, entry["algorithm"], ", ".join(f"{k.replace('_', '-')} {_value(v)}" for k, v in entry["own"].items())]
        for label, entry in source.entries.items()
    ]
    return Table(("entry", "algorithm", "settings of its own"), rows, frozenset({0, 1, 2}))


def machine(source: ComparisonData) -> Table:
    """The machine and the versions on which the figures depend."""
    rows = [(name.replace("_", " "), value) for name, value in _shared(source, "environment")]
    emulation = sorted({run.figures["link_emulation"] for run in source.runs if run.figures["link_emulation"]})
    rows.append(("links", ", ".join(emulation) or "-"))
    return Table(("machine", ""), rows, frozenset({0, 1}))


def _shared(source: ComparisonData, part: str) -> Iterator[tuple[str, str]]:
    """(name, value) of what `part` of results.json holds; where comparisons differ, with the value of each."""
    for name in dict.fromkeys(name for found in source.results for name in found[part]):
        values = [_value(found[part].get(name)) for found in source.results]
        yield name, values[0] if len(set(values)) == 1 else " / ".join(values)


def _value(value: Any) -> str:
    return "-" if value is None else f"{value:g}" if isinstance(value, float) else str(value)
