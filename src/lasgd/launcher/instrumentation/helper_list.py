"""The main program's record of its helpers: what each was offered, and what it has answered."""

from __future__ import annotations

import itertools
import time
from collections import defaultdict
from dataclasses import dataclass, field
from typing import Literal

from lasgd.launcher.instrumentation.channel import Channel
from lasgd.launcher.instrumentation.differences import are_same_batch, compare
from lasgd.launcher.instrumentation.gain import MAX_TEXT_LENGTH
from lasgd.launcher.instrumentation.protocol import Fingerprint, Hello, Notice, Ready, Refusal, Work
from lasgd.launcher.processes.notices import print_detail, print_notice

PAUSE_GROWTH = 4
"""After each setback in a row, a helper is left out for this many times as many steps."""
STABLE_STEPS = 50
"""A generation that lasts this long, and twice a helper's latest pause, ends its setbacks."""
FAULT_PAUSE_STEPS = 25
MAX_FAULTS = 3
"""A helper is paused for this long after a bad update or message, and expelled after this many."""
FORGIVING_STEPS = 1000
"""A generation that lasts this long erases its faults."""


@dataclass
class History:
    """What is remembered under a helper's name, so that a restart does not erase it."""

    resume_step: int = 0
    """The step of the main program before which it gets no offer."""
    pause_steps: int = 0
    """The length of its latest pause, or 0 if it has helped since."""
    faults: int = 0


@dataclass
class HelperState:
    """One helper. It is waiting for an offer, answering one, ready, or a member of a generation."""

    hello: Hello
    history: History
    has_same_first_batch: bool
    is_admitted: bool = False
    """Whether it has accepted an offer of the current stage."""
    is_expelled: bool = False
    offer: int = 0
    """The number of the offer that it is answering or has accepted, or 0 if it needs one."""
    ready: Ready | None = None
    notice: str = ""
    """Why it is left out, once the user has been told."""
    has_helped: bool = False
    pass_number: int = 0
    """That of its latest work."""
    is_overdue: bool = False
    """Whether the user has been told that it takes long to answer."""
    since_s: float = field(default_factory=time.perf_counter)
    """When it has come, or has last been a member of a generation."""

    def record_shared_steps(self, steps: int) -> None:
        """Forgets its setbacks once it has been part of a lasting generation."""
        self.since_s = time.perf_counter()
        if steps >= max(STABLE_STEPS, 2 * self.history.pause_steps):
            self.history.pause_steps = 0
        if steps >= FORGIVING_STEPS:
            self.history.faults = 0

    def is_paused(self, step: int) -> bool:
        """Returns whether it must not get an offer in this step of the main program."""
        return self.is_expelled or step < self.history.resume_step

    @property
    def name(self) -> str:
        """What messages call it."""
        return self.hello.name

    @property
    def address(self) -> str:
        """The name of its messenger."""
        return self.hello.contact.name


class HelperList:
    """The helpers that are connected, by their address."""

    def __init__(self, channel: Channel, fingerprint: Fingerprint):
        """`fingerprint` is that of the main program."""
        self.states: dict[str, HelperState] = {}
        self.obstacle = ""
        """Why a helper was left out most recently."""
        self._channel = channel
        self._fingerprint = fingerprint
        self._histories: dict[str, History] = defaultdict(History)
        self._offer_numbers = itertools.count(1)

    def add(self, hello: Hello) -> None:
        """Compares a new helper with the main program, and names the differences on both."""
        batch = self._fingerprint.batch
        is_same = bool(batch) and are_same_batch(batch, hello.fingerprint.batch)
        helper = HelperState(hello, self._histories[hello.name], is_same)
        self.states[helper.address] = helper
        refusal, notices = compare(self._fingerprint, hello)
        if refusal:
            self.expel(helper, refusal)
        for text in notices:
            print_notice(f"{helper.name} can help, although {text}")
            self._channel.send(helper.address, Notice("note", text[:MAX_TEXT_LENGTH]))

    def due_for_offer(self, step: int) -> list[HelperState]:
        """Returns the helpers that should get an offer now."""
        helpers = self.states.values()
        return [each for each in helpers if not each.offer and not each.is_paused(step)]

    def record_offer(self, helpers: list[HelperState]) -> int:
        """Returns the number of a new offer to `helpers`."""
        number = next(self._offer_numbers)
        for helper in helpers:
            helper.offer = number
        return number

    def record_answer(self, helper: HelperState, answer: Ready | Refusal, step: int) -> None:
        """Records an answer, unless it belongs to an earlier offer."""
        if not helper.offer or answer.offer != helper.offer:
            return
        if isinstance(answer, Ready):
            helper.ready = answer
            helper.is_admitted = True
        else:
            self.leave_out(helper, answer.reason, step, kind="refusal")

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

    def pause(self, helper: HelperState, step: int, min_steps: int = 1) -> int:
        """Pauses the offers to a helper after a setback, and returns for how many steps."""
        self.withdraw_offer(helper)
        history = helper.history
        history.pause_steps = max(min_steps, PAUSE_GROWTH * history.pause_steps)
        history.resume_step = step + history.pause_steps
        print_detail(f"step {step}: {helper.name} gets its next offer at {history.resume_step}")
        return history.pause_steps

    def leave_out(
        self,
        helper: HelperState,
        reason: str,
        step: int,
        min_steps: int = 1,
        kind: Literal["pause", "refusal"] = "pause",
    ) -> None:
        """Pauses a helper and says why, unless this is a first short pause.

        The program may have changed its stage just then, for example.
        """
        if self.pause(helper, step, min_steps) > 1:
            self.report(helper, reason, kind)

    def record_fault(self, helper: HelperState, reason: str, step: int) -> None:
        """Pauses a helper that has sent something harmful, or expels it if that has recurred."""
        helper.history.faults += 1
        if helper.history.faults < MAX_FAULTS:
            helper.notice = ""
            self.leave_out(helper, reason, step, FAULT_PAUSE_STEPS)
        else:
            self.expel(helper, f"{reason}. That was its fault number {helper.history.faults}")

    def expel(self, helper: HelperState, reason: str) -> None:
        """Ends a helper's program, and says why on both machines."""
        if not helper.is_expelled:
            self.withdraw_offer(helper)
            helper.is_expelled = True
            helper.notice = ""
            self.report(helper, reason, "expulsion")

    def report(
        self,
        helper: HelperState,
        reason: str,
        kind: Literal["pause", "refusal", "expulsion"] = "pause",
    ) -> None:
        """Says on both machines why a helper is left out, unless that has been said."""
        if helper.notice:
            return
        helper.notice = reason
        self.obstacle = f"{helper.name} was left out: {reason}"
        duration = "" if kind == "expulsion" else " for now"
        print_notice(f"training without {helper.name}{duration}, because {reason}")
        self._channel.send(helper.address, Notice(kind, reason[:MAX_TEXT_LENGTH]))
