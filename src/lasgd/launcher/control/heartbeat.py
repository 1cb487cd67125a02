"""Reports a machine's state to the first machine, and receives the status of the run.

Each agent always has a request open. The request is its heartbeat, and the reply is the status.
"""

from __future__ import annotations

import hashlib
import os
import threading
import time
from typing import Annotated, Any, ClassVar, Literal

import msgspec
from msgspec import Meta, Struct
from msgspec.structs import replace

from lasgd.errors import LasgdError, escape_controls
from lasgd.launcher.network.invitation import Invitation
from lasgd.network.messaging.protocol import (
    MAX_TEXT_LENGTH,
    PROTOCOL_VERSION,
    Count,
    Label,
    RandomId,
    Text,
    check_protocol,
    encode,
)
from lasgd.network.messaging.store_client import StoreClient
from lasgd.system.host import host_name
from lasgd.system.timeouts import POLL_INTERVAL_S

MachineState = Literal["running", "finished", "left", "failed", "lost"]
"""Whether a machine's ranks are running, or else how they have ended. A running machine that stops
reporting is "lost" too."""
ExitCode = Annotated[int, Meta(ge=0, le=255)]

SILENT_TIMEOUT_S = 20.0
"""A machine counts as absent after this long without a request, or without a reply."""
RETRY_INTERVAL_S = 0.5
DELIVERY_TIMEOUT_S = 5.0
"""How long an agent waits for the reply to a changed report. After that, the background thread
resends the report."""


class MachineReport(Struct, frozen=True, omit_defaults=True):
    """The state of one machine. Each policy adds its own fields."""

    operation: ClassVar[str]
    """The name of the request, which differs between the policies."""

    connection: RandomId
    host: Label = ""
    place: Label = ""
    """A digest of the host name and the working directory, which a repeated command has too."""
    state: MachineState = "running"
    reason: Text = ""
    """Why the machine's ranks are no longer running."""
    version: Count = 0
    """The number of changes to the report. Two threads send it, so versions may be reordered."""
    known_phase: tuple[bool, bool, bool] | None = None
    """The last `RunStatus.phase` that the agent has seen. The reply waits for a different phase,
    or for the registry's `reply_after_s`."""


class RunStatus(Struct, frozen=True, omit_defaults=True):
    """The status of the run, with which the first machine replies. Each policy adds fields."""

    protocol: Count
    exit_code: ExitCode | None = None
    summary: Text = ""
    """Why the run has failed, or "". `exit_code` is None until the outcome is decided."""
    has_started: bool = False
    has_ended: bool = False
    """Whether training has finished. The scripts may still be running."""

    @property
    def phase(self) -> tuple[bool, bool, bool]:
        """The part of the status whose changes agents learn at once."""
        return self.has_started, self.has_ended, self.exit_code is not None


def first_report[Report: MachineReport](
    kind: type[Report], connection: str = "", host: str = "", **fields: Any
) -> Report:
    """Returns the report with which this machine joins, by default with a new connection ID."""
    place = hashlib.sha256(os.fsencode(f"{host_name()} {os.getcwd()}")).hexdigest()
    return kind(connection or os.urandom(8).hex(), host or host_name(), place, **fields)


class Heartbeat[Report: MachineReport, Status: RunStatus]:
    """Keeps a request open on a background thread, from `start` to `close`.

    That thread and the caller's both replace `status`, `heard_s` and `error`.
    """

    def __init__(self, invitation: Invitation, report: Report, schema: type[Status]):
        """Sends nothing yet. `schema` is the class of the replies."""
        self.report = report
        self.status = schema(PROTOCOL_VERSION)
        self.heard_s = time.perf_counter()
        """When the latest reply has arrived."""
        self.error: Exception | None = None
        """Why the latest request has failed, or None if it has been answered."""
        self._client = StoreClient(invitation.address, invitation.secret, False, report.connection)
        self._closed = threading.Event()

    @property
    def is_reachable(self) -> bool:
        """Whether the latest request has been answered."""
        return self.error is None

    @property
    def is_answered(self) -> bool:
        """Whether the first machine has answered just now, or has not had the time for it yet."""
        return self.is_reachable and time.perf_counter() - self.heard_s < DELIVERY_TIMEOUT_S

    def start(self) -> None:
        """Joins the run, which from here on waits for this machine."""
        threading.Thread(target=self._follow_run, name="lasgd-heartbeat", daemon=True).start()

    def close(self) -> None:
        """Closes the connection, which tells the first machine that this one is done with it."""
        self._closed.set()
        self._client.close()

    def wait_status(self, report: Report, timeout_s: float = SILENT_TIMEOUT_S) -> None:
        """Sends `report`, and stores the reply. Raises OSError and LasgdError."""
        arguments = b"%d" % PROTOCOL_VERSION, encode(msgspec.to_builtins(report))
        schema = type(self.status)
        status = self._client.request_json(
            report.operation, *arguments, timeout_s=timeout_s, schema=schema
        )
        check_protocol(status.protocol, "the first machine")
        self.status = status
        self.heard_s = time.perf_counter()
        self.error = None

    def update(self, **fields: Any) -> None:
        """Changes fields of the report. The next heartbeat sends them."""
        self.report = replace(self.report, version=self.report.version + 1, **fields)

    def wait_reported(self, reason: str = "", **fields: Any) -> None:
        """Changes fields of the report, and sends it at once. A failure is stored in `error`."""
        self.update(reason=escape_controls(reason)[:MAX_TEXT_LENGTH], **fields)
        try:
            self.wait_status(self.report, DELIVERY_TIMEOUT_S)
        except TimeoutError:
            return  # the link may just be slow
        except (OSError, LasgdError) as error:
            self.error = error

    def _follow_run(self) -> None:
        while not self._closed.wait(POLL_INTERVAL_S if self.is_reachable else RETRY_INTERVAL_S):
            previous = self.status
            known_phase = previous.phase if self.is_reachable else None
            try:
                self.wait_status(replace(self.report, known_phase=known_phase))
            except (OSError, LasgdError) as error:
                # A request that was lost in an outage can time out after a later one was answered.
                if self.status is previous:
                    self.error = error
