"""Notices when the files of one machine are at rest, and copies them into the store.

The files are at rest at a position if every local rank has reached it since their last change, with
no background work in progress. Logs are exempt, or they would never be at rest.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import psutil

from lasgd.launcher.processes.progress_file import MachineProgress
from lasgd.launcher.sync.inventory import FileChangedError, Inventory, Moment
from lasgd.launcher.sync.listings import Changes, Stat
from lasgd.network.messaging.protocol import Count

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
"""A small file that changes this often without being at rest holds a status, not a checkpoint."""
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
    streak: int = 1  # the changes at different positions, since the file was last at rest
    is_log: bool = False


class FolderWatcher:
    """Takes the snapshots of one machine in one start. Only one thread may use it."""

    def __init__(
        self,
        inventory: Inventory,
        start: Moment,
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
        self._start = start
        self._read_progress = read_progress
        self._now_s = now_s
        self._seen = inventory.scan()
        self._written: dict[str, int] = {}
        self._removed: dict[str, int] = {}
        self._activity: dict[str, _Activity] = {}
        self._pending: set[str] = set()  # the changes that need a new snapshot
        self._restless: set[str] = set()
        self._has_longer_logs = False
        self._changed = 0  # a position by which the latest pending change was made
        self._earliest = self._settled = 0  # before the previous scan
        self._active_s = self._copied_s = self._changed_s = now_s()

    @property
    def uncopied_s(self) -> float:
        """How long the folder has been changing without a snapshot."""
        return self._now_s() - self._copied_s if self._pending else 0.0

    def poll(self, on_block: Callable[[], None] = lambda: None) -> None:
        """Scans the folder, and takes a snapshot if that is due. Raises OSError and LasgdError."""
        # A position that is read before the scan has no writes that the scan can miss. One that is
        # read after it is no earlier than the writes that it has found.
        before = self._read_progress()
        begin_s = self._now_s()
        seen = self._inventory.scan()
        scan_s = self._now_s() - begin_s
        after = self._read_progress()
        if not (self._pending or self._has_longer_logs):
            self._copied_s = self._now_s()
        small_bytes = min(MAX_STATUS_BYTES, after.checkpoint_bytes)
        self._compare(seen, after.latest, small_bytes)
        settled = self._find_settled(before)
        self._wake_restless(settled)
        self._earliest, self._settled = before.earliest, settled

        are_logs_due = self._has_longer_logs and self._now_s() - self._copied_s > LOG_INTERVAL_S
        if self._pending and settled > self._changed:
            self._take(Span(self._changed + 1, settled), after.checkpoint_bytes, on_block)
        elif not self._pending and are_logs_due and settled > self.span.last:
            self._take(Span(self.span.last + 1, settled), after.checkpoint_bytes, on_block)
        elif not self._pending:
            self.span = Span(self.span.first, max(self.span.last, settled))

        # All machines must see the same rest between two checkpoints, which takes several scans.
        rest_s = self._now_s() - self._changed_s
        wait_s = min(scan_s / SCAN_SHARE, rest_s / SCANS_PER_REST)
        self.next_poll_s = max(SCAN_INTERVAL_S, scan_s, wait_s)

    def take_last(self, position: int, on_block: Callable[[], None]) -> None:
        """Takes a snapshot after all ranks have exited in order. Raises OSError and LasgdError."""
        progress = self._read_progress()
        self._compare(self._inventory.scan(), progress.latest, small_bytes=0)
        self._take(Span(position, position), progress.checkpoint_bytes, on_block)

    def _compare(self, seen: dict[str, Stat], position: int, small_bytes: int) -> None:
        previous, self._seen = self._seen, seen
        for path in previous.keys() - seen.keys():
            self._removed[path] = self._earliest
            self._written.pop(path, None)
            self._activity.pop(path, None)
            self._restless.discard(path)
            self._add_change(path, position)
            self._active_s = self._now_s()
        for path, status in seen.items():
            if status.matches(previous.get(path)):
                continue
            is_small = status.size < small_bytes
            if not (self._is_log(path) or (is_small and path in previous)):
                self._active_s = self._now_s()
            activity = self._follow(path, previous.get(path), status, position)
            self._removed.pop(path, None)
            self._written[path] = position
            if activity.is_log:
                self._has_longer_logs = True
            elif is_small and activity.streak >= RESTLESS_CHANGES:
                self._restless.add(path)
            else:
                self._restless.discard(path)
                self._add_change(path, position)

    def _is_log(self, path: str) -> bool:
        return path in self._activity and self._activity[path].is_log

    def _add_change(self, path: str, position: int) -> None:
        self._pending.add(path)
        self._changed = max(self._changed, position)
        self._changed_s = self._now_s()

    def _follow(self, path: str, old: Stat | None, new: Stat, position: int) -> _Activity:
        """Updates the activity of a path that has changed."""
        full_path = self._inventory.root / path
        activity = self._activity.get(path)
        tail = _read_tail(full_path, new)
        if activity is None or old is None:
            self._activity[path] = _Activity(position, tail)
            return self._activity[path]
        has_grown = new.inode == old.inode and new.size > old.size
        if has_grown and _read_tail(full_path, old) == activity.tail:
            # A checkpoint grows too, but not after the save that has begun it has ended.
            activity.is_log |= self._settled > activity.since
        else:
            activity.since, activity.is_log = position, False
        if self._settled > self._written[path]:
            activity.streak = 1
        elif position > self._written[path]:
            activity.streak += 1
        activity.tail = tail
        return activity

    def _wake_restless(self, settled: int) -> None:
        """Makes a restless file that has come to rest count as changed."""
        for path in [path for path in self._restless if settled > self._written[path]]:
            self._restless.remove(path)
            self._add_change(path, self._written[path])

    def _find_settled(self, progress: MachineProgress) -> int:
        """Returns the position before which all saves are known to have ended."""
        settled = progress.settled
        if self._pending and settled > self._settled and self._has_open_files(progress):
            settled = self._settled
        if settled >= progress.earliest:
            self._active_s = self._now_s()
        elif self._now_s() - self._active_s > QUIET_S:
            settled = progress.earliest
        return max(settled, self._settled)

    def _has_open_files(self, progress: MachineProgress) -> bool:
        """Returns whether a process that a rank has started, such as `cp`, is writing a change."""
        # A file that was begun before the first step is no checkpoint.
        paths = {
            str(self._inventory.root / path)
            for path in self._pending & self._activity.keys()
            if self._activity[path].since and not self._is_log(path)
        }
        for rank in progress.ranks if paths else ():
            with contextlib.suppress(psutil.Error):
                process = psutil.Process(rank.pid)
                inherited = {file.path for file in process.open_files()}
                for child in process.children(recursive=True):
                    if paths & {file.path for file in child.open_files()} - inherited:
                        return True
        return False

    def _take(self, span: Span, min_checkpoint_bytes: int, on_block: Callable[[], None]) -> None:
        logs = set(filter(self._is_log, self._activity))
        changed_bytes = sum(
            self._seen[path].size for path in self._pending - logs if path in self._seen
        )
        self.checkpoint_bytes = max(self.checkpoint_bytes, changed_bytes)
        try:
            listing = self._inventory.copy_in(
                {path: self._seen[path] for path in self._written},
                written=lambda path: self._start._replace(position=self._written[path] + 1),
                growing=logs | self._restless,
                on_block=on_block,
                reserve_bytes=self.checkpoint_bytes,  # the program's next save must fit too
            )
        except FileChangedError:
            return  # the next scan finds the change
        written = {path: (entry, self._written[path]) for path, entry in listing.items()}
        self.snapshots[span.first] = Changes(written, dict(self._removed))
        self.span = span
        if changed_bytes >= max(1, min_checkpoint_bytes):
            self.saved = self._changed
        self._pending.clear()
        self._has_longer_logs = False
        self._copied_s = self._now_s()
        for path in self._inventory.known.keys() - self._seen.keys():
            del self._inventory.known[path]


def _read_tail(path: Path, status: Stat) -> bytes:
    """Returns the last bytes that a file had when it had this `Stat`, if it has only grown."""
    if status.kind != "file":
        return b""
    try:
        with open(path, "rb") as file:
            file.seek(max(0, status.size - TAIL_BYTES))
            return file.read(min(status.size, TAIL_BYTES))
    except OSError:
        return os.urandom(8)  # which is equal to no other tail
