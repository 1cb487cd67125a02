"""Keeps the lighthouse informed about this machine, and learns from it how the run has ended."""

from __future__ import annotations

import queue
import signal
import threading
import time
from dataclasses import replace
from typing import Any

from lasgd.launcher.machine_registry import MachineReport, RunStatus, leader_failure
from lasgd.launcher.processes.safe_output import print_line
from lasgd.library.common.errors import PeerError
from lasgd.library.common.signals import InterruptCounter
from lasgd.library.communication.network.secret import Secret
from lasgd.library.communication.network.store_client import StoreClient
from lasgd.library.core.timeouts import LEADER_TIMEOUT_S
from lasgd.library.system.host import host_name

TRAINING_INTERVAL_S = 10.0
"""The time between unchanged reports during training, when links may be fully used."""
WAITING_INTERVAL_S = 0.5
"""The same before and after training."""
REQUEST_TIMEOUT_S = 60.0
"""A lighthouse that is silent for this long counts as lost. One that refuses the connection does so
at once."""
DELIVERY_TIMEOUT_S = 5.0
"""How long the launcher waits for the reply to a report before it continues without one."""
ANNOUNCE_AFTER_S = 3.0
"""The launcher says that it waits for the leader's script only if that takes this long."""
POLL_INTERVAL_S = 0.1


class MachineLink:
    """Reports to the lighthouse's `MachineRegistry`.

    A background thread repeats the latest report.
    """

    def __init__(self, address: str, secret: Secret, name: str):
        """Starts the thread. `name` consists of 16 random hexadecimal digits."""
        self.report = MachineReport(name, host=host_name())
        self.status = RunStatus()
        """The latest reply."""
        self.problem: OSError | PeerError | None = None
        """Why the latest report has failed. An OSError means that the lighthouse could not be
        reached."""
        self._client = StoreClient(address, secret, waits_for_restart=False, name=self.report.name)
        self._changed = threading.Event()
        self._is_closed = False
        self._waiters: queue.SimpleQueue[threading.Event] = queue.SimpleQueue()
        threading.Thread(target=self._send_reports, name="lasgd-machine", daemon=True).start()

    def close(self) -> None:
        """Closes the connection, which tells the lighthouse that this machine is done with it."""
        self._is_closed = True
        self._changed.set()
        self._client.close()

    def update(self, **fields: Any) -> None:
        """Changes fields of the report, which is sent in the background."""
        report = replace(self.report, **fields)
        if report != self.report:
            self.report = report
            self._changed.set()

    def wait_reported(self, timeout_s: float = DELIVERY_TIMEOUT_S) -> None:
        """Sends the report now, and waits until `status` or `problem` holds the result.

        It returns without a result after `timeout_s`.
        """
        attempted = threading.Event()
        self._waiters.put(attempted)
        self._changed.set()
        attempted.wait(timeout_s)

    def wait_outcome(self, timeout_s: float = LEADER_TIMEOUT_S) -> str:
        """Waits until the leader's script has ended on another machine.

        Returns why the run has failed, or "". If the outcome cannot be learned, or a signal
        arrives, it returns "", and only the exit code of the leader's machine tells the outcome.
        """
        leader = self.report.leader
        begin_s = time.perf_counter()
        has_announced = False
        interrupts = InterruptCounter()
        with interrupts.install([signal.SIGINT, signal.SIGTERM]):
            while not self.status.is_decided:
                waited_s = time.perf_counter() - begin_s
                # The lighthouse is gone, and the leader was still running on its machine.
                if self.problem and leader is not None and leader in self.status.host_ranks:
                    return leader_failure(leader)
                if self.problem or interrupts.count or waited_s > timeout_s:
                    print_line(
                        "training has finished. The leader's own command reports how its script "
                        "ends"
                    )
                    return ""
                if waited_s > ANNOUNCE_AFTER_S and not has_announced:
                    has_announced = True
                    print_line(
                        "waiting for the leader's script to end on another machine; Ctrl-C stops "
                        "waiting"
                    )
                time.sleep(POLL_INTERVAL_S)
        return self.status.failure

    def _send_reports(self) -> None:
        while True:
            # Clear the event before reading the report, so that a later change is sent at once.
            self._changed.clear()
            if self._is_closed:
                return
            # A caller that begins to wait after this point needs a newer request.
            waiters = [self._waiters.get() for _ in range(self._waiters.qsize())]
            try:
                [reply] = self._client.request_values(
                    1, "machine", self.report.encode(), timeout_s=REQUEST_TIMEOUT_S
                )
                self.status = RunStatus.decode(reply)
                self.problem = None
            except (OSError, PeerError) as error:
                self.problem = error
            for attempted in waiters:
                attempted.set()
            is_training = self.status.has_started and not self.status.has_ended
            if is_training and not self.problem:
                self._changed.wait(TRAINING_INTERVAL_S)
            else:
                self._changed.wait(WAITING_INTERVAL_S)
