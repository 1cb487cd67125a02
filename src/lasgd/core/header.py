"""What each rank says of itself in a round: its row of the header, see pace.py."""

from __future__ import annotations

from enum import IntEnum, IntFlag

from lasgd.core.counters import RankCounters
from lasgd.core.health import Health


class Column(IntEnum):
    """What one rank says of itself in its row of the header."""

    SAMPLES = 0  # samples processed since the start of the run
    LOCAL_STEPS = 1  # local steps taken since the start of the run
    STEP_S = 2  # seconds per local step; 0: not known yet
    ROUND_S = 3  # seconds of the latest round, from when it was due (else from joining) to its end; 0: not known yet
    FRAGMENTS = 4  # number of fragments in that latest round
    WEIGHT = 5  # weight of this rank's contribution to this round
    UNHEALTHY = 6  # a Health: why this rank sits out a cycle of fragments; 0: it does not
    LEFT = 7  # 1: this rank takes no more local steps
    REQUESTS = 8  # an Ask: what this rank wants from all
    SAVED = 9  # number of the newest checkpoint that this rank has on disk, free of NaN and Inf
    ELAPSED_S = 10  # seconds from the start of the run to this rank's latest step boundary


class RankRequest(IntFlag):
    """What a rank wants from all, added up."""

    END = 1  # an early end
    CHANGE = 2  # to form the group anew after this round, because it knows of somebody who wants to come or go
    HASTE = 4  # rounds that follow each other at once, because it will go soon


class StatsColumn(IntEnum):
    """What one rank tells people of itself, behind its `Column`s. No rank concludes anything from it.

    Simulated ranks do not send it.
    """

    STALENESS_STEPS = len(Column)  # local steps between snapshot and merge, average of the latest merges
    WAITED_S = len(Column) + 1  # seconds for which its training thread has waited since the start of the run
    LOSS = len(Column) + 2  # mean of the losses that it has logged lately; NaN: none
    FIRST_BATCH = len(Column) + 3  # a number that stands for the batch that it has begun with; 0: not known
    CHECKSUM = len(Column) + 4  # a number that stands for the average that it got in the round before; 0: none


HEADER_COLUMNS = len(Column) + len(StatsColumn)
"""Numbers in each row of the header that real ranks send."""


def header_row(counters: RankCounters, weight: float, health: Health, round_s: float, parts: int) -> tuple[float, ...]:
    """Returns one rank's row, in the order of `Column`."""
    return (
        counters.samples,
        counters.local_steps,
        counters.step_s,
        round_s,
        parts,
        weight,
        health,
        counters.has_left,
        RankRequest.END * counters.wants_stop
        + RankRequest.CHANGE * counters.wants_change
        + RankRequest.HASTE * counters.is_leaving,
        counters.saved_checkpoint,
        counters.elapsed_s,
    )


def full_row(counters: RankCounters, weight: float, health: Health, round_s: float, parts: int) -> tuple[float, ...]:
    """Returns one rank's row with its `StatsColumn`, as real ranks send it."""
    news = (counters.staleness.recent_steps, counters.waited_s, counters.loss, counters.first_batch, counters.checksum)
    return header_row(counters, weight, health, round_s, parts) + news
