"""One attempt of a DDP program, and what the reports of its machines say about it."""

from __future__ import annotations

import math
from dataclasses import dataclass, field

from lasgd.launcher.control.machine_registry import Machine
from lasgd.launcher.ddp.history import History
from lasgd.launcher.ddp.offers import (
    AttemptReport,
    Offer,
    Outcome,
    RunSettings,
    disappearance,
    silence,
)

ROOT_CAUSE_S = 5.0
"""A rank's PeerError decides an attempt only if no other failure is reported within this time."""
STARTUP_S = 60.0
"""For this long, a start without a step has no work to lose. After that, its program may be one
whose steps cannot be seen."""


@dataclass
class Attempt:
    """What the registry knows about one attempt. Only the registry's thread may change it."""

    timeout_s: float  # of the program's process group
    history: History = field(default_factory=History)
    machines: dict[str, Machine[AttemptReport]] = field(default_factory=dict)  # by unique name
    offers: dict[str, Offer] = field(default_factory=dict)  # likewise
    obstacle: str = ""  # why the machines that are there cannot start
    started_s: float = math.inf
    saved: int = 0  # the position of the latest complete checkpoint
    admits_after: int | None = None  # `saved` when a further machine has arrived
    outcome: Outcome | None = None
    decided_s: float = math.inf
    peer_error: tuple[float, Outcome] | None = None  # the first one, and when it has arrived

    @property
    def offers_by_connection(self) -> dict[str, Offer]:
        """The offers of the machines, in rank order."""
        return {self.machines[name].report.connection: each for name, each in self.offers.items()}

    @property
    def stop_at(self) -> int | None:
        """The position after which all ranks stop, once all machines hold theirs."""
        held = [machine.report.held_at for machine in self.machines.values()]
        return None if None in held else max(each or 0 for each in held)

    def is_starting(self, now_s: float) -> bool:
        """Returns whether the attempt has no work to lose yet."""
        has_stepped = any(each.report.positions.latest for each in self.machines.values())
        return not has_stepped and now_s - self.started_s < STARTUP_S

    def update_saved(self) -> None:
        """Notes the latest checkpoint, once all machines have passed it."""
        positions = [machine.report.positions for machine in self.machines.values()]
        saved = max(each.saved for each in positions)
        if all(each.settled > saved for each in positions):
            self.saved = saved

    def find_end(self, settings: RunSettings, now_s: float) -> Outcome | None:
        """Returns the outcome for a lost machine, a PeerError without a cause, or a success."""
        max_silence_s = settings.max_silence_s(self.history, self.timeout_s)
        # Ranks notice a killed machine only once they are connected. Until then, a restart is free.
        is_starting = settings.may_restart(self.history) and self.is_starting(now_s)
        for name, machine in self.machines.items():
            if machine.report.state != "running":
                continue
            if now_s - machine.seen_s > max_silence_s:
                return silence(name, max_silence_s)
            if (self.peer_error or is_starting) and machine.closed_s < math.inf:
                return disappearance(name)
        machines = self.machines.values()
        if self.peer_error is None:
            has_finished = all(each.report.state == "finished" for each in machines)
            return Outcome() if has_finished else None
        reported_s, outcome = self.peer_error
        if now_s <= reported_s + ROOT_CAUSE_S:
            return None
        # If every machine still answers, the ranks have disagreed, and may do so again.
        if all(each.seen_s > reported_s for each in machines):
            return outcome._replace(cause="program")
        return outcome
