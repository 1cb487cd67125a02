"""Notices when the files of one machine are at rest, and copies them into the store.

The files are at rest at a position if every local rank has reached it since their last change, with
no background work in progress. Logs and restless files are exempt, or nothing would be at rest.
"""

from __future__ import annotations

import contextlib
import os
import re
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import psutil

from lasgd.launcher.processes.progress_file import MachineProgress
from lasgd.launcher.sync.commits import Changes
from lasgd.launcher.sync.inventory import FileChangedError, Inventory
from lasgd.launcher.sync.listings import RENAMES_FILE, Listing, Stat, parents, read_stat
from lasgd.network.messaging.protocol import Count
from lasgd.system import files

SCAN_INTERVAL_S = 0.1
SCAN_SHARE = 0.1
"""The share of one core for the scans of a large folder that has been at rest for long."""
SCANS_PER_REST = 4
QUIET_S = 30.0
"""Background work that has not changed a file for this long is not saving."""
LOG_INTERVAL_S = 60.0
"""If only logs have changed, they are copied this often."""
MAX_STATUS_BYTES = 2**20
RESTLESS_CHANGES = 3
"""A file that changes this often without being at rest holds a status or a database."""
COPY_ATTEMPTS = 3
TAIL_BYTES = 256


class Span(NamedTuple):
    """The positions at which a machine's folder was equal to one of its snapshots."""

    first: Count
    last: Count


@dataclass
class _Activity:
    """The latest changes of one file."""

    since: int  # a position by which the file had begun to change
    tail: bytes
    written: int  # a position by which it has changed last
    settled: int  # the settled position before that change
    streak: int = 1  # the changes at different positions, since the file was last at rest
    is_log: bool = False
    min_bytes: int = 0  # a large file that is shorter than it has been is being rewritten


class FolderWatcher:
    """Takes the snapshots of one machine in one start. Only one thread may use it."""

    def __init__(
        self,
        inventory: Inventory,
        read_progress: Callable[[], MachineProgress],
        now_s: Callable[[], float] = time.perf_counter,
    ):
        """Call it before the ranks start, when the folder has just been published."""
        self.snapshots: dict[int, Changes] = {0: Changes()}
        """The snapshots that may still be needed, by their first positions."""
        self.span = Span(0, 0)
        """The span of the latest snapshot."""
        self.saved = 0
        """The position of the latest change that was as large as a checkpoint."""
        self.checkpoint_bytes = 0
        """The size of the largest change so far."""
        self.next_poll_s = 0.0
        """How long to wait after the latest poll."""
        self._inventory = inventory
        self._read_progress = read_progress
        self._now_s = now_s
        self._journal = inventory.store.folder / RENAMES_FILE
        files.remove(self._journal)
        self._renames = ""
        self._seen = inventory.scan()
        self._rested = set(self._seen)  # the paths that were at rest in the latest snapshot
        self._emptied: set[str] = set()  # the folders that have lost a file since
        self._removed: dict[str, int] = {}
        self._activity: dict[str, _Activity] = {}  # of all paths that this start has written
        self._pending: dict[str, int] = {}  # the position of each change that needs a snapshot
        self._restless: set[str] = set()
        self._has_longer_logs = self._is_writing = False
        self._earliest = self._settled = 0  # before the previous scan
        self._active_s = self._copied_s = self._changed_s = now_s()

    @property
    def uncopied_s(self) -> float:
        """How long the folder has been changing without a snapshot."""
        return self._now_s() - self._copied_s if self._pending else 0.0

    @property
    def is_unused(self) -> bool:
        """Whether the folder is empty, and the program has not taken a step."""
        return not (self._seen or self._earliest)

    @property
    def logs(self) -> set[str]:
        """The files that only grow."""
        return {path for path, activity in self._activity.items() if activity.is_log}

    def poll(self, on_block: Callable[[], None] = lambda: None) -> None:
        """Scans the folder, and takes a snapshot if that is due. Raises OSError and LasgdError."""
        if not (self._pending or self._has_longer_logs):
            self._copied_s = self._now_s()
        # A position that is read before the scan has no writes that the scan can miss.
        before = self._read_progress()
        begin_s = self._now_s()
        after = self._scan()
        scan_s = self._now_s() - begin_s
        settled = self._find_settled(before)
        for path in [path for path in self._restless if settled > self._activity[path].written]:
            self._restless.remove(path)
            self._pending[path] = self._activity[path].written
        self._earliest, self._settled = before.earliest, settled

        are_logs_due = self._has_longer_logs and self._now_s() - self._copied_s > LOG_INTERVAL_S
        changed = max([self.span.last, *self._pending.values()])
        if (self._pending or are_logs_due) and settled > changed:
            self._take(Span(changed + 1, settled), after, on_block)
        elif not self._pending:
            self.span = Span(self.span.first, max(self.span.last, settled))

        # All machines must see the same rest between two checkpoints, which takes several scans.
        rest_s = self._now_s() - self._changed_s
        wait_s = min(scan_s / SCAN_SHARE, rest_s / SCANS_PER_REST)
        self.next_poll_s = max(SCAN_INTERVAL_S, scan_s, wait_s)

    def take_last(self, position: int, has_finished: bool, on_block: Callable[[], None]) -> None:
        """Takes a snapshot after all ranks have exited in order. Raises OSError and LasgdError."""
        # The signal that has stopped the ranks has also ended a process that was writing for them.
        if has_finished or not self._is_writing:
            self._take(Span(position, position), self._scan(), on_block)

    def _scan(self) -> MachineProgress:
        """Records all changes, and returns a progress that is no earlier than any of them."""
        with contextlib.suppress(FileNotFoundError):
            self._renames = self._journal.read_text(encoding="utf-8")
        previous, self._seen = self._seen, self._inventory.scan()
        progress = self._read_progress()
        for path in sorted(previous.keys() - self._seen.keys(), reverse=True):
            self._add_removal(path, previous[path], progress.latest)
        for path, status in self._seen.items():
            if not status.matches(previous.get(path)):
                self._add_write(path, previous.get(path), progress)
        return progress

    def _add_removal(self, path: str, old: Stat, position: int) -> None:
        if old.kind != "folder":
            self._emptied.update(parents(path))
        is_empty = old.kind == "folder" and path not in self._emptied
        self._removed[path] = 0 if is_empty else self._earliest
        self._activity.pop(path, None)
        self._restless.discard(path)
        # A file that has come and gone, like the journal of a database, has changed nothing.
        self._pending.pop(path, None)
        if path in self._rested or old.kind == "folder":
            self._pending[path] = position
            self._active_s = self._changed_s = self._now_s()

    def _add_write(self, path: str, old: Stat | None, progress: MachineProgress) -> None:
        is_small = self._seen[path].size < min(MAX_STATUS_BYTES, progress.checkpoint_bytes)
        activity = self._follow(path, old, progress.latest, is_small)
        if not is_small:
            activity.min_bytes = max(activity.min_bytes, self._seen[path].size)
        # A program may overwrite its checkpoint in every step, but then no copy can be trusted.
        may_be_restless = is_small or progress.saved < self._earliest
        self._removed.pop(path, None)
        self._restless.discard(path)
        self._pending.pop(path, None)
        if activity.is_log:
            self._has_longer_logs = True
        elif may_be_restless and activity.streak >= RESTLESS_CHANGES:
            self._restless.add(path)
        else:
            self._pending[path] = progress.latest
            self._changed_s = self._now_s()
            if not (is_small and old):
                self._active_s = self._now_s()

    def _follow(self, path: str, old: Stat | None, position: int, is_small: bool) -> _Activity:
        """Updates the activity of a path that has changed."""
        full_path = self._inventory.root / path
        new = self._seen[path]
        activity = self._activity.get(path)
        tail = _read_tail(full_path, new)
        if activity is None or old is None:
            self._activity[path] = _Activity(position, tail, position, self._settled)
            return self._activity[path]
        has_grown = new.inode == old.inode and new.size > old.size
        if has_grown and _read_tail(full_path, old) == activity.tail:
            # A checkpoint grows too, but not after the save that has begun it has ended.
            activity.is_log |= self._settled > activity.since
        else:
            activity.since, activity.is_log = position, False
        # A save in the background changes a large file in many steps, but none of them is settled.
        may_count = is_small or self._settled > activity.settled
        if self._settled > activity.written:
            activity.streak = 1
        elif may_count and position > activity.written:
            activity.streak += 1
        activity.tail, activity.written, activity.settled = tail, position, self._settled
        return activity

    def _find_settled(self, progress: MachineProgress) -> int:
        """Returns the position before which all saves are known to have ended."""
        self._is_writing = self._has_open_files(progress)
        settled = self._settled if self._is_writing else progress.settled
        is_training = progress.earliest > self._earliest  # a crash ends all changes too
        if settled >= progress.earliest:
            self._active_s = self._now_s()
        elif is_training and self._now_s() - self._active_s > QUIET_S:
            settled = progress.earliest
        return max(settled, self._settled)

    def _has_open_files(self, progress: MachineProgress) -> bool:
        """Returns whether a process that a rank has started, such as `cp`, is writing a change."""
        # A file that was begun before the first step is no checkpoint.
        paths = {
            str(self._inventory.root / path)
            for path in self._pending.keys() & self._activity.keys()
            if self._activity[path].since
        }
        for rank in progress.ranks if paths else ():
            try:
                process = psutil.Process(rank.pid)
                inherited = {file.path for file in process.open_files()}
                for child in process.children(recursive=True):
                    if paths & {file.path for file in child.open_files()} - inherited:
                        return True
            except psutil.Error:  # a process has ended, and its end says nothing about its files
                return self._is_writing
        return False

    def _take(self, span: Span, progress: MachineProgress, on_block: Callable[[], None]) -> None:
        saves = [path for path in self._pending if path in self._activity]
        # A database that happens to rest for a moment is no checkpoint.
        saves = [path for path in saves if self._activity[path].streak < RESTLESS_CHANGES]
        changed_bytes = sum(self._seen[path].size for path in saves)
        self.checkpoint_bytes = max(self.checkpoint_bytes, changed_bytes)
        resting = {path: self._seen[path] for path in self._activity if path not in self._restless}
        try:
            # The program's next save must fit too.
            listing = self._inventory.copy_in(resting, self.logs, on_block, self.checkpoint_bytes)
        except FileChangedError:
            return  # the next scan finds the change
        listing |= self._copy_restless(on_block)
        if changed_bytes >= max(1, progress.checkpoint_bytes):
            self.saved = max(self._pending[path] for path in saves)

        written = {path: (entry, self._activity[path].written) for path, entry in listing.items()}
        renames = enumerate(re.findall(r"(.*)\t(.*)\n", self._renames))
        renamed = {source: (number, target) for number, (source, target) in renames}
        steps = self.saved * progress.steps // max(1, progress.latest)
        self.snapshots[span.first] = Changes(written, dict(self._removed), renamed, steps)
        self.span = span
        self._rested = self._seen.keys() - self._restless
        self._emptied.clear()
        self._pending.clear()
        self._has_longer_logs = False
        self._copied_s = self._now_s()
        for path in self._inventory.state.known.keys() - self._seen.keys():
            del self._inventory.state.known[path]

    def _copy_restless(self, on_block: Callable[[], None]) -> Listing:
        """Copies the restless files as they all are at one instant, or else none of them."""
        root = self._inventory.root
        for _ in range(COPY_ATTEMPTS):
            found = {path: each for path in self._restless if (each := read_stat(root / path))}
            if all(found[path].size >= self._activity[path].min_bytes for path in found):
                with contextlib.suppress(FileChangedError):
                    return self._inventory.copy_in(found, (), on_block, self.checkpoint_bytes)
        return {}


def _read_tail(path: Path, status: Stat) -> bytes:
    """Returns the last bytes that a file had when it had this `Stat`, if it has only grown."""
    if status.kind != "file":
        return b""
    try:
        with files.open_shared(path) as file:
            file.seek(max(0, status.size - TAIL_BYTES))
            return file.read(min(status.size, TAIL_BYTES))
    except OSError:
        return os.urandom(8)  # which is equal to no other tail
