"""Keeps the lighthouse informed about this machine, and learns from it how the run is going."""

from __future__ import annotations

import contextlib
import hashlib
import os
import threading
from typing import Any

import msgspec
from msgspec.structs import replace

from lasgd.launcher.elastic.machine_registry import SILENT_TIMEOUT_S, MachineReport, RunStatus
from lasgd.launcher.network.invitation import Invitation
from lasgd.library.common.errors import LasgdError, PeerError, escape_controls
from lasgd.library.common.protocol import MAX_TEXT_LENGTH, check_protocol, encode
from lasgd.library.communication.network.store_client import StoreClient
from lasgd.library.core.run_state.timeouts import POLL_INTERVAL_S
from lasgd.library.system.host import host_name

RETRY_INTERVAL_S = 0.5
DELIVERY_TIMEOUT_S = 5.0
"""How long the launcher waits for the reply to a change. The background thread then repeats it."""


class MachineLink:
    """Reports to the lighthouse's `MachineRegistry`. A background thread keeps a request open."""

    def __init__(self, invitation: Invitation, connection: str = ""):
        """Joins the run, which from here on waits for this machine. Raises LasgdError."""
        place = hashlib.sha256(os.fsencode(f"{host_name()} {os.getcwd()}")).hexdigest()
        self.report = MachineReport(connection or os.urandom(8).hex(), host_name(), place)
        self._client = StoreClient(
            invitation.address, invitation.secret, False, self.report.connection
        )
        self._closed = threading.Event()
        self.is_reachable = True
        """Whether the latest request has been answered."""
        with contextlib.ExitStack() as on_error:
            on_error.callback(self.close)
            try:
                self.status = self._request(self.report, SILENT_TIMEOUT_S)
                """The latest reply. Either thread replaces it."""
            except OSError:
                raise PeerError(
                    f"the lighthouse at {invitation.address} is gone. See the output of the first "
                    "machine's command"
                ) from None
            on_error.pop_all()
        threading.Thread(target=self._follow_run, name="lasgd-machine", daemon=True).start()

    def close(self) -> None:
        """Closes the connection, which tells the lighthouse that this machine is done with it."""
        self._closed.set()
        self._client.close()

    def wait_reported(self, reason: str = "", **fields: Any) -> None:
        """Changes fields of the report, sends it, and updates `status` and `is_reachable`."""
        reason = escape_controls(reason)[:MAX_TEXT_LENGTH]
        self.report = replace(self.report, reason=reason, version=self.report.version + 1, **fields)
        try:
            self.status = self._request(self.report, DELIVERY_TIMEOUT_S)
            self.is_reachable = True
        except (OSError, LasgdError) as error:
            self.is_reachable &= isinstance(error, TimeoutError)  # the link may just be slow

    def _follow_run(self) -> None:
        while not self._closed.wait(POLL_INTERVAL_S if self.is_reachable else RETRY_INTERVAL_S):
            previous = self.status
            known_phase = previous.phase if self.is_reachable else None
            report = replace(self.report, known_phase=known_phase)
            try:
                self.status = self._request(report, SILENT_TIMEOUT_S)
                self.is_reachable = True
            except (OSError, LasgdError):
                # A request that was lost in an outage can time out after a later one was answered.
                if self.status is previous:
                    self.is_reachable = False

    def _request(self, report: MachineReport, timeout_s: float) -> RunStatus:
        payload = encode(msgspec.to_builtins(report))
        status = self._client.request_json(
            "machine", payload, timeout_s=timeout_s, schema=RunStatus
        )
        check_protocol(status.protocol, "the first machine")
        return status
