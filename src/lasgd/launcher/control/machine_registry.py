"""The first machine's service, which collects the reports of all agents and answers them."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection
from dataclasses import dataclass

import msgspec

from lasgd.errors import MalformedMessageError
from lasgd.launcher.control.heartbeat import SILENT_TIMEOUT_S, MachineReport, RunStatus
from lasgd.network.messaging.key_value_service import ReplyCallback, RequestRejected
from lasgd.network.messaging.protocol import PROTOCOL_VERSION, decode, decode_text, encode

MAX_MACHINES = 1024


@dataclass
class Machine[Report: MachineReport]:
    """What the registry knows about the agent of one connection."""

    report: Report
    seen_s: float = 0.0
    closed_s: float = math.inf
    """When the agent has closed its connection, as it does when its command ends or is killed."""
    is_connected: bool = True
    reply: ReplyCallback | None = None  # to its open request

    @property
    def is_present(self) -> bool:
        """Whether the machine responds, and its ranks have not ended."""
        return self.is_connected and self.report.state == "running"


class MachineRegistry[Report: MachineReport](ABC):
    """Tracks which machines respond, and what they have reported. A subclass decides the outcome.

    It runs on the store server's thread. After a restart, it is rebuilt from the reports.
    """

    def __init__(self, schema: type[Report], reply_after_s: float, now_s: Callable[[], float]):
        """A report of the class `schema` is answered after `reply_after_s`, or in a new phase."""
        self.operations: Collection[str] = (schema.operation, "disconnected")
        self._schema = schema
        self._reply_after_s = reply_after_s
        self._now_s = now_s
        self._machines: dict[str, Machine[Report]] = {}  # by connection

    @abstractmethod
    def _judge(self, now_s: float) -> None:
        """Decides what follows from the reports so far."""

    @abstractmethod
    def _status_for(self, report: Report) -> RunStatus:
        """Returns the reply to the sender of `report`."""

    def _on_change(self, machine: Machine[Report], report: Report, now_s: float) -> None:  # noqa: B027
        """Called for each report that is not outdated, before it is stored in `machine`."""

    def _on_disconnection(self, machine: Machine[Report], reason: str) -> None:  # noqa: B027
        """Called before a connected `machine` begins to count as absent."""

    def handle_request(self, operation: str, arguments: list[bytes], reply: ReplyCallback) -> None:
        """Handles a version with a report, or the relay's notice of a closed connection."""
        now_s = self._now_s()
        match operation, arguments:
            case "disconnected", [connection]:
                self._record_closing(decode_text(connection), now_s)
                reply([])
            case _, [version, _] if version != b"%d" % PROTOCOL_VERSION:
                # The report may have another form. The agent explains the difference to its user.
                reply([encode({"protocol": PROTOCOL_VERSION})])
            case _, [_, payload]:
                self._record(_decode_report(payload, self._schema), reply, now_s)
            case _:
                raise RequestRejected(f"{operation} has the wrong number of arguments")

    def tick(self, now_s: float) -> None:
        """Notices silent machines, decides the outcome, and sends the replies that are due."""
        for machine in self._machines.values():
            if now_s - machine.seen_s > SILENT_TIMEOUT_S:
                self._disconnect(machine, f"it has not answered for {SILENT_TIMEOUT_S:g} s")
        self._judge(now_s)
        for machine in self._machines.values():
            self._reply_if_due(machine, now_s)

    def _add(self, report: Report) -> Machine[Report]:
        if len(self._machines) >= MAX_MACHINES:
            raise RequestRejected(f"{MAX_MACHINES:,} machines have joined already")
        machine = self._machines[report.connection] = Machine(report)
        return machine

    def _record(self, report: Report, reply: ReplyCallback, now_s: float) -> None:
        machine = self._machines.get(report.connection) or self._add(report)
        if report.version >= machine.report.version:
            self._on_change(machine, report, now_s)
            machine.report = report
        machine.is_connected = True
        machine.seen_s = now_s
        machine.closed_s = math.inf
        if report.known_phase is None:
            self.tick(now_s)
            reply(_encode_status(self._status_for(machine.report)))
        else:
            machine.reply = reply
            self._reply_if_due(machine, now_s)

    def _reply_if_due(self, machine: Machine[Report], now_s: float) -> None:
        if machine.reply is None:
            return
        status = self._status_for(machine.report)
        is_due = now_s - machine.seen_s > self._reply_after_s
        if is_due or machine.report.known_phase != status.phase:
            machine.reply(_encode_status(status))
            machine.reply = None

    def _record_closing(self, connection: str, now_s: float) -> None:
        machine = self._machines.get(connection)
        if machine is None:
            return
        self._disconnect(machine, "its command was killed, or its connection was cut")
        # After a longer silence, it is the server that has closed the connection, during an outage
        # from which the machine may recover.
        if now_s - machine.seen_s < SILENT_TIMEOUT_S - self._reply_after_s:
            machine.closed_s = now_s

    def _disconnect(self, machine: Machine[Report], reason: str) -> None:
        if machine.is_connected:
            self._on_disconnection(machine, reason)
        machine.is_connected = False


def _decode_report[Report: MachineReport](payload: bytes, schema: type[Report]) -> Report:
    try:
        return decode(payload, "an agent", "its report", schema=schema)
    except MalformedMessageError as error:
        raise RequestRejected(str(error)) from error


def _encode_status(status: RunStatus) -> list[bytes]:
    return [encode(msgspec.to_builtins(status))]
