"""Times point-to-point messages that compete for one emulated link, for calibrate.py.

All other ranks send to rank 0 at prearranged times, and rank 0 records when each message arrives.
"""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from simulator import linked_ranks

_PAUSE_S = 1.0
"""The pause between repetitions, long enough to refill the link's token bucket."""


def measure(
    bandwidth_bytes_per_s: float,
    n_bytes: int,
    cases: Sequence[Sequence[float]],
    alone_s: float,
    repeats: int,
) -> list[list[list[float]]]:
    """Returns the transfer times of messages of `n_bytes`, indexed by case, repetition and sender.

    A case lists the send times of ranks 1, 2, and so on. `alone_s` is the expected transfer time on
    an idle link. Raises ConfigurationError if network namespaces are unavailable, and RuntimeError
    if a rank fails.
    """
    arguments = [n_bytes, [list(case) for case in cases], alone_s, repeats]
    world_size = 1 + max(map(len, cases))
    return linked_ranks.run_script(
        Path(__file__).resolve(), arguments, world_size, bandwidth_bytes_per_s
    )[0]


def rank_main(
    n_bytes: int, cases: Sequence[Sequence[float]], alone_s: float, repeats: int
) -> list[list[list[float]]] | None:
    """Sends or receives the messages.

    Returns the transfer times on rank 0, and None on other ranks.
    """
    import torch

    from lasgd.communication.rendezvous.torchrun import wait_transport

    group = wait_transport(timeout_s=60.0)
    p2p, vector = group.wait_p2p(60.0), torch.ones(n_bytes // 4)
    clocks = group.wait_exchange("begin", str(time.monotonic()).encode(), 60.0)
    now_s = max(map(float, clocks)) + _PAUSE_S  # one machine, one clock
    results = []
    for case in cases:
        case_times = []
        for _ in range(repeats + 1):  # the first one is not counted
            begins_s = [now_s + after_s for after_s in case]
            if group.rank == 0:
                durations_s = [0.0] * len(case)
                for _ in case:
                    message = p2p.wait_receive(0, None, 60.0)
                    assert message is not None, "60 s without a message"
                    durations_s[message.source - 1] = (
                        time.monotonic() - begins_s[message.source - 1]
                    )
                case_times.append(durations_s)
            elif group.rank <= len(case):
                time.sleep(max(0.0, begins_s[group.rank - 1] - time.monotonic()))
                p2p.send(0, 0, vector, 1.0, 0)
            now_s += max(case) + 1.5 * alone_s * len(case) + _PAUSE_S
        results.append(case_times[1:])
    group.wait_exchange("end", b"", 60.0)
    group.leave()
    return results if group.rank == 0 else None


if __name__ == "__main__":
    print(json.dumps(rank_main(*json.loads(sys.argv[1]))))
