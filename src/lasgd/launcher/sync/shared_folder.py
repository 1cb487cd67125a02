"""Gives the folder of --sync the effect of a shared one, for all starts of one command."""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import NamedTuple

import psutil

from lasgd.errors import ConfigurationError, LasgdError
from lasgd.launcher.network.invitation import Invitation
from lasgd.launcher.processes.progress_file import MachineProgress
from lasgd.launcher.sync.fetching import Transfer
from lasgd.launcher.sync.inventory import FileChangedError, Inventory, Moment, Version
from lasgd.launcher.sync.listings import Changes, Listing, Stat, objects_of
from lasgd.launcher.sync.publishing import publish, set_versions_aside
from lasgd.launcher.sync.reconciliation import Agreement, Reconciliation
from lasgd.launcher.sync.replication import END_POSITION, Base, Replication, Team
from lasgd.network.messaging.messenger import Contact, Messenger
from lasgd.system.output import report
from lasgd.system.timeouts import POLL_INTERVAL_S

ANNOUNCE_AFTER_S = 2.0


def check_folder(text: str) -> Path:
    """Returns the absolute path for the value of --sync. Raises ConfigurationError."""
    root = Path(os.path.expanduser(text)).resolve()
    remedy = "Name the folder into which the program writes its checkpoints, as in --sync out"
    if not text.strip():
        raise ConfigurationError(f"--sync needs a folder. {remedy}")
    if Path.home().resolve().is_relative_to(root) or root == root.parent:
        raise ConfigurationError(f"--sync: {root} is or contains a home or root folder. {remedy}")
    # Each start would undo the changes to the user's own sources.
    if Path.cwd().resolve().is_relative_to(root):
        raise ConfigurationError(f"--sync: {root} is or contains the working directory. {remedy}")
    if root.exists() and not root.is_dir():
        raise ConfigurationError(f"--sync: {root} is not a folder. {remedy}")
    return root


class Checkpoint(NamedTuple):
    """The newest complete version of the folder that the machines copy."""

    steps: int
    """The steps of its whole history."""
    age_s: float
    """The time since this machine has learned of it."""
    machines: int
    """How many machines have all of it."""


class SharedFolder:
    """Only the main thread may use it. The order in each start is that of the public methods."""

    def __init__(self, root: Path, invitation: Invitation, address: str, prefix: str = ""):
        """Copies the user's files into the store. Raises ConfigurationError.

        Other machines connect to the IP `address`. Printed lines begin with `prefix`.
        """
        self._prefix = prefix
        self._said: set[str] = set()
        self._existed = root.exists()
        try:
            self._inventory = Inventory(root, _find_outputs(root), self._say_once)
            self._edits = self._read_edits()
            self._messenger = Messenger(invitation.secret, address, invitation.address)
            self._marker = self._inventory.store.folder / f"machine-{self.contact.name}"
            self._inventory.store.create()
            self._marker.touch()
        except OSError as error:
            raise ConfigurationError(
                f"--sync cannot use {root}: {error.strerror or error}. It needs write access, and "
                "room for a second copy of the folder"
            ) from error
        self._transfer = Transfer(self._messenger, self._inventory.store)
        self._latest = max((each.moment for each in self._inventory.versions), default=None)
        self._start: tuple[Team, Base] | None = None
        self._replication: Replication | None = None
        self._steps = 0
        self._newest: tuple[Version | None, int, float] = None, 0, 0.0

    @property
    def contact(self) -> Contact:
        """What the other machines need to reach this one."""
        return self._messenger.contact

    @property
    def saved(self) -> int:
        """The position of the latest checkpoint that this machine has written in this start."""
        return self._replication.watcher.saved if self._replication else 0

    @property
    def newest_checkpoint(self) -> Checkpoint | None:
        """The newest complete checkpoint, if the job has one. Any thread may read it."""
        replication = self._replication
        if replication and (held := replication.held) and held[0] != self._newest[0]:
            steps = self._steps + held[0].moment.position % END_POSITION
            self._newest = held[0], steps, time.perf_counter()
        version, steps, learned_s = self._newest
        return version and Checkpoint(steps, time.perf_counter() - learned_s, 1)

    def _read_edits(self) -> Changes:
        """Returns what a user has changed since the previous command, which may be everything."""
        inventory = self._inventory
        found = inventory.scan()
        if inventory.left is None:  # the changes may as well be a save that was cut off
            return Changes()
        left = inventory.left
        edited = {path: each for path, each in found.items() if not _is_alike(each, left.get(path))}
        try:
            listing = inventory.copy_in(edited, written=lambda _: None)
        except FileChangedError as error:
            raise ConfigurationError(
                f"--sync: {inventory.root / str(error)} is changing. End the program that writes it"
            ) from None
        written = {path: (entry, 0) for path, entry in listing.items()}
        return Changes(written, dict.fromkeys(left.keys() - found.keys(), 0))

    def wait_published(
        self,
        channel: str,
        machines: Mapping[str, Contact],
        steps: int,
        check: Callable[[], None],
        timeout_s: float,
    ) -> None:
        """Gives all `machines` the newest complete version. The job has taken `steps` so far.

        `check` is called during every wait. Raises PeerError, ConfigurationError and OSError.
        """
        self._stop_replication()
        names = [contact.name for contact in machines.values()]
        team = Team(self._messenger, channel, names, list(machines), time.perf_counter())
        for contact in machines.values():
            self._messenger.add(contact)
        self._check_private(machines)
        inventory = self._inventory
        reconciliation = Reconciliation(inventory, self._transfer, team, check, timeout_s)
        own_steps = steps if self._start else None
        holdings = reconciliation.wait_holdings(self._latest, own_steps, self._edits)
        for marker in inventory.store.folder.glob("machine-*"):
            marker.unlink()
        agreement = reconciliation.wait_agreed(holdings, self._say_once)

        moment, listing = agreement.base
        self._latest = moment
        self._steps = steps
        if aside := set_versions_aside(inventory, listing):
            self._say(f"files that are not part of the newest checkpoint were moved to {aside}")
        inventory.versions = [inventory.add_version(moment, listing)] if listing else []
        inventory.left = None
        inventory.save()
        self._publish(listing, agreement.chosen or moment)
        inventory.store.remove_except(
            {*objects_of(listing), *(v.digest for v in inventory.versions)}
        )
        inventory.save()
        if not listing:  # many programs begin afresh only in a folder that is empty or absent
            self._dissolve()
        self._describe(agreement, is_first_start=self._start is None)
        self._start = team, agreement.base
        self._edits = Changes()
        reconciliation.wait_gathered("published", True, schema=bool)

    def _check_private(self, machines: Mapping[str, Contact]) -> None:
        for host, contact in machines.items():
            if (
                contact != self.contact
                and self._marker.with_name(f"machine-{contact.name}").exists()
            ):
                raise ConfigurationError(
                    f"{self._inventory.root} is shared with {host} already. Remove --sync, or give "
                    "each machine a folder of its own"
                )

    def _publish(self, listing: Listing, moment: Moment) -> None:
        if aside := publish(self._inventory, listing, moment):
            self._say(f"files that are not part of the newest checkpoint were moved to {aside}")

    def _describe(self, agreement: Agreement, is_first_start: bool) -> None:
        root = self._inventory.root
        if not agreement.is_newest:
            self._say(
                "the newest files of a lost machine had not been copied yet, so older ones count"
            )
        elif agreement.chosen and is_first_start:
            self._say(f"{root} now has the newest complete checkpoint of this job")

    def watch(self, read_progress: Callable[[], MachineProgress]) -> None:
        """Copies checkpoints in the background from now on. Call it before the ranks start."""
        assert self._start is not None
        team, base = self._start
        self._replication = Replication(self._inventory, self._transfer, team, base, read_progress)

    def wait_sealed(
        self, position: int | None, timeout_s: float, *, copies: bool, is_leaving: bool = False
    ) -> None:
        """Makes the last version of a start, unless a machine is lost meanwhile.

        With a `position`, the local ranks have exited there with complete files. With `copies`, it
        waits until all machines that stay have that version.
        """
        replication = self._replication
        if replication is None or self._start is None:
            return
        team, _ = self._start
        replication.end(position, is_leaving)
        announce_s = time.perf_counter() + ANNOUNCE_AFTER_S
        while not (replication.plan.is_done if copies else replication.plan.is_sealed):
            if team.find_lost(timeout_s):
                return
            if time.perf_counter() > announce_s:
                self._say_once("copying the last checkpoint between the machines")
            time.sleep(POLL_INTERVAL_S)

    def publish_result(self) -> None:
        """Publishes the last version of a job that has succeeded, and removes the store."""
        replication = self._replication
        self._stop_replication()
        try:
            if replication and (result := replication.result):
                self._publish(result[1], result[0].moment)
                self._inventory.versions = []
                self._inventory.save()
                self._dissolve()
                return
        except (OSError, LasgdError) as error:
            self._say(f"--sync: {error}")
        self._say(f"{self._inventory.root} may lack the last files of the other machines")

    def close(self) -> None:
        """Stores what the next command needs to tell a user's changes from the program's."""
        self._stop_replication()
        self._transfer.close()
        self._messenger.close()
        with contextlib.suppress(OSError, LasgdError):
            self._marker.unlink(missing_ok=True)
            if not self._inventory.versions:
                self._dissolve()
            elif self._start:
                self._inventory.left = self._inventory.scan()
                self._inventory.save()

    def _stop_replication(self) -> None:
        if self._replication:
            self._replication.stop()
            self._replication = None

    def _dissolve(self) -> None:
        self._inventory.store.dissolve()
        if not self._existed:
            with contextlib.suppress(OSError):  # it is not empty
                self._inventory.root.rmdir()

    def _say(self, message: str) -> None:
        report(self._prefix + message)

    def _say_once(self, message: str) -> None:
        if message not in self._said:
            self._said.add(message)
            self._say(message)


def _is_alike(found: Stat, left: Stat | None) -> bool:
    """Like `Stat.matches`, but also for a folder that has been moved to another disk."""
    if left is None or found.kind != left.kind:
        return False
    is_coeval = found.modified_ns // 10**9 == left.modified_ns // 10**9
    return found.kind == "folder" or (found.size == left.size and is_coeval)


def _find_outputs(root: Path) -> set[str]:
    """Returns the files in the folder to which this command writes, also through `tee`."""
    paths = set()
    process = psutil.Process()
    for each in (process.parent() or process).children():
        with contextlib.suppress(psutil.Error):
            if each == process or each.name() == "tee":
                paths.update(Path(file.path) for file in each.open_files())
    return {path.relative_to(root).as_posix() for path in paths if path.is_relative_to(root)}
