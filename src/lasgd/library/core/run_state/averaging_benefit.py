"""Estimates what averaging gains over the fastest rank alone.

Sparse rounds send a small part of each update. What that costs depends on the *transfers* T: how
often the link could carry the uncompressed model during the whole run. Ranks whose combined speed
is N times that of the fastest learn about

    speedup = N / (1 + x + x^2)       x = TRANSFERS_SCALE / T

times as fast as that rank alone. The estimate only leads to advice, and never changes the training
(docs/design/0056-thin-links.md).
"""

from __future__ import annotations

TRANSFERS_SCALE = 0.3
"""It was fitted to the losses of a small transformer on four ranks.
docs/results/users.md has the measured speedups of six other tasks."""


def expected_speedup(ranks: float, transfers: float) -> float:
    """Returns how many times as fast as their fastest one `ranks` learn with `transfers`.

    `ranks` is their combined speed in units of the fastest. The estimate assumes that synchronous
    training on a free link would be `ranks` times as fast, which fails for very large batches.

    >>> round(expected_speedup(4, 2.0), 1), round(expected_speedup(4, 0.1), 1)
    (3.4, 0.3)
    """
    x = TRANSFERS_SCALE / max(transfers, 1e-9)
    return ranks / (1 + x + x * x)
