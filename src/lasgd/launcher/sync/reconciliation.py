"""Before a start, all machines agree on the complete version with the longest training.

Every machine decides alike, from what all have sent:

1. Each says which versions it knows, and what a user has changed in its folder.
2. Each fetches the manifests of the candidates, and says which of their files it lacks.
3. The best candidate whose every file some machine has is merged with the users' changes.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from msgspec import Struct

from lasgd.errors import ConfigurationError, PeerError, format_bytes
from lasgd.launcher.sync.commits import Changes, Commit, Merger, Version
from lasgd.launcher.sync.fetching import Goal, Transfer
from lasgd.launcher.sync.inventory import Inventory
from lasgd.launcher.sync.listings import Digest, check_listing, objects_of, unpack
from lasgd.launcher.sync.replication import Team
from lasgd.launcher.sync.snapshots import MAX_STATUS_BYTES
from lasgd.network.messaging.protocol import Label
from lasgd.system.timeouts import POLL_INTERVAL_S, NoProgressTimeout

ANNOUNCE_AFTER_S = 2.0


class Holdings(Struct, frozen=True):
    """What a machine brings to a start."""

    command: Label
    """The digest of its command."""
    is_running: bool
    """Whether that command has taken part in an earlier start."""
    versions: list[Version]
    published: Version | None
    edits: Changes
    """What has changed in the folder since a command has left `published` there."""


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

    def wait_holdings(self, command: str, is_running: bool, edits: Changes) -> list[Holdings]:
        """Returns the holdings of all machines."""
        state = self._inventory.state
        for commit in state.commits:
            self._inventory.offer(commit)
        versions = [each.version for each in state.commits]
        own = Holdings(command, is_running, versions, state.published, edits)
        return self.wait_gathered("holdings", own, schema=Holdings)

    def wait_agreed(self, holdings: Sequence[Holdings]) -> Commit:
        """Returns the version with which the start begins, once the store has all its files.

        Raises ConfigurationError if only the user can know which checkpoint is further.
        """
        inventory = self._inventory
        versions = {version for each in holdings for version in each.versions}
        self._wait_fetched({each.digest: each.size for each in versions})
        commands = {each.command for each in holdings}
        candidates = rank_candidates([inventory.read_commit(each) for each in versions], commands)

        objects: dict[str, int] = {}
        for each in candidates:
            objects |= each.objects
        lists = self.wait_gathered("lacking", inventory.find_lacking(objects), schema=set[Digest])
        lost = set.intersection(*lists)
        complete = (each for each in candidates if lost.isdisjoint(each.objects))
        chosen = next(complete, Commit())
        if candidates and chosen != candidates[0]:
            inventory.warn(
                "the newest files of a lost machine had not been copied yet, so older ones count"
            )

        manifest = chosen.manifest
        listing = manifest.listing
        # The old files of a further machine must not replace the checkpoints of a running job.
        if not any(each.is_running for each in holdings):
            # A user's deletion is no proof for the copies of other machines, which are set aside.
            pairs = zip(holdings, self._team.hosts, strict=True)
            edits = [select_edits(each, chosen, host) for each, host in pairs]
            listing = Merger(manifest, len(holdings)).merge(edits)
            if chosen.version.steps and commands.isdisjoint(manifest.commands):
                inventory.warn(
                    f"{inventory.root} gets the checkpoint that another command line has saved "
                    f"after {chosen.version.steps:,} steps. To begin afresh instead, delete the "
                    "folder on all machines"
                )
        check_listing(listing, "a machine")
        self._wait_fetched(objects_of(listing))
        history = sorted(commands.union(manifest.commands))
        return chosen.create_child(chosen.version.steps, listing, manifest.deleted, history)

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

    def _wait_fetched(self, objects: Mapping[str, int]) -> None:
        team = self._team
        missing = self._inventory.store.find_missing(objects)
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
                    size = format_bytes(sum(missing.values()))
                    self._inventory.warn(f"fetching {size} from the other machines")
        finally:
            self._transfer.pursue(None)
        if goal.error:
            raise goal.error

    def _check_machines(self) -> None:
        self._check()
        if lost := self._team.find_lost(self._timeout_s):
            raise PeerError(f"{lost} was lost while the machines were copying the checkpoint")


def rank_candidates(candidates: Sequence[Commit], commands: set[str]) -> list[Commit]:
    """Returns the longest training first, but what other jobs have left behind last.

    Two histories belong to one job if a command has taken part in both. They need no common
    ancestor, because a first machine may have begun afresh before the others have found it.
    """
    own = set(commands)
    for each in candidates:
        if commands.intersection(each.manifest.commands):
            own.update(each.manifest.commands)

    def order(commit: Commit) -> tuple[bool, Version]:
        recorded = commit.manifest.commands  # which a migrated store lacks
        return not recorded or not own.isdisjoint(recorded), commit.version

    return sorted(candidates, key=order, reverse=True)


def select_edits(holdings: Holdings, chosen: Commit, host: str) -> Changes:
    """Returns those changes of the user of `host` that apply to the `chosen` version."""
    if holdings.published == chosen.version:
        return holdings.edits
    # The user has seen other files, so a deletion only clears a stale copy. Files may be added,
    # but not from a folder that would put an older file in the place of a newer one.
    listing = chosen.manifest.listing
    rivals = {
        path: entry
        for path, (entry, _) in holdings.edits.written.items()
        if listing.get(path, entry).content != entry.content
    }
    if any(listing[path].modified_ns > entry.modified_ns for path, entry in rivals.items()):
        return Changes()
    # A later checkpoint may be the result of the finished job, or that of a short trial.
    largest = max(chosen.objects.values(), default=0)
    for path in rivals if chosen.version.steps else ():
        if listing[path].size >= min(MAX_STATUS_BYTES, largest / 2):
            raise ConfigurationError(
                f"--sync: the job has saved {path} after {chosen.version.steps:,} steps, but "
                f"{host} has a later {path} whose steps are unknown. To continue the job, move "
                f"the folder of {host} away. To continue from that file, move the others away"
            )
    return Changes(holdings.edits.written)
