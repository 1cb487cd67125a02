"""Measures what lasgd.DistributedDataParallel costs a small transformer on two hosts. Needs root.

On an unlimited link, it must be DDP. On slow links with a round trip of 30 ms, its rounds must not
delay the small collectives of the program.
"""

import json
import re
import sys
import tempfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from ddp.hosts import PROGRAMS, UNLIMITED, run_on_hosts
from lasgd.lab.emulation.cluster.spec import Link
from shared.reporting import FOLDER, Bar, Report, make_parser, result_path, run_card

NAME = "ddp_overhead"
ROUND_TRIP_S = 0.03
MEGABITS = (10, 1)  # D is about 10 and 100


def probe(kind: str, link: Link) -> list[dict]:
    """Returns the result of each rank."""
    with tempfile.TemporaryDirectory() as folder:
        command = [PROGRAMS / "probe.py", kind]
        variables = {"PYTHONPATH": str(FOLDER)}
        outcome = run_on_hosts("unpatched", command, Path(folder), link, variables=variables)
    messages = {"messages": outcome.timing()["messages"]}
    return [json.loads(re.findall("RESULT (.*)", log)[0]) | messages for log in outcome.logs]


def ratio(ranks: list[dict], key: str, reference: str) -> float:
    return sum(rank[key] for rank in ranks) / sum(rank[reference] for rank in ranks)


def main() -> int:
    arguments = make_parser(NAME, __doc__).parse_args()
    report = Report(NAME, run_card({"round_trip_s": ROUND_TRIP_S}, [0]))
    ranks = report.figures["unlimited"] = probe("exact", UNLIMITED)
    report.add(Bar("cheap all-reduce: bit-identical", all(rank["is_identical"] for rank in ranks)))
    report.add(
        Bar("cheap all-reduce: time / DDP's", ratio(ranks, "lasgd_s", "ddp_s"), at_most=1.02)
    )
    for megabits in MEGABITS:
        rate = megabits * 1e6 / 8
        name = f"{megabits} Mbit/s"
        ranks = report.figures[name] = probe("collectives", Link(rate, rate, ROUND_TRIP_S / 2))
        delay = ratio(ranks, "busy_s", "idle_s")
        report.add(Bar(f"{name}: a small all-reduce / on the idle link", delay, at_most=1.5))
    return report.finish(result_path(NAME, arguments))


if __name__ == "__main__":
    sys.exit(main())
