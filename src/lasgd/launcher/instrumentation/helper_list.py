"""The main program's record of its helpers: what each was offered, and what it has answered."""

from __future__ import annotations

import itertools
import time
from dataclasses import dataclass, field

from lasgd.launcher.instrumentation.channel import Channel
from lasgd.launcher.instrumentation.protocol import (
    MAX_TEXT_LENGTH,
    Hello,
    Notice,
    Ready,
    Refusal,
    Work,
)
from lasgd.launcher.processes.safe_output import print_notice

PAUSE_GROWTH = 4
"""After each setback in a row, a helper is left out for this many times as many steps."""


@dataclass
class HelperState:
    """One helper. It is waiting for an offer, answering one, ready, or a member of a generation."""

    hello: Hello
    offer: int = 0
    """The number of the offer that it is answering or has accepted, or 0 if it needs one."""
    ready: Ready | None = None
    resume_step: int = 0
    """The step of the main program before which it gets no offer."""
    pause_steps: int = 0
    """The length of its latest pause, or 0 if it has helped since."""
    notice: str = ""
    """Why it is left out, once the user has been told."""
    has_helped: bool = False
    pass_number: int = 0
    """That of its latest work."""
    is_overdue: bool = False
    """Whether the user has been told that it takes long to begin."""
    since_s: float = field(default_factory=time.perf_counter)

    def record_success(self) -> None:
        """Forgets its setbacks, because it has been part of a lasting generation."""
        self.pause_steps = 0
        self.notice = ""

    @property
    def address(self) -> str:
        """The name of its messenger."""
        return self.hello.contact.name


class HelperList:
    """The helpers that are connected, by their address."""

    def __init__(self, channel: Channel):
        self.states: dict[str, HelperState] = {}
        self._channel = channel
        self._offer_numbers = itertools.count(1)

    def due_for_offer(self, step: int) -> list[HelperState]:
        """Returns the helpers that should get an offer now."""
        return [
            each for each in self.states.values() if not each.offer and each.resume_step <= step
        ]

    def record_offer(self, helpers: list[HelperState]) -> int:
        """Returns the number of a new offer to `helpers`."""
        number = next(self._offer_numbers)
        for helper in helpers:
            helper.offer = number
        return number

    def record_answer(self, helper: HelperState, answer: Ready | Refusal, step: int) -> None:
        """Records an answer, unless it belongs to an earlier offer."""
        if answer.offer != helper.offer:
            return
        if isinstance(answer, Ready):
            helper.ready = answer
        else:
            self.leave_out(helper, answer.reason, step)

    def announce_pass(self, number: int) -> None:
        """Lets helpers that were left out in the middle of an earlier pass complete that."""
        for helper in self.states.values():
            if not helper.offer and 0 < helper.pass_number < number:
                helper.pass_number = 0
                self._channel.send(helper.address, Work([], 0, number, False, []))

    def withdraw_offer(self, helper: HelperState) -> None:
        """Makes a helper wait for a new offer."""
        helper.offer = 0
        helper.ready = None

    def leave_out(self, helper: HelperState, reason: str, step: int, min_steps: int = 1) -> None:
        """Pauses the offers to a helper after a setback.

        A first short one is not worth a message. Augmentation, for example, may spoil a comparison.
        """
        self.withdraw_offer(helper)
        helper.pause_steps = max(min_steps, PAUSE_GROWTH * helper.pause_steps)
        helper.resume_step = step + helper.pause_steps
        if helper.pause_steps > 1:
            self.report(helper, reason)

    def report(self, helper: HelperState, reason: str) -> None:
        """Says on both machines why a helper is left out, unless that has been said."""
        if not helper.notice:
            helper.notice = reason
            print_notice(f"training without {helper.hello.name}: {reason}")
            self._channel.send(helper.address, Notice(reason[:MAX_TEXT_LENGTH]))
