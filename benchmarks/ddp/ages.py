"""Measures the age of a mean when it is merged, and its parts, on real hosts. Needs root.

    python benchmarks/ddp/ages.py

The age is the number of steps from the copy of a fragment to the merge of its mean. It is at least
1. Steps are padded. The model is on a CPU, and is copied as it would be with the averages on a GPU
or on its host.
"""

import itertools
import json
import re
import sys
import tempfile
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from statistics import fmean

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from ddp.hosts import PROGRAMS, link_for, run_on_hosts
from shared.reporting import Bar, make_parser, run_card
from shared.stored_runs import Runs, StoredRuns, add_options

NAME = "ddp_ages"
STEP_S = 0.08
MODEL_BYTES = 4 * 4 * 400 * 401
MAX_AGE = 1.3


def measure(place: str, hosts: int, delay: int) -> dict[str, float]:
    """Returns the means over all hosts."""
    link = link_for(delay, STEP_S, MODEL_BYTES, hosts)
    with tempfile.TemporaryDirectory() as folder:
        command = [PROGRAMS / "ages.py", place, STEP_S]
        variables = {"LASGD_DDP": "averaging"}
        outcome = run_on_hosts(
            "lasgd", command, Path(folder), link, (hosts, 1), variables, uses_torchrun=False
        )
    outcome.check()
    records = [json.loads(re.findall(r"RESULT (.*)", log)[0]) for log in outcome.logs]
    return {key: fmean(record[key] for record in records) for key in records[0]}


def bars(runs: Runs) -> Iterator[Bar]:
    for name, run in runs.items():
        if "on the device" in name:
            yield Bar(f"{name}: age", run["age"], at_most=MAX_AGE)


def main() -> int:
    parser = make_parser(NAME, __doc__)
    add_options(parser)
    parser.add_argument("--hosts", nargs="+", type=int, default=[2, 4])
    parser.add_argument("--delays", nargs="+", type=int, default=[2, 10])
    parser.add_argument("--places", nargs="+", choices=["device", "host"])
    arguments = parser.parse_args()
    stored = StoredRuns(NAME, arguments, run_card({"step_s": STEP_S}, [0]), bars)
    places = arguments.places or ["device", "host"]
    cases = list(itertools.product(places, arguments.hosts, arguments.delays))
    for place, hosts, delay in cases[:1] if arguments.quick else cases:
        name = f"on the {place}, {hosts} hosts, D = {delay}"
        stored.measure({name: partial(measure, place, hosts, delay)})
    return stored.finish()


if __name__ == "__main__":
    sys.exit(main())
