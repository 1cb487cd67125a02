"""How much more do several connections between two ranks carry than one?

Two real ranks average a vector of 100 MB over the loopback, in turn over one, two and four connections to each other
(src/lasgd/transport/gloo_process_group.py). A connection keeps about one core busy at each end, so the result depends on the cores.

    python benchmarks/wide_links.py            half a minute
    python benchmarks/wide_links.py --quick    does it work?
"""

from __future__ import annotations

import statistics
import sys
import tempfile
import time
from multiprocessing import get_context
from pathlib import Path

import torch
import torch.distributed as dist

from lasgd.core.header import HEADER_COLUMNS
from lasgd.processes.cores import usable_cores
from lasgd.transport.gloo_transport import GlooTransport
from shared.reporting import Bar, Report, arguments_for, run_card, spread, where_to_store

RANKS = 2
CONNECTIONS = (1, 2, 4)
ELEMENTS = 25_000_000
START_S = 60.0


def average(folder: str, rank: int, rounds: int, elements: int) -> dict[int, list[float]]:
    """One rank. Returns the seconds of each round, by the number of connections."""
    torch.set_num_threads(1)
    store = dist.FileStore(str(Path(folder, "store")), RANKS)
    groups = {
        number: GlooTransport(dist.PrefixStore(str(number), store), rank, RANKS, START_S, num_connections=number)
        for number in CONNECTIONS
    }
    vector, header = torch.zeros(elements), torch.zeros(RANKS, HEADER_COLUMNS, dtype=torch.float64)
    times: dict[int, list[float]] = {number: [] for number in CONNECTIONS}
    for round_ in range(rounds):
        for number, group in groups.items():
            group.wait_exchange(f"round {round_}", b"", START_S)  # so that nobody waits for others within the round
            begin_s = time.monotonic()
            group.wait_all_reduce(header, vector, START_S)
            times[number].append(time.monotonic() - begin_s)
    for group in groups.values():
        group.leave()
    return times


def main() -> int:
    arguments = arguments_for("wide_links", __doc__).parse_args()
    rounds, elements = (4, ELEMENTS // 5) if arguments.quick else (30, ELEMENTS)
    with tempfile.TemporaryDirectory() as folder, get_context("spawn").Pool(RANKS) as pool:
        found = pool.starmap(average, [(folder, rank, rounds, elements) for rank in range(RANKS)])
    gigabytes = 4 * elements / 1e9
    card = {"ranks": RANKS, "MB": 1000 * gigabytes, "rounds": rounds, "cores": usable_cores()}
    report = Report("wide_links", run_card(card, [arguments.seed]))
    medians = {}
    for number in CONNECTIONS:
        rounds_s = [round_s for times in found for round_s in times[number][1:]]  # the first meets cold memory
        speeds = [gigabytes / round_s for round_s in rounds_s]
        medians[number] = statistics.median(speeds)
        report.figures[f"connections: {number}, GB/s"] = spread(speeds)
    report.add(Bar("several connections against one", max(medians.values()) / medians[1], at_least=1.6, unit=" times"))
    if usable_cores() < 2 * RANKS:
        report.notes.append(
            f"{usable_cores()} cores carry both ranks here, and one connection keeps most of them busy already. So "
            "`lasgd` would use one: it opens a second only where a rank has two cores or more."
        )
    return report.finish(where_to_store("wide_links", arguments))


if __name__ == "__main__":
    sys.exit(main())
