"""What does it cost to compare the averages that ranks have received?

Four real ranks average a vector of 100 MB over the loopback, and make the checksum of what has arrived, as rounds over
slower links do (src/lasgd/runtime/monitoring/checksum.py). At 1 Gbit/s the same average takes at least as long as its bytes do.

    python benchmarks/checksum.py            40 rounds, half a minute
    python benchmarks/checksum.py --quick    does it work?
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
from lasgd.runtime.monitoring.checksum import FASTEST_BYTES_PER_S, checksum
from lasgd.transport.cost import ring_bytes_sent
from lasgd.transport.gloo_transport import GlooTransport
from shared.reporting import Bar, Report, arguments_for, run_card, spread, where_to_store

RANKS = 4
ELEMENTS = 25_000_000
LINK_BYTES_PER_S = 1e9 / 8
START_S = 60.0

Times = list[tuple[float, float]]
"""Seconds of each round, and the processor's seconds for the checksum after it."""


def average(folder: str, rank: int, rounds: int, elements: int) -> Times:
    """One rank."""
    torch.set_num_threads(1)
    group = GlooTransport(dist.FileStore(str(Path(folder, "store")), RANKS), rank, RANKS, START_S)
    times = []
    for _ in range(rounds):
        vector, header = torch.ones(elements), torch.zeros(RANKS, HEADER_COLUMNS, dtype=torch.float64)
        group.wait_exchange(f"round {len(times)}", b"", START_S)  # so that nobody waits for others within the round
        begin_s = time.monotonic()
        group.wait_all_reduce(header, vector, START_S)
        round_s, begin_s = time.monotonic() - begin_s, time.thread_time()
        checksum(vector)
        times.append((round_s, time.thread_time() - begin_s))
    group.leave()
    return times


def main() -> int:
    arguments = arguments_for("checksum", __doc__).parse_args()
    rounds, elements = (5, ELEMENTS // 25) if arguments.quick else (40, ELEMENTS)
    with tempfile.TemporaryDirectory() as folder, get_context("spawn").Pool(RANKS) as pool:
        found = pool.starmap(average, [(folder, rank, rounds, elements) for rank in range(RANKS)])
    times = [pair for rank in found for pair in rank[1:]]  # the first round meets cold memory
    round_s, checksum_s = (statistics.median(part) for part in zip(*times, strict=True))
    on_link_s = ring_bytes_sent(4 * elements, RANKS) / LINK_BYTES_PER_S
    report = Report(
        "checksum", run_card({"ranks": RANKS, "MB": 4 * elements / 1e6, "rounds": rounds}, [arguments.seed])
    )
    report.figures = {
        "a round on the loopback, s": spread([pair[0] for pair in times]),
        "its checksum, s": spread([pair[1] for pair in times]),
        "a round at 1 Gbit/s, s": on_link_s,
    }
    report.add(Bar("checksum, share of a round at 1 Gbit/s", 100 * checksum_s / on_link_s, at_most=2.0, unit=" %"))
    fastest_s = 4 * elements / FASTEST_BYTES_PER_S
    what = "checksum, share of the fastest rounds that have one"
    report.add(Bar(what, 100 * checksum_s / fastest_s, at_most=2.0, unit=" %"))
    report.notes.append(
        f"Rounds on this machine's loopback have none: it would take {checksum_s / round_s:.0%} of each."
    )
    return report.finish(where_to_store("checksum", arguments))


if __name__ == "__main__":
    sys.exit(main())
