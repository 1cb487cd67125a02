"""Regenerates the marked blocks of the documentation from the stored results.

python benchmarks/render.py            update the pages
python benchmarks/render.py --check    exit with code 1 if a page is out of date
"""

from __future__ import annotations

import argparse
import re
import sys
from collections import UserDict
from collections.abc import Mapping, Sequence

from census import blocks as census_blocks
from shared import ddp_blocks, research_blocks, rule_blocks, user_blocks
from shared.markdown import paragraph, table
from shared.reporting import FOLDER, Result, commits, format_value, read_results

DOCS = FOLDER.parent / "docs"
PAGES = (FOLDER.parent / "README.md", FOLDER / "README.md", *sorted(DOCS.rglob("*.md")))
_BLOCK = re.compile(r"(<!-- begin: (\w+) -->\n).*?(<!-- end: \2 -->)", re.DOTALL)


def run_cards(results: Mapping[str, Result]) -> str:
    """Tabulates where each stored result comes from, and how many of its bars it misses."""
    rows = [["result", "command", "commit", "bars missed"]]
    for name, result in results.items():
        command = result["card"]["command"].removeprefix("python benchmarks/").replace("|", "\\|")
        link = f"[{name}](results/{name}.json)"
        missed = f"{len(find_missed_bars(result))} of {len(result['bars'])}"
        rows.append([link, f"`{command}`", ", ".join(commits(result)), missed])
    return table(rows)


def find_missed_bars(result: Result) -> list[Mapping]:
    return [bar for bar in result["bars"] if bar["holds"] is False]


def missed_bars(cited: Mapping[str, Result]) -> str:
    """Tabulates the bars that are missed in the results which a page cites."""
    rows = [["result", "missed bar", "measured", "bar"]]
    for name, result in cited.items():
        for bar in find_missed_bars(result):
            rows.append([name, bar["what"], format_value(bar["value"]) + bar["unit"], bar["bar"]])
    return table(rows) if len(rows) > 1 else "The results on this page miss no bar.\n"


def missed_count(cited: Mapping[str, Result]) -> str:
    """Counts those bars, for a page that links to their table."""
    missed = sum(len(find_missed_bars(result)) for result in cited.values())
    total = sum(len(result["bars"]) for result in cited.values())
    return paragraph(f"The benchmarks that this page cites miss {missed} of their {total} targets.")


SUMMARIES = {"missed_bars": missed_bars, "missed_count": missed_count}
"""The blocks that are written from the results which the other blocks of their page have read."""

BLOCKS = {
    "ablation": census_blocks.ablation,
    "census": census_blocks.summary,
    "census_tasks": census_blocks.tasks,
    "ddp_launcher": ddp_blocks.launcher,
    "ddp_trainers": ddp_blocks.trainers,
    "devices": ddp_blocks.devices,
    "sharded": ddp_blocks.sharded,
    "sharded_checks": ddp_blocks.sharded_checks,
    "trainers_summary": ddp_blocks.trainers_summary,
    "families": rule_blocks.families,
    "faults": user_blocks.faults,
    "imagenet": ddp_blocks.imagenet,
    "imagenet_headline": ddp_blocks.imagenet_headline,
    "networks": user_blocks.networks,
    "paper_clusters": research_blocks.paper_clusters,
    "run_cards": run_cards,
    "selftest_output": ddp_blocks.selftest_output,
    "update_rule": rule_blocks.update_rule,
}
"""The functions that write the blocks, by the names in the pages' markers."""


class _ReadResults(UserDict):
    """The stored results, with a record of those that have been read."""

    def __init__(self, results: Mapping[str, Result]):
        super().__init__(results)
        self.read: dict[str, Result] = {}

    def __getitem__(self, name: str) -> Result:
        self.read[name] = self.data[name]
        return self.data[name]


def find_cited(page: str, results: Mapping[str, Result]) -> dict[str, Result]:
    """Returns the results from which the blocks of a page are written."""
    watched = _ReadResults(results)
    for block in _BLOCK.finditer(page):
        if block[2] not in SUMMARIES:
            BLOCKS[block[2]](watched)
    return watched.read


def render(page: str, results: Mapping[str, Result]) -> str:
    """Returns the page with every marked block regenerated and all other text unchanged."""

    def regenerate(block: re.Match[str]) -> str:
        begin, name, end = block.groups()
        if name in SUMMARIES:
            return begin + SUMMARIES[name](find_cited(page, results)) + end
        return begin + BLOCKS[name](results) + end

    return _BLOCK.sub(regenerate, page)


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
