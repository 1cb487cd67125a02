"""The first machine's list of the machines that have joined an unchanged program.

Each of their launchers always has a request open. That is its sign of life, and the reply tells it
how the run is going and how it has ended.
"""

from __future__ import annotations

import itertools
import queue
import random
import time
from collections.abc import Callable, Collection
from dataclasses import dataclass

import msgspec
from msgspec import Struct

from lasgd.launcher.instrumentation.gain import Gain, Text
from lasgd.library.common.errors import MalformedMessageError
from lasgd.library.common.protocol import (
    PROTOCOL_VERSION,
    Count,
    Label,
    RandomId,
    decode,
    decode_text,
    encode,
)
from lasgd.library.communication.network.key_value_service import ReplyCallback, RequestRejected
from lasgd.library.system.host import MAX_HOST_NAME_LENGTH

REPLY_AFTER_S = 3.0
"""A request is answered after this long, unless the run ends before."""
SILENT_TIMEOUT_S = 20.0
"""A machine counts as lost after this long without a request, or without a reply."""
MAX_MACHINES = 1024


class HelperReport(Struct):
    """The request of a launcher."""

    connection: RandomId
    host: Label
    place: Label
    """A digest of its host and its folder, by which a command that is repeated keeps its name."""
    farewell: Text = ""
    """Why it leaves, in its last request."""
    is_first: bool = False
    """Whether it needs the reply at once."""


class RunNews(Struct):
    """The reply to a launcher."""

    protocol: Count
    seed: Count = 0
    """The seed of a program that sets none. A restart of the first machine changes it."""
    main: Label = ""
    name: Label = ""
    """What messages call the first machine, and the one that has asked."""
    state: Text = ""
    headline: Text = ""
    exit_code: int | None = None
    summary: Text = ""


@dataclass
class _Machine:
    report: HelperReport
    name: str
    joined_s: float
    seen_s: float
    is_present: bool = True
    reply: ReplyCallback | None = None


class HelperRegistry:
    """A service of the lighthouse. Any thread may use `events`, `gain`, `end` and `present`."""

    operations: Collection[str] = ("helper", "gain", "helpers", "disconnected")

    def __init__(
        self, name: str, startup_s: float, now_s: Callable[[], float] = time.perf_counter
    ) -> None:
        """`name` is that of the first machine. Another one is late `startup_s` after joining."""
        self.name = name
        self.seed = random.SystemRandom().getrandbits(31)
        self.events: queue.SimpleQueue[str] = queue.SimpleQueue()
        """A sentence for every machine that joins or leaves."""
        self.gain = Gain()
        self.present = 0
        """The number of machines that have not left."""
        self._startup_s = startup_s
        self._now_s = now_s
        self._machines: dict[str, _Machine] = {}  # by name
        self._outcome: tuple[int | None, str] = None, ""

    def end(self, exit_code: int, summary: str) -> None:
        """Tells all machines how the main program has ended."""
        self._outcome = exit_code, summary

    def handle_request(self, operation: str, arguments: list[bytes], reply: ReplyCallback) -> None:
        """Handles a launcher's report, the main program's two requests, or the relay's event."""
        if len(arguments) != 1:
            raise RequestRejected(f"{operation} takes one argument")
        [payload] = arguments
        now_s = self._now_s()
        try:
            if operation == "helper":
                self._record(decode(payload, "a machine", "its report", schema=HelperReport), reply)
            elif operation == "gain":
                self.gain = decode(payload, "the main program", "its gain", schema=Gain)
                reply([])
            elif operation == "helpers":
                reply([encode(self._awaited(now_s))])
            else:
                self._record_disconnection(decode_text(payload))
                reply([])
        except MalformedMessageError as error:
            raise RequestRejected(str(error)) from error

    def tick(self, now_s: float) -> None:
        """Answers the requests that are due, and notices silent machines."""
        exit_code, _ = self._outcome
        for machine in self._machines.values():
            silent_s = now_s - machine.seen_s
            if silent_s > REPLY_AFTER_S or exit_code is not None:
                self._answer(machine)
            if silent_s > SILENT_TIMEOUT_S:
                self._leave(machine, f"it has not answered for {SILENT_TIMEOUT_S:g} s")
        self.present = sum(machine.is_present for machine in self._machines.values())

    def _record(self, report: HelperReport, reply: ReplyCallback) -> None:
        machine = self._find(report.connection) or self._add(report)
        if not machine.is_present and not report.farewell:
            machine.is_present = True
            self.events.put(f"{machine.name} is back")
        machine.seen_s = self._now_s()
        machine.reply = reply
        if report.farewell:
            self._leave(machine, report.farewell)
        if report.farewell or report.is_first:
            self._answer(machine)

    def _find(self, connection: str) -> _Machine | None:
        machines = self._machines.values()
        return next((each for each in machines if each.report.connection == connection), None)

    def _add(self, report: HelperReport) -> _Machine:
        if len(self._machines) >= MAX_MACHINES:
            raise RequestRejected(f"{MAX_MACHINES:,} machines have joined already")
        host = report.host[:MAX_HOST_NAME_LENGTH]
        names = itertools.chain([host], (f"{host}-{number}" for number in itertools.count(2)))
        name = next(each for each in names if self._is_free(each, report.place))
        self._machines[name] = _Machine(report, name, self._now_s(), self._now_s())
        self.events.put(f"{name} has joined")
        return self._machines[name]

    def _is_free(self, name: str, place: str) -> bool:
        """Returns whether `name` is unused, or belongs to an earlier command in the same place."""
        other = self._machines.get(name)
        if other is None:
            return name != self.name
        return not other.is_present and other.report.place == place

    def _record_disconnection(self, connection: str) -> None:
        if machine := self._find(connection):
            self._leave(machine, "its command was killed, or its connection was cut")

    def _leave(self, machine: _Machine, reason: str) -> None:
        exit_code, _ = self._outcome
        if machine.is_present and exit_code is None:
            self.events.put(f"{machine.name} has left, because {reason}")
        machine.is_present = False

    def _awaited(self, now_s: float) -> dict[str, bool]:
        """Returns for each machine whether the main program should wait for its first step."""
        return {
            name: machine.is_present and now_s - machine.joined_s <= self._startup_s
            for name, machine in self._machines.items()
        }

    def _answer(self, machine: _Machine) -> None:
        reply, machine.reply = machine.reply, None
        if reply is None:
            return
        names = self.name, machine.name
        lines = self.gain.state, self.gain.headline
        news = RunNews(PROTOCOL_VERSION, self.seed, *names, *lines, *self._outcome)
        reply([msgspec.json.encode(news)])
