"""The first machine's choice of the versions that all machines copy. It performs no I/O.

A version needs a position at which the files of every machine were at rest. It consists of its
parent, and of what each machine's snapshot at that position has changed.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from lasgd.launcher.sync.commits import Changes, Commit, Merger, Version
from lasgd.launcher.sync.listings import Digest, check_listing
from lasgd.launcher.sync.snapshots import Span
from lasgd.network.messaging.protocol import Count

MAX_WAITING_SNAPSHOTS = 4
"""A machine keeps this many snapshots for which the other machines have none yet."""
END_POSITION = 2**48
"""This plus the position at which the ranks have stopped is the position of the last snapshot."""


class Report(Struct, frozen=True):
    """What a machine tells the first machine whenever it changes."""

    span: Span = Span(0, 0)
    snapshot: Changes | None = None
    """Only in the first report with this `span.first`."""
    held: Version = Version()
    """The latest version of which the machine has all files."""
    is_full: bool = False
    """Whether the machine cannot store the target."""
    has_ended: bool = False
    """Whether the machine's ranks have exited, so that no further snapshot follows."""
    is_leaving: bool = False


class Plan(Struct, frozen=True):
    """What the first machine tells a machine whenever it changes."""

    target: Version = Version()
    """The version to fetch. It stays until all have it, so a slow link completes some version."""
    copies: Count = 0
    """How many machines have it."""
    sources: list[Count] = []
    """The machines from which to fetch it, in this order."""
    judged: Count = 0
    needed: Sequence[Count] = (0,)
    """Of the machine's snapshots up to `judged`, those that it must keep."""
    moved: Sequence[Digest] = ()
    """The objects to keep besides, because a rename has taken them out of their snapshots."""
    is_sealed: bool = False
    """Whether all ranks have exited, so that `target` is the last version."""
    is_done: bool = False
    """Whether all machines that stay have that last version."""
    is_result: bool = False
    """Whether that version has the files that all ranks have left at their exit."""


class _Choice(NamedTuple):
    version: Version
    position: int
    moved: list[str]


@dataclass
class _Machine:
    report: Report
    spans: dict[int, Span] = field(default_factory=lambda: {0: Span(0, 0)})
    snapshots: dict[int, Changes] = field(default_factory=lambda: {0: Changes()})

    def find(self, position: int) -> int | None:
        """Returns the key of the snapshot that is valid at `position`."""
        spans = self.spans.values()
        return next((span.first for span in spans if span.first <= position <= span.last), None)


class VersionChooser:
    """Turns the reports of all machines into their plans."""

    def __init__(self, machines: int, base: Commit, offer: Callable[[Commit], None]):
        """`offer` lets the other machines fetch a new version, and may raise OSError."""
        self.newest = base
        self._newest = self._target = _Choice(base.version, 0, [])
        self._base = base
        self._offer = offer
        self._merger = Merger(base.manifest, machines)
        self._machines = [_Machine(Report(held=base.version)) for _ in range(machines)]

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
            self._target = self._newest
        common = Plan(
            self._target.version,
            copies=sum(report.held >= self._target.version for report in reports),
            moved=self._target.moved + self._newest.moved,
            is_sealed=is_sealed,
            is_done=is_sealed and self._is_held(reports),
            is_result=self._target.position >= END_POSITION,
        )
        return [
            replace(
                common,
                sources=_choose_sources(index, reports, is_sealed),
                judged=machine.report.span.first,
                needed=self._prune(machine),
            )
            for index, machine in enumerate(self._machines)
        ]

    def _is_held(self, reports: Sequence[Report]) -> bool:
        # If all machines leave, each of them may be the one that comes back.
        staying = [each for each in reports if not each.is_leaving] or reports
        return all(each.held >= self._target.version or each.is_full for each in staying)

    def find_newest(self) -> None:
        """Makes a new version if the reports allow one. Raises OSError and LasgdError."""
        # Spans that overlap all contain the latest of their beginnings.
        known = self._newest.position
        positions = {
            first for machine in self._machines for first in machine.spans if first > known
        }
        # No position is skipped, because a later one may lack the files of a renamed folder.
        for position in sorted(positions):
            keys = [machine.find(position) for machine in self._machines]
            pairs = zip(self._machines, keys, strict=True)
            snapshots = [machine.snapshots[key] for machine, key in pairs if key is not None]
            if len(snapshots) == len(self._machines):
                self._add_version(position, snapshots)

    def _add_version(self, position: int, snapshots: Sequence[Changes]) -> None:
        listing = self._merger.merge(snapshots)
        check_listing(listing, "a machine")
        steps = self._base.version.steps + max(each.steps for each in snapshots)
        commands = self._base.manifest.commands
        commit = self.newest.create_child(steps, listing, self._merger.deleted, commands)
        self._offer(commit)
        self.newest = commit
        moved = [entry.content for entry, _ in self._merger.moved.values() if entry.kind == "file"]
        self._newest = _Choice(commit.version, position, moved)

    def _prune(self, machine: _Machine) -> list[int]:
        """Forgets the snapshots that no version can need any more, and returns the others."""
        waiting = [key for key in machine.spans if key > self._newest.position]
        needed = {machine.find(self._target.position), machine.find(self._newest.position)}
        needed.update(waiting[-MAX_WAITING_SNAPSHOTS:])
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
