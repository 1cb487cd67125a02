"""Times each kind of small collective under `lasgd run`, in round trips. Needs root.

    python benchmarks/ddp/collectives.py

The hosts have one rank each, and a round trip of 80 ms. Those behind NAT reach each other only
through the first, so they have no bar.
"""

import json
import re
import sys
import tempfile
from collections.abc import Iterator
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from ddp.hosts import PROGRAMS, run_on_hosts
from lasgd.lab.emulation.cluster.spec import Link
from shared.reporting import Bar, make_parser, run_card
from shared.stored_runs import Runs, StoredRuns, add_options

NAME = "ddp_collectives"
ROUND_TRIP_S = 0.08
LINK = Link(12.5e6, 12.5e6, latency_s=ROUND_TRIP_S / 2)
MAX_ROUND_TRIPS = 0.52


def measure(hosts: int, has_nat: bool) -> dict[str, float]:
    """Returns the round trips of each kind, on the host that has taken longest."""
    with tempfile.TemporaryDirectory() as folder:
        command = [PROGRAMS / "collectives.py"]
        outcome = run_on_hosts("run", command, Path(folder), LINK, (hosts, 1), has_nat=has_nat)
    outcome.check()
    records = [json.loads(re.findall(r"RESULT (.*)", log)[0]) for log in outcome.logs]
    return {kind: max(each[kind] for each in records) / ROUND_TRIP_S for kind in records[0]}


def bars(runs: Runs) -> Iterator[Bar]:
    for name, run in runs.items():
        for kind, round_trips in run.items():
            if kind != "commit" and "NAT" not in name:
                yield Bar(f"{name}: {kind}, round trips", round_trips, at_most=MAX_ROUND_TRIPS)


def main() -> int:
    parser = make_parser(NAME, __doc__)
    add_options(parser)
    arguments = parser.parse_args()
    stored = StoredRuns(NAME, arguments, run_card({"round_trip_s": ROUND_TRIP_S}, []), bars)
    stored.measure({"2 hosts": partial(measure, 2, has_nat=False)})
    if not arguments.quick:
        stored.measure({"4 hosts": partial(measure, 4, has_nat=False)})
        stored.measure({"4 hosts, 3 behind NAT": partial(measure, 4, has_nat=True)})
    return stored.finish()


if __name__ == "__main__":
    sys.exit(main())
