"""Notices that the ranks of a GlooTransport leave in the store when something goes wrong.

Gloo tells a rank only about its own connections, and closes none while a collective is on its way. So a rank that
notices a failure leaves a notice, and a rank that waits looks for notices from time to time. If the store is gone, the
ranks have no other way to tell each other anything: that is trouble too. No method of `FailureReports` but `holds` raises an
error.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable
from typing import TypeVar

import torch.distributed as dist

from lasgd.errors import format_ranks
from lasgd.network.store_client import StoreRequestError

T = TypeVar("T")

STORE_ERRORS = (dist.DistError, RuntimeError, OSError, StoreRequestError)
"""What torch's stores and ours raise if they cannot answer; an OSError may be a TimeoutError."""

ANSWER_S = 3.0
"""Longest wait for an answer of the store."""
PATIENCE_S = 2.0
"""Time in which the other ranks can notice a failure too, before an error calls them silent."""
SILENCE_S = 10.0
"""Longest silence of the store's host for which a rank that has something to tell the others waits on."""
LINGER_S = 2.0
"""Longest time for which the host of the store waits until all others have left."""


class FailureReports:
    """The notices of one group, seen from one of its ranks."""

    def __init__(
        self, store: dist.Store, rank: int, world_size: int, hosts_store: bool, patience_s: float = PATIENCE_S
    ):
        """`patience_s`: how long `account` waits for the other ranks to notice a failure too."""
        self._store, self._rank, self._ranks = store, rank, range(world_size)
        self._hosts_store, self._patience_s = hosts_store, patience_s
        self.knows_of_trouble = False
        """This rank has heard elsewhere that another one has failed. Any thread may set it."""

    def is_there_trouble(self) -> bool:
        """Whether a rank has reported a failure, its own or another's, or the store's process has ended."""
        try:
            return self.knows_of_trouble or bool(self.holds("trouble"))
        except STORE_ERRORS:
            return True

    def account(self) -> str:
        """Reports a failure to the others. Returns which ranks have left and why, or else which are silent."""
        return self._asked(self._account, "The host of the store, rank 0 or its launcher, does not answer; silent: 0.")

    def reasons(self) -> str:
        """Which ranks have left and why; empty if no rank has given a reason."""
        return self._asked(self._reasons, "")

    def holds(self, *keys: str, within_s: float = ANSWER_S) -> bool | None:
        """Whether the store holds all `keys`; None if it does not answer.

        Raises one of STORE_ERRORS if the store's process has ended.
        """
        return self._asked(lambda: self._store.check(list(keys)), None, min(within_s, ANSWER_S))

    def missing(self, keys: list[str]) -> list[int] | None:
        """The ranks whose key the store does not hold; None if the store does not answer."""
        return self._asked(lambda: [rank for rank, key in enumerate(keys) if not self._holds(key)], None)

    def leave(self, reason: str | None) -> None:
        """Tells the others that this rank leaves. The host of the store then waits a little for them to leave too."""
        self._asked(lambda: self._leave(reason), None)

    def _leave(self, reason: str | None) -> None:
        if reason:
            self._set(f"reason/{self._rank}", reason)
            self._set("trouble", "1")
        self._set(f"left/{self._rank}", "1")
        if self._hosts_store:
            self._wait_until(lambda: all(self._holds(f"left/{rank}") for rank in self._ranks), LINGER_S)

    def _account(self) -> str:
        self._set(f"noticed/{self._rank}", "1")
        self._set("trouble", "1")
        silent: list[int] = []

        def all_are_accounted_for() -> bool:
            silent[:] = [rank for rank in self._ranks if not self._holds(f"noticed/{rank}")]
            return not silent or bool(self._reasons())

        self._wait_until(all_are_accounted_for, self._patience_s)
        if reasons := self._reasons():
            return reasons.strip()
        if self._rank in silent:  # the store does not even hold this rank's own notice
            return "The host of the store, rank 0 or its launcher, has ended; silent: 0."
        heard = [rank for rank in self._ranks if rank not in silent]
        return f"Last heard from {format_ranks(heard)}; silent: {format_ranks(silent)}."

    def _reasons(self) -> str:
        found = [(rank, self._get(f"reason/{rank}")) for rank in self._ranks if self._holds(f"reason/{rank}")]
        return "".join(f" Rank {rank} left: {reason}." for rank, reason in found)

    def _asked(self, question: Callable[[], T], otherwise: T, timeout_s: float = ANSWER_S) -> T:
        try:
            return call_with_timeout(question, timeout_s)
        except TimeoutError:
            return otherwise

    def _wait_until(self, is_true: Callable[[], bool], timeout_s: float) -> None:
        deadline_s = time.monotonic() + timeout_s
        while not is_true() and time.monotonic() < deadline_s:
            time.sleep(0.05)

    def _holds(self, *keys: str) -> bool:
        try:
            return self._store.check(list(keys))
        except STORE_ERRORS:
            return False

    def _get(self, key: str) -> str:
        try:
            return self._store.get(key).decode(errors="replace")
        except STORE_ERRORS:
            return "for an unknown reason"

    def _set(self, key: str, value: str) -> None:
        with contextlib.suppress(*STORE_ERRORS):
            self._store.set(key, value)


def call_with_timeout(question: Callable[[], T], timeout_s: float) -> T:
    """Calls `question` on another thread, and returns or raises what it does; TimeoutError if that takes too long.

    For questions to the store: if its process is stopped, the connection stays open, and torch's client waits for ever,
    whatever its time-out is. The waiting thread is a daemon and is then left behind.
    """
    answers: list[T] = []
    errors: list[Exception] = []

    def ask() -> None:
        try:
            answers.append(question())
        except Exception as error:
            errors.append(error)

    thread = threading.Thread(target=ask, name="lasgd-ask-store", daemon=True)
    thread.start()
    thread.join(max(0.0, timeout_s))
    if errors:
        raise errors[0]
    if not answers:
        raise TimeoutError(f"no answer within {timeout_s:g} s")
    return answers[0]
