"""Times all-reduces between processes on emulated links, for calibrate.py.

Each rank is a process in a network namespace and prints when each all-reduce began and ended.
"""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from simulator import linked_ranks

Times = list[tuple[float, float]]
"""(begin_s, end_s) of each all-reduce of one rank. All ranks run on one machine and use the same
clock."""


def measure(
    bandwidth_bytes_per_s: float,
    world_size: int,
    sizes: Sequence[int],
    repeats: int,
    pause_s: float,
) -> dict[int, list[Times]]:
    """Times `repeats` all-reduces of each size, with `pause_s` between two; returns the times by
    bytes, then by rank.

    Raises ConfigurationError where links cannot be emulated by namespaces, RuntimeError for a rank
    that fails.
    """
    arguments = [list(sizes), repeats, pause_s]
    rank_times = linked_ranks.run_script(
        Path(__file__).resolve(), arguments, world_size, bandwidth_bytes_per_s
    )
    return {
        size: [[(begin_s, end_s) for begin_s, end_s in times[k]] for times in rank_times]
        for k, size in enumerate(sizes)
    }


def all_reduce_durations_s(rank_times: Sequence[Times]) -> list[float]:
    """Returns the duration of each all-reduce, from the last rank's start to the last rank's
    completion.
    """
    return [
        max(end_s for _, end_s in intervals) - max(begin_s for begin_s, _ in intervals)
        for intervals in zip(*rank_times, strict=True)
    ]


def rank_main(sizes: Sequence[int], repeats: int, pause_s: float) -> list[Times]:
    """Runs the all-reduces on this rank and returns their times, by size."""
    import torch

    from lasgd.communication.rendezvous.torchrun import wait_transport
    from lasgd.core.status.header import RankStatusField

    group = wait_transport(timeout_s=60.0)
    header = torch.zeros(group.world_size, len(RankStatusField), dtype=torch.float64)
    results: list[Times] = []
    for size in sizes:
        vector = torch.ones(size // 4)
        times: Times = []
        for _ in range(repeats + 1):  # the first one is not counted
            time.sleep(pause_s)
            begin_s = time.monotonic()
            _, end_s = group.wait_all_reduce(header, vector, timeout_s=60.0)
            times.append((begin_s, end_s))
        results.append(times[1:])
    group.leave()
    return results


if __name__ == "__main__":
    print(json.dumps(rank_main(*json.loads(sys.argv[1]))))
