"""What the helpers of an unchanged program have gained, and the sentences that say so."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated

from msgspec import Meta, Struct

from lasgd.library.common.protocol import MAX_SECONDS, Seconds

MAX_TEXT_LENGTH = 1000
MIN_SPEEDUP = 1.02
"""Less than this is no gain, because it lies within the error of the measurement."""

Text = Annotated[str, Meta(max_length=MAX_TEXT_LENGTH)]


class Gain(Struct, frozen=True):
    """The main program's latest measurement."""

    saved_s: Annotated[float, Meta(ge=-MAX_SECONDS, le=MAX_SECONDS)] = 0.0
    """How much longer its steps would have taken alone. The wait for machines is not included."""
    waited_s: Seconds = 0.0
    shares: Text = ""
    """Each machine's part of all samples so far, or "" if no helper has had any."""
    state: Text = "starting"
    """The current state in one line."""
    headline: Text = ""
    """The latest state that it has printed."""
    obstacle: Text = "no other machine has helped. Join one with the command printed at the start"
    """Why the helpers may have saved no time, and what to try."""


def describe_end(gain: Gain, elapsed_s: float, lost_s: float) -> str:
    """Returns how much time a command has saved. lasgd's own start has taken `lost_s` of it."""
    saved_s = gain.saved_s - gain.waited_s - lost_s
    speedup = max(0.0, 1 + saved_s / elapsed_s)
    took = f"the command took {format_time(elapsed_s)}"
    if speedup >= MIN_SPEEDUP:
        return (
            f"{took} instead of an estimated {format_time(elapsed_s + saved_s)} alone, which saved "
            f"{format_time(saved_s)} ({speedup:.2f} times as fast, including loading and "
            f"evaluation, which are not shared). {gain.shares}"
        )
    obstacle = gain.obstacle
    if gain.saved_s > 0 and gain.waited_s > lost_s:
        obstacle = (
            f"waiting for the other machines took {format_time(gain.waited_s)}. Start them sooner, "
            "or leave out --machines"
        )
    if gain.shares or gain.waited_s:
        took += f" ({speedup:.2f} times as fast as alone)"
    return f"{took}. No time was saved, because {obstacle}. {gain.shares}".removesuffix(". ")


def describe_shares(samples: Mapping[str, int]) -> str:
    """Returns the machines' parts of the work, given their samples."""
    total = sum(samples.values()) or 1
    shares = (f"{name} {100 * count / total:.0f} %" for name, count in samples.items())
    return f"Share of the samples: {', '.join(shares)}"[: MAX_TEXT_LENGTH // 2]


def format_time(seconds: float) -> str:
    """Returns a duration in its two largest units.

    >>> [format_time(seconds) for seconds in (0.25, 7.25, 42.4, 120, 4000)]
    ['250 ms', '7.2 s', '42 s', '2 min', '1 h 6 min']
    """
    if seconds < 1:
        return f"{1000 * seconds:.0f} ms"
    if seconds < 10:
        return f"{seconds:.1f} s"
    minutes, seconds = divmod(round(seconds), 60)
    hours, minutes = divmod(minutes, 60)
    units = [(hours, "h"), (minutes, "min"), (0 if hours else seconds, "s")]
    return " ".join(f"{count} {unit}" for count, unit in units if count)
