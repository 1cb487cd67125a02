"""Gives the folder of --sync the effect of a shared one, for all starts of one command."""

from __future__ import annotations

import contextlib
import hashlib
import os
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

import psutil

from lasgd.errors import ConfigurationError, LasgdError
from lasgd.launcher.network.invitation import Invitation
from lasgd.launcher.processes.progress_file import MachineProgress
from lasgd.launcher.sync.commits import Changes, Version
from lasgd.launcher.sync.fetching import Transfer
from lasgd.launcher.sync.inventory import FileChangedError, Inventory
from lasgd.launcher.sync.listings import Stat, pack
from lasgd.launcher.sync.publishing import adopt, publish
from lasgd.launcher.sync.reconciliation import Reconciliation
from lasgd.launcher.sync.replication import Replication, Team
from lasgd.network.messaging.messenger import Contact, Messenger
from lasgd.system.output import report
from lasgd.system.timeouts import POLL_INTERVAL_S
from lasgd.system.user_input import read_variable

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
        self.root = root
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
        self._team: Team | None = None  # of the latest start whose version has been agreed
        self._replication: Replication | None = None
        self._logs: set[str] = set()
        self._has_finished = False
        self._newest = 0, 0.0, 0  # like a Checkpoint, with the time at which it was new
        self._note_copies(self._inventory.state.published or Version(), 1)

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
        steps, learned_s, machines = self._newest
        return Checkpoint(steps, time.perf_counter() - learned_s, machines) if steps else None

    def _note_copies(self, version: Version, machines: int) -> None:
        steps, learned_s, _ = self._newest
        if version.steps != steps:
            learned_s = time.perf_counter()
        self._newest = version.steps, learned_s, machines

    def _read_edits(self) -> Changes:
        """Returns what a user has changed since the previous command, which may be everything."""
        inventory = self._inventory
        found = inventory.scan()
        left = inventory.state.left
        if left is None:  # the changes may as well be a save that was cut off
            if inventory.state.known:
                self._say_once(
                    f"the previous command was killed, so later changes to {self.root} do not "
                    "count, and deleted checkpoints come back. To change the folder, end this "
                    "command with Ctrl-C first. To begin afresh, delete the folder itself"
                )
            return Changes()
        # To clear a whole copy is no request to clear those of the other machines.
        if all(left[path].kind == "folder" for path in left.keys() & found.keys()):
            inventory.state.published = None
            commits = inventory.state.commits
            inventory.state.commits = [
                each for each in commits if not left.keys() >= each.manifest.listing.keys()
            ]
        edited = {path: each for path, each in found.items() if not _is_alike(each, left.get(path))}
        try:
            listing = inventory.copy_in(edited)
        except FileChangedError as error:
            raise ConfigurationError(
                f"--sync: {self.root / str(error)} is changing. End the program that writes it"
            ) from None
        written = {path: (entry, 0) for path, entry in listing.items()}
        return Changes(written, dict.fromkeys(left.keys() - found.keys(), 0))

    def wait_published(
        self,
        channel: str,
        machines: Mapping[str, Contact],
        command: Sequence[str],
        is_restart: bool,
        check: Callable[[], None],
        timeout_s: float,
    ) -> None:
        """Gives all `machines` the complete version with the longest training.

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
        # A command that takes over the first machine's role has a new SharedFolder.
        is_running = bool(self._team or (is_restart and inventory.state.published))
        digest = hashlib.sha256(pack(command)).hexdigest()
        holdings = reconciliation.wait_holdings(digest, is_running, self._edits)
        for marker in inventory.store.folder.glob("machine-*"):
            marker.unlink()
        base = reconciliation.wait_agreed(holdings)

        if base.version.steps and not self._team:
            self._say_once(f"{self.root} now has the newest complete checkpoint")
        self._team = team
        self._edits = Changes()
        self._logs = set()
        adopt(inventory, base)
        if not base.manifest.listing:  # many programs begin afresh only in an empty folder
            inventory.dissolve()
        reconciliation.wait_gathered("published", True, schema=bool)
        self._note_copies(base.version, len(machines))

    def _check_private(self, machines: Mapping[str, Contact]) -> None:
        for host, contact in machines.items():
            if (
                contact != self.contact
                and self._marker.with_name(f"machine-{contact.name}").exists()
            ):
                raise ConfigurationError(
                    f"{self.root} is shared with {host} already. Remove --sync, or give "
                    "each machine a folder of its own"
                )

    def watch(self, read_progress: Callable[[], MachineProgress]) -> None:
        """Copies checkpoints in the background from now on. Call it before the ranks start."""
        assert self._team is not None
        self._replication = Replication(
            self._inventory, self._transfer, self._team, read_progress, self._note_copies
        )
        self._replication.start()

    def wait_sealed(self, position: int | None, timeout_s: float, is_leaving: bool) -> None:
        """Gives all machines that stay the last version of a start, unless one is lost meanwhile.

        With a `position`, the local ranks have exited there with complete files. It is 0 if the
        program has finished.
        """
        assert self._replication and self._team
        self._has_finished = position == 0
        self._replication.end(position, is_leaving)
        announce_s = time.perf_counter() + ANNOUNCE_AFTER_S
        while not self._replication.plan.is_done:
            if self._team.find_lost(timeout_s):
                return
            if time.perf_counter() > announce_s:
                self._say_once("copying the last checkpoint between the machines")
            time.sleep(POLL_INTERVAL_S)

    def publish_result(self) -> None:
        """Publishes the last version of a job that has succeeded, and removes the store."""
        assert self._replication
        plan, held = self._replication.plan, self._replication.held
        self._stop_replication()
        try:
            if plan.is_result and held.version == plan.target:
                publish(self._inventory, held)
                self._inventory.state.commits = []
                return
        except (OSError, LasgdError) as error:
            self._say_once(f"--sync: {error}")
        self._say_once(f"{self.root} may lack the last files of the other machines")

    def close(self) -> None:
        """Leaves the newest complete version in the folder, as ordinary files."""
        self._stop_replication()
        self._transfer.close()
        self._messenger.close()
        inventory = self._inventory
        try:
            self._marker.unlink(missing_ok=True)
            if inventory.state.left is None and inventory.state.commits:
                self._leave_newest()
            if not any(each.manifest.listing for each in inventory.state.commits):
                inventory.dissolve()
        except (OSError, LasgdError) as error:
            self._say_once(
                f"--sync cannot keep the newest checkpoint in {self.root}: {error}. It is in "
                f"{inventory.store.folder}, where the next command finds it"
            )
        inventory.lock.close()
        if not self._existed:
            with contextlib.suppress(OSError):  # it is not empty
                self.root.rmdir()

    def _leave_newest(self) -> None:
        inventory = self._inventory
        commits = sorted(inventory.state.commits, key=lambda each: each.version, reverse=True)
        complete = (each for each in commits if not inventory.find_lacking(each.objects))
        newest = next(complete, None)
        # What a program has left after its success is complete, even if no version has it.
        if newest and not self._has_finished:
            # Logs and lasgd's own records tell the user why the command has ended.
            records = Path(read_variable("LASGD_RUN") or inventory.store.folder).resolve()
            spared = {path for path in inventory.scan() if records in (self.root / path).parents}
            publish(inventory, newest, spared | self._logs)
        inventory.state.left = inventory.scan()
        inventory.keep(commits)

    def _stop_replication(self) -> None:
        if self._replication:
            self._replication.stop()
            self._logs = self._replication.watcher.logs
            self._replication = None

    def _say_once(self, message: str) -> None:
        if message not in self._said:
            self._said.add(message)
            report(self._prefix + message)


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
