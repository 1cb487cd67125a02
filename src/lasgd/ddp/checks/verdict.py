"""What a check returns."""

from __future__ import annotations

from typing import NamedTuple

from lasgd.ddp.choice.decision import Event


class Verdict(NamedTuple):
    """The conclusion that all ranks draw from the statuses of one backward pass."""

    event: Event | None = None
    """What the choice has to react to, if anything."""
    reason: str = ""
    """The explanation for the user. Without an event, it is a line of its own."""
    is_lasting: bool = False
    """Whether the current training must not be averaged again."""
    shows_difference: bool = False
    """Whether something that DDP keeps equal has come to differ."""


NOTHING = Verdict()
