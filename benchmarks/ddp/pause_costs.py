"""Measures what a look in every step costs, and how long a pause waits, on hosts with shaped links.

It needs root and an idle machine. Steps are padded.
"""

import functools
import json
import re
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from ddp.hosts import PROGRAMS, link_for, run_on_hosts
from shared.reporting import Bar, make_parser, run_card
from shared.stored_runs import Runs, StoredRuns, add_options

NAME = "ddp_pauses"
STEP_S = 0.04
TRAINED_BYTES = 4 * 12 * 97 * 96


def measure(hosts: int, delay: int) -> dict:
    link = link_for(delay, STEP_S, TRAINED_BYTES, hosts)
    with tempfile.TemporaryDirectory() as folder:
        command = [PROGRAMS / "pause_cost.py", STEP_S]
        start = {"uses_torchrun": False, "is_warm": True}
        outcome = run_on_hosts("lasgd", command, Path(folder), link, (hosts, 1), **start)
    outcome.timing()
    return json.loads(re.findall("FINAL (.*)", outcome.logs[0])[0])


def bars(runs: Runs) -> Iterator[Bar]:
    for name, run in runs.items():
        yield Bar(f"{name}: a step with looks / without", run["looks"], at_most=1.02)
        yield Bar(f"{name}: cycles that a pause waits", run["pause_cycles"], at_most=2)


def main() -> int:
    parser = make_parser(NAME, __doc__)
    add_options(parser)
    arguments = parser.parse_args()
    stored = StoredRuns(NAME, arguments, run_card({"step_s": STEP_S}, [0]), bars)
    cases = [(2, 10)] if arguments.quick else [(2, 10), (2, 100), (4, 10), (4, 100)]
    stored.measure({f"{n} hosts, D = {d}": functools.partial(measure, n, d) for n, d in cases})
    return stored.finish()


if __name__ == "__main__":
    sys.exit(main())
