"""The ranks of this machine in an elastic run: whom the others outlive, and who takes the place of a lost rank."""

from __future__ import annotations

from collections.abc import Callable

from lasgd.errors import LasgdError
from lasgd.network.store_client import StoreClient
from lasgd.processes.supervisor import RankCommand, RankExit, Supervisor
from lasgd.rendezvous.lighthouse import allocate_rank

OF_A_MACHINE = frozenset(
    {
        "PeerError",
        "OSError",
        "BrokenPipeError",
        "ConnectionAbortedError",
        "ConnectionRefusedError",
        "ConnectionResetError",
        "TimeoutError",
        "MemoryError",
        "OutOfMemoryError",
        "AcceleratorError",  # torch's for a GPU that fails
    }
)
"""Errors that tell of one machine or its network. Any other would meet a new rank too, and ends the run."""


class RankRestarter:
    """Starts ranks while the run goes on."""

    def __init__(
        self,
        ranks: Supervisor,
        lighthouse: StoreClient,
        command: Callable[[int, int], RankCommand],
        place_of: dict[int, int],
        most: int,
    ):
        """`command` takes a rank and its place; `place_of` has the places of those that run already.

        `most`: how many lost ranks are replaced.
        """
        self.notes: list[str] = []
        """Which ranks were lost, and how."""
        self._ranks, self._lighthouse, self._command = ranks, lighthouse, command
        self._place_of, self._left = place_of, most

    def tolerate_failure(self, end: RankExit) -> bool:
        """For `Supervisor.tolerate_failure`: the others go on, unless a new rank would meet the same error. Starts one."""
        if end.error is not None and end.error.kind not in OF_A_MACHINE:
            return False
        if self._ranks.is_ending:  # a signal kills a rank that has not begun to train
            return True
        new = self.start(self._place_of[end.rank]) if self._left else None
        self._left -= new is not None
        then = "nobody takes its place" if new is None else f"rank {new} takes its place"
        self.notes.append(f"rank {end.rank} {end.description}; {then}")
        return True

    def start(self, place: int | None = None) -> int | None:
        """Starts a rank, in a new place unless one is given. Returns its number; None if nobody can join any more."""
        try:
            rank = allocate_rank(self._lighthouse)
        except LasgdError:
            return None
        self._place_of[rank] = max(self._place_of.values()) + 1 if place is None else place
        self._ranks.start(rank, self._command(rank, self._place_of[rank]))
        return rank
