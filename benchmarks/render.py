"""Regenerates the marked blocks of the documentation from the stored results.

python benchmarks/render.py            update the pages
python benchmarks/render.py --check    exit with code 1 if a page is out of date
"""

import argparse
import re
import sys
from collections.abc import Mapping, Sequence

from census import blocks as census_blocks
from ddp import safe_state
from shared import (
    cost_blocks,
    ddp_blocks,
    readme_blocks,
    research_blocks,
    rule_blocks,
    speed_blocks,
    spot_blocks,
    user_blocks,
)
from shared.markdown import paragraph, table
from shared.reporting import FOLDER, Result, commits, read_results

DOCS = FOLDER.parent / "docs"
PAGES = (FOLDER.parent / "README.md", FOLDER / "README.md", *sorted(DOCS.rglob("*.md")))
_BLOCK = re.compile(r"(<!-- begin: (\w+) -->\n).*?(<!-- end: \2 -->)", re.DOTALL)

EARLIER_RULE = {
    *("09312d33b4d0", "0cbef8bfa44e", "216f8dcc5e22", "2d0786c7fdce", "3371bc4c05e4"),
    *("413fbf9557e8", "471c2fcb8261", "5beea9d38f95", "6275bf7fbd42", "744887bc6371"),
    *("928d5806bef3", "99cded451add", "9d09c3faba28", "a22b228976e2", "abac348b2448"),
    *("ae3d15f9b1bf", "be787c64765a", "cff9769cba30", "d8524943157f", "f35d6efc441c"),
}
"""The commits of stored results at which the update rule was not yet today's."""
RULE_CHANGE = (
    "At a commit with an asterisk, the outer momentum did not yet fall with the learning rate. A "
    "loss or an accuracy from such a commit may differ from today's."
)


def _describe_machine(card: Mapping[str, object]) -> str:
    torch = f"PyTorch {card['torch']}" if card["torch"] else "no PyTorch"
    return (
        f"{card['cpu_count']} cores of an {card['cpu']}, with Python {card['python']} and {torch}"
    )


def run_cards(results: Mapping[str, Result]) -> str:
    """Describes the machine of the stored results, and tabulates their commands and commits."""
    machines = sorted({_describe_machine(result["card"]) for result in results.values()})
    rows = [["result", "command", "commit"]]
    for name, result in results.items():
        command = result["card"]["command"].removeprefix("python benchmarks/").replace("|", "\\|")
        link = f"[{name}](results/{name}.json)"
        marked = [each + "\\*" * (each in EARLIER_RULE) for each in commits(result)]
        rows.append([link, f"`{command}`", ", ".join(marked)])
    text = f"All were measured on {', or on '.join(machines)}. {RULE_CHANGE}"
    return paragraph(text) + "\n" + table(rows)


BLOCKS = {
    "ablation": census_blocks.ablation,
    "ages": speed_blocks.ages,
    "backend_rate": cost_blocks.backend_rate,
    "census": census_blocks.summary,
    "census_compressed": census_blocks.compressed_summary,
    "census_hosts": census_blocks.hosts,
    "census_tasks": census_blocks.tasks,
    "collectives": speed_blocks.collectives,
    "compressed_hooks": safe_state.hooks_table,
    "compressed_speed": safe_state.speed_table,
    "copies": cost_blocks.copies,
    "cycle_cost": cost_blocks.cycle_cost,
    "ddp_launcher": ddp_blocks.launcher,
    "ddp_trainers": ddp_blocks.trainers,
    "families": rule_blocks.families,
    "faults": user_blocks.faults,
    "folder_histories": spot_blocks.folder_histories,
    "forecast": ddp_blocks.forecast,
    "headlines": readme_blocks.headlines,
    "imagenet": ddp_blocks.imagenet,
    "launcher_start": cost_blocks.launcher_start,
    "memory": cost_blocks.memory,
    "networks": user_blocks.networks,
    "paper_clusters": research_blocks.paper_clusters,
    "peers": speed_blocks.peer_times,
    "phases": speed_blocks.phase_times,
    "run_cards": run_cards,
    "selftest_forecast": ddp_blocks.selftest_forecast,
    "selftest_output": ddp_blocks.selftest_output,
    "sharded": ddp_blocks.sharded,
    "sharded_cost": cost_blocks.sharded_cost,
    "sharded_resumed": ddp_blocks.sharded_resumed,
    "sharded_trl": ddp_blocks.sharded_trl,
    "replaced_names": rule_blocks.replaced_names,
    "resizing": spot_blocks.resizing,
    "spot": spot_blocks.spot,
    "update_rule": rule_blocks.update_rule,
}
"""The functions that write the blocks, by the names in the pages' markers."""


def render(page: str, results: Mapping[str, Result]) -> str:
    """Returns the page with every marked block regenerated and all other text unchanged."""

    def regenerate(block: re.Match[str]) -> str:
        begin, name, end = block.groups()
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
