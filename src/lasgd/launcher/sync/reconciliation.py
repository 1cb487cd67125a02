"""Before a start, all machines agree on the newest complete version, and each fetches it.

Every machine decides alike, from what all have sent:

1. Each says which versions it knows, and what a user has changed in its folder.
2. Each fetches the listings of the candidates, and says which of their files it lacks.
3. The newest candidate whose every file some machine has is merged with the users' changes.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from msgspec import Struct

from lasgd.errors import PeerError, format_bytes
from lasgd.launcher.sync.fetching import Goal, Transfer
from lasgd.launcher.sync.inventory import Inventory, Moment, Version
from lasgd.launcher.sync.listings import (
    Changes,
    Digest,
    Listing,
    check_entries,
    check_listing,
    merge,
    objects_of,
    unpack,
)
from lasgd.launcher.sync.replication import Base, Team
from lasgd.network.messaging.protocol import Count, Label
from lasgd.system.timeouts import POLL_INTERVAL_S, NoProgressTimeout

ANNOUNCE_AFTER_S = 2.0


class Holdings(Struct, frozen=True):
    """What a machine brings to a start."""

    latest: Moment | None
    """The latest moment that the machine knows."""
    steps: Count | None
    """The steps of the job, if the machine's command has taken part in an earlier start."""
    versions: list[Version]
    edits: Changes
    """What has changed in the folder since a command has last used it."""
    new_lineage: Label


class Agreement(NamedTuple):
    """The result, which is the same on all machines."""

    base: Base
    chosen: Moment | None
    """The moment of the version from which the start continues."""
    is_newest: bool
    """Whether no newer version was lost with a machine."""


class Reconciliation:
    """One agreement. Its methods raise PeerError if a machine is lost, and OSError."""

    def __init__(
        self,
        inventory: Inventory,
        transfer: Transfer,
        team: Team,
        check: Callable[[], None],
        timeout_s: float,
    ):
        """`check` is called during every wait, and ends it by raising an exception."""
        self._inventory = inventory
        self._transfer = transfer
        self._team = team
        self._check = check
        self._timeout_s = timeout_s

    def wait_holdings(
        self, latest: Moment | None, steps: int | None, edits: Changes
    ) -> list[Holdings]:
        """Returns the holdings of all machines."""
        versions = [each for each in self._inventory.versions if self._is_readable(each)]
        own = Holdings(latest, steps, versions, edits, os.urandom(8).hex())
        holdings: list[Holdings] = self.wait_gathered("holdings", own, schema=Holdings)
        for host, each in zip(self._team.hosts, holdings, strict=True):
            check_entries({path: entry for path, (entry, _) in each.edits.written.items()}, host)
        return holdings

    def _is_readable(self, version: Version) -> bool:
        try:
            self._inventory.store.copy_out(version.digest, None)
        except OSError:
            return False
        return True

    def wait_agreed(self, holdings: Sequence[Holdings], say: Callable[[str], None]) -> Agreement:
        """Returns once the store has all files of the agreed listing."""
        lineage = choose_lineage(holdings)
        related = [each for each in holdings if not each.latest or each.latest.lineage == lineage]
        candidates = sorted({each for one in related for each in one.versions}, reverse=True)
        self._wait_fetched({each.digest: each.size for each in candidates}, say)
        listings = [self._inventory.read_listing(each) for each in candidates]

        store = self._inventory.store
        objects = {key: size for each in listings for key, size in objects_of(each).items()}
        lacking = [key for key, size in objects.items() if not store.has(key, size)]
        lists = self.wait_gathered("lacking", lacking, schema=list[Digest])
        lost = set.intersection(*map(set, lists))
        chosen: Moment | None = None
        listing: Listing = {}
        for version, each in zip(candidates, listings, strict=True):
            if lost.isdisjoint(objects_of(each)):
                chosen, listing = version.moment, each
                break

        # The old files of a further machine must not replace the checkpoints of a running job.
        if all(each.steps is None for each in holdings):
            listing = merge(listing, [each.edits for each in related])
        check_listing(listing, "a machine")
        self._wait_fetched(objects_of(listing), say)
        epoch = 1 + max((each.latest.epoch for each in related if each.latest), default=0)
        is_newest = not candidates or chosen == candidates[0].moment
        return Agreement(Base(Moment(lineage, epoch, 0), listing), chosen, is_newest)

    def wait_gathered(self, key: str, own: object, *, schema: Any) -> list[Any]:
        """Sends `own` to all machines, and returns what each has sent."""
        team = self._team
        for index in range(len(team.names)):
            team.send(index, key, own)
        values = []
        for index, host in enumerate(team.hosts):
            while not (payload := team.receive(index, key, POLL_INTERVAL_S)):
                self._check_machines()
            values.append(unpack(payload, host, schema=schema))
        return values

    def _wait_fetched(self, objects: Mapping[str, int], say: Callable[[str], None]) -> None:
        team = self._team
        store = self._inventory.store
        missing = {key: size for key, size in objects.items() if not store.has(key, size)}
        if not missing:
            return
        goal = Goal(
            dict(missing), [team.names[team.own_index - each] for each in range(1, len(team.names))]
        )
        self._transfer.pursue(goal)
        stall = NoProgressTimeout(self._timeout_s, 0)
        announce_s = time.perf_counter() + ANNOUNCE_AFTER_S
        try:
            while not goal.ended.wait(POLL_INTERVAL_S):
                self._check_machines()
                if stall.has_expired(goal.received_bytes):
                    raise PeerError("no machine sends the files of the newest checkpoint")
                if time.perf_counter() > announce_s:
                    say(f"fetching {format_bytes(sum(missing.values()))} from the other machines")
        finally:
            self._transfer.pursue(None)
        if goal.error:
            raise goal.error

    def _check_machines(self) -> None:
        self._check()
        if lost := self._team.find_lost(self._timeout_s):
            raise PeerError(f"{lost} was lost while the machines were copying the checkpoint")


def choose_lineage(holdings: Sequence[Holdings]) -> str:
    """Returns the lineage of the running job, or else that of the first machine that has one."""
    known = [(each.steps, each.latest.lineage) for each in holdings if each.latest]
    if not known:
        return holdings[0].new_lineage
    # A first machine that has lost its disk may have begun afresh before the others have found it.
    _, lineage = max(known, key=lambda pair: -1 if pair[0] is None else pair[0])
    return lineage
