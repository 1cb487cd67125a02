"""Regenerates the marked blocks of the documentation from the stored results.

python benchmarks/render.py            update the pages
python benchmarks/render.py --check    exit with code 1 if a page is out of date
"""

from __future__ import annotations

import argparse
import re
import sys
from collections.abc import Mapping, Sequence
from typing import Any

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
    result = results.get(name)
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
