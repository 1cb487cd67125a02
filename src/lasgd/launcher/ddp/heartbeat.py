"""Tells the rendezvous that a machine is alive and how it has ended, and learns the outcome."""

from __future__ import annotations

import threading
import time
from typing import Any

from lasgd.launcher.ddp.rendezvous import Assignment, Outcome, silence
from lasgd.library.common.errors import LasgdError
from lasgd.library.common.protocol import PROTOCOL_VERSION, encode
from lasgd.library.communication.network.store_client import StoreClient
from lasgd.library.core.run_state.timeouts import POLL_INTERVAL_S

INTERVAL_S = 1.0
WAITING_INTERVAL_S = 0.1
"""The time between an agent's requests while its ranks run, and while it waits for the others."""


def wait_reply(client: StoreClient, operation: str, message: Any, **options: Any) -> Any:
    """Sends a request to the rendezvous. See `StoreClient.request_json` for the `options`."""
    return client.request_json(operation, b"%d" % PROTOCOL_VERSION, encode(message), **options)


class Heartbeat:
    """Reports on a background thread, until the attempt is decided or the server is lost."""

    def __init__(self, client: StoreClient, agent_id: str, assignment: Assignment, server: str):
        """`server` is what messages call the machine of the rendezvous."""
        self.outcome = assignment.outcome
        self._client = client
        self._agent_id = agent_id
        self._assignment = assignment
        self._server = server
        self._own: Outcome | None = None
        self._has_ended = threading.Event()
        threading.Thread(target=self._run, name="lasgd-heartbeat", daemon=True).start()

    def report(self, own: Outcome) -> None:
        """Sends how this machine's ranks have ended. It does not block."""
        self._own = own
        self._has_ended.set()

    def wait_outcome(self, timeout_s: float) -> Outcome | None:
        """Returns the outcome, or None after the timeout."""
        deadline_s = time.perf_counter() + timeout_s
        while self.outcome is None and time.perf_counter() < deadline_s:
            time.sleep(POLL_INTERVAL_S)
        return self.outcome

    def _run(self) -> None:
        _, max_restarts, timeout_s = self._assignment.settings
        while self.outcome is None:
            time.sleep(WAITING_INTERVAL_S)
            self._has_ended.wait(INTERVAL_S)
            message = self._agent_id, self._own
            try:
                self.outcome = wait_reply(
                    self._client, "report ddp", message, timeout_s=timeout_s, schema=Outcome | None
                )
            except TimeoutError:
                restarts = self._assignment.attempt < max_restarts
                self.outcome = silence(self._server, timeout_s)._replace(restarts=restarts)
            except (OSError, LasgdError) as error:
                self.outcome = Outcome(1, f"the connection to {self._server} has failed: {error}")
