"""Regenerates the marked blocks of the documentation from the stored results.

python benchmarks/render.py            update the pages
python benchmarks/render.py --check    exit with code 1 if a page is out of date
"""

from __future__ import annotations

import argparse
import re
import sys
from collections.abc import Mapping, Sequence

from census import blocks as census_blocks
from shared import ddp_blocks, research_blocks, rule_blocks, user_blocks
from shared.markdown import table
from shared.reporting import FOLDER, Result, read_results

DOCS = FOLDER.parent / "docs"
PAGES = (FOLDER.parent / "README.md", FOLDER / "README.md", *sorted(DOCS.rglob("*.md")))
_BLOCK = re.compile(r"(<!-- begin: (\w+) -->\n).*?(<!-- end: \2 -->)", re.DOTALL)


def run_cards(results: Mapping[str, Result]) -> str:
    """Tabulates where each stored result comes from, and how many of its bars it misses."""
    rows = [["result", "command", "commit", "bars missed"]]
    for name, result in results.items():
        card = result["card"]
        command = card["command"].removeprefix("python benchmarks/").replace("|", "\\|")
        missed = sum(bar["holds"] is False for bar in result["bars"])
        link = f"[{name}](results/{name}.json)"
        rows.append([link, f"`{command}`", card["commit"], f"{missed} of {len(result['bars'])}"])
    return table(rows)


BLOCKS = {
    "ablation": census_blocks.ablation,
    "census": census_blocks.summary,
    "census_hosts": census_blocks.hosts,
    "census_optimizers": census_blocks.optimizers,
    "census_tasks": census_blocks.tasks,
    "ddp_cases": ddp_blocks.cases,
    "ddp_switching": ddp_blocks.switching,
    "ddp_launcher": ddp_blocks.launcher,
    "ddp_launcher_speeds": ddp_blocks.launcher_speeds,
    "ddp_overhead": ddp_blocks.overhead,
    "ddp_speeds": ddp_blocks.speeds,
    "ddp_trainers": ddp_blocks.trainers,
    "devices": ddp_blocks.devices,
    "sharded": ddp_blocks.sharded,
    "sharded_checks": ddp_blocks.sharded_checks,
    "sharded_summary": ddp_blocks.sharded_summary,
    "families": rule_blocks.families,
    "faults": user_blocks.faults,
    "host_cost": user_blocks.host_cost,
    "imagenet": ddp_blocks.imagenet,
    "imagenet_headline": ddp_blocks.imagenet_headline,
    "overhead": user_blocks.overhead,
    "paper_clusters": research_blocks.paper_clusters,
    "run_cards": run_cards,
    "selftest_output": ddp_blocks.selftest_output,
    "update_rule": rule_blocks.update_rule,
}
"""The functions that write the blocks, by the names in the pages' markers."""


def render(page: str, results: Mapping[str, Result]) -> str:
    """Returns the page with every marked block regenerated and all other text unchanged."""
    return _BLOCK.sub(lambda block: block[1] + BLOCKS[block[2]](results) + block[3], page)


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
