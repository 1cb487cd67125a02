"""Regenerates the marked blocks of the documentation from the stored results.

python benchmarks/render.py            update the pages
python benchmarks/render.py --check    exit with code 1 if a page is out of date
"""

from __future__ import annotations

import argparse
import math
import re
import statistics
import sys
from collections.abc import Mapping, Sequence
from typing import Any

from lasgd.lab.compare.results import is_at_edge
from shared.comparison_runs import (
    EntryRuns,
    baseline_labels,
    fastest_label,
    group_runs,
    target_accuracy,
)
from shared.reporting import FOLDER, Result, format_value, read_results
from shared.tables import TABLES

DOCS = FOLDER.parent / "docs"
PAGES = (FOLDER.parent / "README.md", *sorted(DOCS.rglob("*.md")))
MAX_LISTED_BARS = 8
"""A result with more bars lists only those that do not hold."""
_BLOCK = re.compile(r"(<!-- begin: (\w+) -->\n).*?(<!-- end: \2 -->)", re.DOTALL)


def render(page: str, results: Mapping[str, Result]) -> str:
    """Returns the page with every marked block regenerated and all other text unchanged."""
    return _BLOCK.sub(lambda block: block[1] + _block(block[2], results) + block[3], page)


def _block(name: str, results: Mapping[str, Result]) -> str:
    if name in TABLES:
        return TABLES[name](results)
    if name == "crossover":
        return _crossover(results["clusters"]["figures"]["crossover"])
    result = results.get(name)
    if name.startswith("comparison_") and result is not None:
        return "\n".join(["", *_comparison(name, result)])
    if result is None:
        return f"Not measured yet: there is no `benchmarks/results/{name}.json`.\n"
    return "\n".join([*_bars(result), *_notes(result), _card(name, result["card"]), ""])


def _bars(result: Result) -> list[str]:
    """Returns the verdict and the table of bars. A missed bar is always listed."""
    bars = result["bars"]
    if len(bars) > MAX_LISTED_BARS:
        bars = [bar for bar in bars if not bar["holds"]]
    verdict = _verdict(result)
    if not bars:
        return [verdict, ""]
    if len(bars) < len(result["bars"]):
        verdict += " The bars that hold are not listed."
    return [verdict, "", *_table(bars), ""]


def _verdict(result: Result) -> str:
    total = len(result["bars"])
    missed = sum(bar["holds"] is False for bar in result["bars"])
    unknown = sum(bar["holds"] is None for bar in result["bars"])
    sentences = []
    if missed:
        sentences.append(f"**{missed} of {total} bars missed.**")
    if unknown:
        sentences.append(f"{unknown} of {total} bars are not measured yet.")
    if not sentences:
        sentences.append("The bar holds." if total == 1 else f"All {total} bars hold.")
    if result["card"]["settings"].get("quick"):
        sentences.append("This was a `--quick` run: its measurements are not meaningful.")
    return " ".join(sentences)


def _table(bars: Sequence[Mapping[str, Any]]) -> list[str]:
    lines = ["| check | measured | bar | |", "|---|---|---|---|"]
    for bar in bars:
        measured = format_value(bar["value"]) + (bar["unit"] if bar["value"] is not None else "")
        if bar["among"] is not None and bar["among"][0] != bar["among"][1]:
            measured += f" ({format_value(bar['among'][0])} to {format_value(bar['among'][1])})"
        verdict = {True: "holds", False: "**missed**", None: "not measured"}[bar["holds"]]
        lines.append(f"| {bar['what']} | {measured} | {bar['bar']} | {verdict} |")
    return lines


def _comparison(name: str, result: Result) -> list[str]:
    """Returns the lines for a comparison: one table per condition and budget, the bars and the run
    card.
    """
    runs, lines = result["figures"]["runs"], []
    for (condition, budget), entries in group_runs(runs).items():
        target = target_accuracy(entries)
        summary = "no target" if target is None else f"target {target:.1%}"
        lines += [f"**`{condition}`**, {budget}, {summary}", ""]
        lines += [
            "| | lr | seconds to target | speedup over baseline | samples to target | final top-1 "
            "| waiting |"
        ]
        lines += ["|---|---|---|---|---|---|---|"]
        edges = _at_edge(result["figures"]["grid"], condition, budget)
        rows = {
            label: _comparison_row(entry, entries, target, edges.get(label, ""))
            for label, entry in entries.items()
        }
        lines += [
            rows[label]
            for label in sorted(rows, key=lambda label: _sort_key(entries[label], target))
        ]
        lines += ["", f"These runs were made on {_provenance(entries)}.", ""]
    if result["bars"]:
        lines += _bars(result)
    return [*lines, *_notes(result), f"*Run card:* `benchmarks/results/{name}.json`.", ""]


def _provenance(entries: Mapping[str, EntryRuns]) -> str:
    """Formats the dates, commits and commands that produced the runs of one table."""
    runs = [run for entry in entries.values() for run in entry.runs]
    calls = dict.fromkeys((run["date"], run["commit"], run.get("command")) for run in runs)
    return "; ".join(
        f"{date} at commit {commit}" + (f", `{command}`" if command else "")
        for date, commit, command in sorted(calls, key=str)
    )


def _sort_key(entry: EntryRuns, target: float | None) -> float:
    return (entry.seconds_to(target) if target is not None else None) or math.inf


def _at_edge(grid: Sequence[Mapping[str, Any]], condition: str, budget: str) -> dict[str, str]:
    """Returns a remark for each entry whose best learning rate is at an end of the grid."""
    trials_by_label: dict[str, list[Mapping[str, Any]]] = {}
    for trial in grid:
        if (trial["condition"], trial["budget"]) == (condition, budget):
            trials_by_label.setdefault(trial["algorithm"], []).append(trial)
    remarks = {}
    for label, trials in trials_by_label.items():
        rates = sorted(trial["lr"] for trial in trials)
        best_lr = next((trial["lr"] for trial in trials if trial["chosen"]), None)
        if best_lr is not None and is_at_edge(best_lr, rates):
            remarks[label] = " (lowest tried)" if best_lr == rates[0] else " (highest tried)"
    return remarks


def _comparison_row(
    entry: EntryRuns, entries: Mapping[str, EntryRuns], target: float | None, edge: str
) -> str:
    label = entry.runs[0]["algorithm"]
    seconds = [
        None if target is None else EntryRuns([run]).seconds_to(target) for run in entry.runs
    ]
    samples = [
        None if target is None else EntryRuns([run]).samples_to(target) for run in entry.runs
    ]
    reached = [value for value in seconds if value is not None]
    reference = mean_s = None
    if target is not None:
        reference = entries[fastest_label(entries, baseline_labels(entries), target)].seconds_to(
            target
        )
        mean_s = entry.seconds_to(target)
    if len(reached) == len(entry.runs):
        time_to_target = _range(reached)
    elif target is None:
        time_to_target = "no target"
    else:
        time_to_target = f"{len(reached)} of {len(entry.runs)} seeds" if reached else "never"
    top1 = [run["final_top1"] for run in entry.finished if run["final_top1"] is not None]
    waits = [run["waited_s"] / run["wall_s"] for run in entry.finished if run["wall_s"]]
    columns = [
        f"`{label}`",
        ", ".join(sorted({f"{run['lr']:g}" for run in entry.runs})) + edge,
        time_to_target,
        f"{reference / mean_s:.2f} x" if reference and mean_s else "",
        f"{statistics.fmean(s for s in samples if s is not None):,.0f}" if reached else "",
        _range([100 * value for value in top1]) + " %" if top1 else entry.runs[0]["status"],
        f"{statistics.fmean(waits):.0%}" if waits else "",
    ]
    return "| " + " | ".join(columns) + " |"


def _range(values: Sequence[float]) -> str:
    mean = statistics.fmean(values)
    if len(values) == 1:
        return f"{mean:.3g}"
    return f"{mean:.3g} ({min(values):.3g} to {max(values):.3g})"


def _crossover(points: Sequence[Mapping[str, Any]]) -> str:
    """Tabulates the crossover by step time variation (rows) and world size (columns)."""
    ranks = list(dict.fromkeys(point["ranks"] for point in points))
    lines = [
        "| sigma | " + " | ".join(f"{n:,} ranks" for n in ranks) + " |",
        "|---" * (len(ranks) + 1) + "|",
    ]
    for sigma in dict.fromkeys(point["sigma"] for point in points):
        longest = {
            point["ranks"]: point["round_steps"] for point in points if point["sigma"] == sigma
        }
        cells = ["never" if longest[n] is None else f"{longest[n]:.2f}" for n in ranks]
        lines.append(f"| {sigma:g} | " + " | ".join(cells) + " |")
    return "\n".join([*lines, ""])


def _notes(result: Result) -> list[str]:
    # Notes that are whole tables of single measurements stay in the stored result.
    notes = [note for note in result["notes"] if not note.startswith("|")]
    return [line for note in notes for line in (note, "")]


def _card(name: str, card: Mapping[str, Any]) -> str:
    """Formats a short run card. The stored result also has the settings, versions and machine."""
    seeds = f", seeds {'/'.join(map(str, card['seeds']))}" if card["seeds"] else ""
    commit = card["commit"] or "unknown"
    return (
        f"*Run card:* `{card['command']}`, commit {commit}, {card['date']}{seeds}, "
        f"`benchmarks/results/{name}.json`."
    )


def main(argv: Sequence[str] | None = None) -> int:
    """Writes or checks the pages; returns the exit code."""
    parser = argparse.ArgumentParser(
        prog="benchmarks/render.py",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--check", action="store_true", help="change nothing")
    arguments = parser.parse_args(argv)
    results, code = read_results(), 0
    for path in PAGES:
        before = path.read_text(encoding="utf-8")
        after = render(before, results)
        if arguments.check and before != after:
            relative_path = path.relative_to(FOLDER.parent)
            print(f"{relative_path} is out of date; run python benchmarks/render.py")
            code = 1
        elif before != after:
            path.write_text(after, encoding="utf-8")
    return code


if __name__ == "__main__":
    sys.exit(main())
