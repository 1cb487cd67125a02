"""The background thread that takes snapshots and copies versions while the ranks are running."""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from lasgd.errors import LasgdError
from lasgd.launcher.processes.progress_file import MachineProgress
from lasgd.launcher.sync.commits import Version
from lasgd.launcher.sync.fetching import Goal, Transfer
from lasgd.launcher.sync.inventory import Inventory
from lasgd.launcher.sync.listings import Listing, objects_of, pack, unpack
from lasgd.launcher.sync.snapshots import FolderWatcher
from lasgd.launcher.sync.version_choice import END_POSITION, Plan, Report, VersionChooser
from lasgd.network.messaging.message_stream import Priority
from lasgd.network.messaging.messenger import Messenger

TICK_S = 0.025
MAX_UNCOPIED_S = 300.0
RECONNECT_S = 8.0
MIN_RESERVE_BYTES = 2**20


class Team(NamedTuple):
    """The machines of one start."""

    messenger: Messenger
    channel: str
    names: Sequence[str]
    """The name of each machine's messenger, in rank order."""
    hosts: Sequence[str]
    """The names that users know."""
    formed_s: float

    @property
    def own_index(self) -> int:
        """The position of this machine."""
        return self.names.index(self.messenger.contact.name)

    def send(self, index: int, key: str, value: object) -> None:
        """Sends a message that overtakes the files."""
        self.messenger.send(self.names[index], self.channel, key, pack(value), Priority.CONTROL)

    def receive(self, index: int, key: str, timeout_s: float = 0.0) -> bytes | None:
        """Returns the next message of a machine, if there is one."""
        message = self.messenger.wait_receive(self.channel, key, timeout_s, self.names[index])
        return None if message is None else bytes(message)

    def find_lost(self, timeout_s: float) -> str:
        """Returns the name of a machine whose command has ended or that is silent, or ""."""
        # The links may have been down since long before, together with the first machine's relay.
        age_s = time.perf_counter() - self.formed_s
        for name, host in zip(self.names, self.hosts, strict=True):
            link = self.messenger.link(name)
            has_exited = link.has_exited and age_s > RECONNECT_S
            is_lost = has_exited or min(link.silent_s, age_s) > timeout_s
            if is_lost and name != self.messenger.contact.name:
                return host
        return ""


class _Stopped(Exception):
    """Ends a long copy."""


class Replication:
    """Runs from `start` until `stop`, and owns the inventory for that time.

    A problem is a warning, because it must not cost the training.
    """

    def __init__(
        self,
        inventory: Inventory,
        transfer: Transfer,
        team: Team,
        read_progress: Callable[[], MachineProgress],
        on_copied: Callable[[Version, int], None],
    ):
        """`on_copied` gets the newest version that any machine has, and how many have it."""
        (base,) = inventory.state.commits
        self.plan = Plan(base.version)
        self.held = base
        """The latest version of which this machine has all files."""
        self.watcher = FolderWatcher(inventory, read_progress)
        self._inventory = inventory
        self._transfer = transfer
        self._team = team
        self._on_copied = on_copied
        self._report = self._sent = Report(held=base.version)
        self._chooser: VersionChooser | None = None
        if team.own_index == 0:
            self._chooser = VersionChooser(len(team.names), base, inventory.offer)
        self._plans = [self.plan] * len(team.names)  # as the first machine has sent them
        self._commits = {base.version: base}
        self._goal: Goal | None = None
        self._pursued: object = None  # what `_goal` was made for
        self._refused: Version | None = None  # the target that this machine could not store
        self._collected: object = None  # what the store was last reduced to
        self._scan_s = 0.0
        self._ending: tuple[int | None, bool] | None = None
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, name="lasgd-replication", daemon=True)

    def start(self) -> None:
        """Calls `tick` in the background."""
        self._thread.start()

    def end(self, position: int | None, is_leaving: bool) -> None:
        """Says that the ranks have exited. With a `position`, their files are complete.

        It is 0 if the program has finished.
        """
        self._ending = position, is_leaving

    def stop(self) -> None:
        """Ends the thread, and gives the inventory back."""
        self._stopped.set()
        self._thread.join()
        self._transfer.pursue(None)
        self._team.messenger.close_channel(self._team.channel)

    def _run(self) -> None:
        with contextlib.suppress(_Stopped):
            while not self._stopped.wait(TICK_S):
                self.tick()

    def tick(self) -> None:
        """Does whatever is due, without waiting for another machine."""
        for job in (self._watch, self._send_report, self._lead, self._fetch, self._collect):
            try:
                job()
            except (OSError, LasgdError) as error:
                self._warn(error)

    def _warn(self, error: Exception) -> None:
        cause = error.__cause__ if isinstance(error.__cause__, OSError) else error
        reason = getattr(cause, "strerror", None) or str(cause).removeprefix("--sync: ")
        self._inventory.warn(
            f"--sync cannot keep the newest checkpoint in {self._inventory.root}: {reason}. "
            "Training continues, and this machine keeps what it has copied before"
        )

    def _check_stopped(self) -> None:
        if self._stopped.is_set():
            raise _Stopped

    def _watch(self) -> None:
        if self._report.has_ended:
            return
        if self._ending:
            position, is_leaving = self._ending
            self._report = replace(self._report, has_ended=True, is_leaving=is_leaving)
            if position is not None:
                self.watcher.take_last(END_POSITION + position, position == 0, self._check_stopped)
        elif time.perf_counter() > self._scan_s:
            self._scan_s = time.perf_counter() + 1.0  # if it fails
            self.watcher.poll(self._check_stopped)
            self._scan_s = time.perf_counter() + self.watcher.next_poll_s
            if self.watcher.uncopied_s > MAX_UNCOPIED_S:
                self._inventory.warn(
                    f"--sync finds no complete checkpoint, because files in {self._inventory.root} "
                    "change in nearly every step. Save less often, or write other files elsewhere"
                )

    def _send_report(self) -> None:
        report = self._report = replace(
            self._report, span=self.watcher.span, held=self.held.version
        )
        if report == self._sent:
            return
        is_new = report.span.first != self._sent.span.first
        self._sent = report
        if is_new:
            report = replace(report, snapshot=self.watcher.snapshots[report.span.first])
        self._team.send(0, "report", report)

    def _lead(self) -> None:
        if self._chooser is None:
            return
        team = self._team
        for index, host in enumerate(team.hosts):
            while payload := team.receive(index, "report"):
                self._chooser.add(index, unpack(payload, host, schema=Report))
        try:
            self._chooser.find_newest()
        finally:  # a full disk must not keep the machines from ending
            for index, plan in enumerate(self._chooser.choose()):
                if plan != self._plans[index]:
                    self._plans[index] = plan
                    team.send(index, "plan", plan)
        self._commits[self._chooser.newest.version] = self._chooser.newest

    def _fetch(self) -> None:
        while payload := self._team.receive(0, "plan"):
            self.plan = unpack(payload, self._team.hosts[0], schema=Plan)
            if self.plan.copies:
                self._on_copied(self.plan.target, self.plan.copies)
        target = self.plan.target
        if target == self._refused:
            self._transfer.pursue(None)
            return
        names = self._team.names
        try:
            if self._is_reached(target, [names[each % len(names)] for each in self.plan.sources]):
                self._report = replace(self._report, is_full=False)
                # The files of the other machines are often small, and complete a newer version.
                if self._chooser:
                    self._is_reached(self._chooser.newest.version, names[1:])
        except (OSError, LasgdError):
            self._refused = target
            self._report = replace(self._report, is_full=True)
            raise

    def _is_reached(self, version: Version, sources: Sequence[str]) -> bool:
        """Fetches the manifest of a version and then its files. Returns whether all are here."""
        if self.held.version >= version:
            return True
        commit = self._commits.get(version)
        purpose = version, commit is None, sources, self.plan.is_sealed
        if self._goal is None or purpose != self._pursued:
            listing = commit.manifest.listing if commit else {}
            missing = objects_of(listing) if commit else {version.digest: version.size}
            # Both the program's next save and its snapshot must still fit.
            reserve_bytes = MIN_RESERVE_BYTES + 2 * self.watcher.checkpoint_bytes
            prefixes = _find_grown(self.held.manifest.listing, listing)
            self._goal = Goal(missing, sources, not self.plan.is_sealed, reserve_bytes, prefixes)
            self._pursued = purpose
            self._transfer.pursue(self._goal)
        if not self._goal.ended.is_set():
            return False
        goal, self._goal = self._goal, None
        if goal.error:
            raise goal.error
        if commit is None:
            self._commits[version] = self._inventory.read_commit(version)
            return False
        self.held = commit
        return True

    def _collect(self) -> None:
        """Stores the inventory, and deletes the objects that no machine can need any more."""
        if self.watcher.is_unused:  # many programs begin afresh only in an empty folder
            return
        plan = self.plan
        snapshots = self.watcher.snapshots
        for key in [key for key in snapshots if key <= plan.judged and key not in plan.needed]:
            del snapshots[key]
        needed = {self.held.version, plan.target, self._chooser and self._chooser.newest.version}
        if not plan.is_sealed:  # then the last version may never be completed
            self._commits = {key: each for key, each in self._commits.items() if key in needed}
        state = list(self._commits), list(snapshots), self._refused
        if state == self._collected:
            return
        self._collected = state

        digests = {plan.target.digest, *plan.moved}
        for snapshot in snapshots.values():
            digests.update(entry.content for entry, _ in snapshot.written.values())
        commits = [each for key, each in self._commits.items() if key != self._refused]
        self._inventory.keep(commits, digests)


def _find_grown(old: Listing, new: Listing) -> dict[str, str]:
    """Returns the earlier content of each file that has become longer, by its new content."""
    return {
        new[path].content: old[path].content
        for path in old.keys() & new.keys()
        if 0 < old[path].size < new[path].size
    }
