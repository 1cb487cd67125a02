"""The first machine's choice of the versions that all machines copy. It performs no I/O.

A version needs a position at which the files of every machine were at rest. It consists of the
listing with which the start has begun, and of each machine's snapshot at that position.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from msgspec import Struct

from lasgd.launcher.sync.inventory import Version
from lasgd.launcher.sync.listings import Changes, Listing, merge
from lasgd.launcher.sync.snapshots import Span
from lasgd.network.messaging.protocol import Count, Label

MAX_WAITING_SNAPSHOTS = 4
"""A machine keeps this many snapshots for which the other machines have none yet."""


class Report(Struct, frozen=True):
    """What a machine tells the first machine whenever it changes."""

    span: Span = Span(0, 0)
    snapshot: Changes | None = None
    """Only in the first report with this `span.first`."""
    held: Label = ""
    """The digest of the latest target of which the machine has all files."""
    is_full: bool = False
    """Whether the machine cannot store the target."""
    has_ended: bool = False
    """Whether the machine's ranks have exited, so that no further snapshot follows."""
    is_leaving: bool = False


class Plan(Struct, frozen=True):
    """What the first machine tells a machine whenever it changes."""

    target: Version | None = None
    """The version to fetch. It stays until all have it, so a slow link completes some version."""
    sources: list[Count] = []
    """The machines from which to fetch it, in this order."""
    judged: Count = 0
    needed: Sequence[Count] = (0,)
    """Of the machine's snapshots up to `judged`, those that it must keep."""
    is_sealed: bool = False
    """Whether all ranks have exited, so that `target` is the last version."""
    is_done: bool = False
    """Whether all machines that stay have that last version."""


@dataclass
class _Machine:
    report: Report = field(default_factory=Report)
    spans: dict[int, Span] = field(default_factory=lambda: {0: Span(0, 0)})
    snapshots: dict[int, Changes] = field(default_factory=lambda: {0: Changes()})

    def find(self, position: int) -> int | None:
        """Returns the key of the snapshot that is valid at `position`."""
        spans = self.spans.values()
        return next((span.first for span in spans if span.first <= position <= span.last), None)


class VersionChooser:
    """Turns the reports of all machines into their plans."""

    def __init__(self, machines: int, base: Listing, store: Callable[[int, Listing], Version]):
        """`store` stores the listing of a position, and may raise OSError."""
        self.newest: Version | None = None
        self.newest_listing: Listing = {}
        self._target: Version | None = None
        self._base = base
        self._store = store
        self._machines = [_Machine() for _ in range(machines)]

    def add(self, index: int, report: Report) -> None:
        """Records the report of a machine."""
        machine = self._machines[index]
        machine.report = report
        if report.snapshot is not None:
            machine.snapshots[report.span.first] = report.snapshot
        if report.span.first in machine.snapshots:
            machine.spans[report.span.first] = report.span

    def choose(self) -> list[Plan]:
        """Returns the plan of each machine."""
        reports = [machine.report for machine in self._machines]
        is_sealed = all(report.has_ended for report in reports)
        if is_sealed or self._is_held(reports):
            self._target = self.newest
        is_done = is_sealed and self._is_held(reports)
        return [
            Plan(
                self._target,
                _choose_sources(index, reports, is_sealed),
                machine.report.span.first,
                self._prune(machine),
                is_sealed,
                is_done,
            )
            for index, machine in enumerate(self._machines)
        ]

    def _is_held(self, reports: Sequence[Report]) -> bool:
        if self._target is None:
            return True
        digest = self._target.digest
        return all(each.held == digest or each.is_full or each.is_leaving for each in reports)

    def find_newest(self) -> None:
        """Makes a new version if the reports allow one. Raises OSError."""
        # Spans that overlap all contain the latest of their beginnings.
        known = self.newest.moment.position if self.newest else 0
        positions = {
            first for machine in self._machines for first in machine.spans if first > known
        }
        for position in sorted(positions, reverse=True):
            keys = [machine.find(position) for machine in self._machines]
            pairs = zip(self._machines, keys, strict=True)
            changes = [machine.snapshots[key] for machine, key in pairs if key is not None]
            if len(changes) == len(self._machines):
                listing = merge(self._base, changes)
                self.newest = self._store(position, listing)
                self.newest_listing = listing
                return

    def _prune(self, machine: _Machine) -> list[int]:
        """Forgets the snapshots that no version can need any more, and returns the others."""
        positions = [each.moment.position for each in (self._target, self.newest) if each]
        waiting = [key for key in machine.spans if key > max(positions, default=0)]
        needed = {*waiting[-MAX_WAITING_SNAPSHOTS:], *map(machine.find, positions or [0])}
        for key in machine.spans.keys() - needed:
            del machine.spans[key], machine.snapshots[key]
        return list(machine.spans)


def _choose_sources(index: int, reports: Sequence[Report], is_sealed: bool) -> list[int]:
    preceding = [(index - distance) % len(reports) for distance in range(1, len(reports))]
    if is_sealed:  # a machine that leaves may vanish at any moment
        return sorted(preceding, key=lambda other: not reports[other].is_leaving)
    # In a ring, each link carries each file once, and the second copy is the first to be complete.
    sources = []
    for other in preceding:
        sources.append(other)
        if not reports[other].is_full:
            break
    return sources
