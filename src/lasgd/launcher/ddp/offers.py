"""What the agents of a DDP program and the first machine's registry tell each other.

An agent reports an `Offer` until it gets an `Assignment`, and has a new connection in each attempt.
"""

from __future__ import annotations

from typing import Annotated, NamedTuple

from msgspec import Meta

from lasgd.launcher.control.heartbeat import ExitCode, MachineReport, RunStatus
from lasgd.launcher.control.machine_registry import MAX_MACHINES
from lasgd.launcher.ddp.history import Cause, History
from lasgd.launcher.ddp.placeholders import MAX_PLACEHOLDERS
from lasgd.network.messaging.messenger import Contact
from lasgd.network.messaging.protocol import (
    Address,
    Count,
    Label,
    OptionalAddress,
    PositiveCount,
    RandomId,
    Seconds,
    Text,
)

MAX_LOCAL_RANKS = 256
MAX_SUCCESSORS = 16
"""So many machines are known to all others as possible successors of the first one."""
REFUSED = 2
"""The exit code for a mistake in the command or the program."""

DEFAULT_TIMEOUT_S = 1800.0
"""PyTorch's default timeout, which applies until the program has created its process group."""
RESTART_TIMEOUT_S = 60.0
"""While a restart is possible, a machine counts as lost after this much silence. Most outages that
end by themselves are shorter, and a lost machine keeps all others idle for this long."""

LocalRanks = Annotated[int, Meta(ge=1, le=MAX_LOCAL_RANKS)]
Totals = Annotated[tuple[PositiveCount, ...], Meta(max_length=MAX_PLACEHOLDERS)]


class RunSettings(NamedTuple):
    """The settings that the first machine decides for all machines."""

    machines: Count
    """The number of machines that a start needs."""
    max_restarts: Count
    timeout_s: Seconds | None
    """The user's timeout. Without one, each agent reports that of its program."""
    allows_differences: bool = False
    extra_machines: Count = 0
    """How many further machines a start takes if they are there."""
    admits_machines: bool = True
    """Whether machines can join by an invitation, which they cannot under --hosts."""
    totals: Totals = ()
    """The TOTAL of each placeholder {TOTAL/ranks} in the command."""
    allows_any_world_size: bool = False
    """Whether the user has stated that the program copes with a changing number of ranks."""
    shutdown_timeout_s: Seconds | None = None
    """The user's time between SIGTERM and SIGKILL."""

    @property
    def max_machines(self) -> int:
        """The largest number of machines in a start."""
        return self.machines + self.extra_machines

    def may_restart(self, history: History) -> bool:
        """Returns whether a start that follows `history` may be followed by another one."""
        return history.restarts < self.max_restarts

    def max_silence_s(self, history: History, program_timeout_s: float) -> float:
        """Returns the time after which a machine that does not respond counts as lost."""
        if self.timeout_s:
            return self.timeout_s
        if self.may_restart(history):
            return min(RESTART_TIMEOUT_S, program_timeout_s)
        return program_timeout_s


class Offer(NamedTuple):
    """What a machine would contribute to an attempt."""

    ticket: Label
    """One of `AttemptRegistry.tickets`, or "" on a machine that has joined by invitation."""
    ranks: LocalRanks
    address: Address
    """The address at which the machine could host PyTorch's own store."""
    command: dict[str, Label]
    """The digests of the parts of the machine's command, from `digest_parts`."""
    keeps_backend: bool
    agent: Label = ""
    """A random name that is the same in all attempts of one command."""
    contact: Contact | None = None
    """With --sync, the messenger that copies the machine's files."""
    history: History = History()
    idle_s: Seconds = 0.0
    """The time since the last start in `history` has ended."""
    totals: Totals = ()
    """As in `RunSettings`, for this machine's command."""
    has_saved: bool = False
    """Whether this command has taken part in a start that has got to a checkpoint."""
    checkpoint_steps: Count = 0
    """With --sync, the steps of the newest complete checkpoint that the machine has."""
    successor_address: OptionalAddress = ""
    """Where the machine would serve the registry if the first one were lost."""


class Outcome(NamedTuple):
    """How an attempt has ended, or how the ranks of one machine have ended."""

    exit_code: int = 0
    message: str = ""
    restarts: bool = False
    """Whether another attempt follows. For one machine, whether a restart might help."""
    cause: Cause = "program"
    culprit: Label = ""
    """The `Offer.agent` of the machine that has reported the failure, or that is dropped for it."""


class Assignment(NamedTuple):
    """A machine's place in an attempt."""

    settings: RunSettings
    run_id: RandomId
    history: History
    idle_s: Seconds
    ranks: Annotated[dict[str, LocalRanks], Meta(max_length=MAX_MACHINES)]
    """The number of ranks of each machine, by a unique name and in rank order."""
    contacts: Annotated[dict[str, Contact], Meta(max_length=MAX_MACHINES)]
    """With --sync, the `Offer.contact` of each machine, in the same order."""
    name: str
    master_address: Address

    @property
    def attempt(self) -> int:
        """The number of earlier starts."""
        return self.history.length

    @property
    def may_restart(self) -> bool:
        """Whether a failure of this attempt is followed by another one."""
        return self.settings.may_restart(self.history)

    @property
    def survives_notice(self) -> bool:
        """Whether SIGTERM makes one machine leave, instead of ending the run."""
        return self.may_restart and self.settings.admits_machines


class Positions(NamedTuple):
    """How far the ranks of one machine have got. See processes/progress_file.py."""

    latest: Count = 0
    settled: Count = 0
    saved: Count = 0
    steps: Count = 0


class AttemptReport(MachineReport, frozen=True):
    """The state of a machine in one attempt."""

    operation = "attempt"

    offer: Offer | None = None
    """None once the machine has its assignment."""
    inquiry: Offer | None = None
    """In the place of an offer, from a machine that has lost its registry or serves one itself."""
    timeout_s: Seconds | None = None
    """The timeout of the program's process group, once the machine has started its ranks."""
    positions: Positions = Positions()
    held_at: Count | None = None
    """After a request to stop, a position that no local rank passes by more than one step."""
    exit_code: ExitCode = 0
    restarts: bool = False
    cause: Cause = "program"
    is_peer_error: bool = False
    """Whether the failure is probably the consequence of another one."""

    @property
    def outcome(self) -> Outcome:
        """How the machine's ranks have ended, unless they are running."""
        return Outcome(self.exit_code, self.reason, self.restarts, self.cause)


class AttemptStatus(RunStatus, frozen=True):
    """The status of the attempt in which a machine takes part, or for whose end it waits."""

    assignment: Assignment | None = None
    """Only in the reply to an offer."""
    is_waiting: bool = False
    """In the reply to an offer, whether a running job may admit the machine later."""
    obstacle: Text = ""
    """In the reply to an offer, why the machines that are there cannot start."""
    admits: bool = False
    """Whether the next checkpoint ends the attempt, so that the registry must learn of it soon."""
    saved: Count = 0
    """The position of the latest complete checkpoint."""
    stop_at: Count | None = None
    """The position after which all ranks stop, once all machines have reported `held_at`."""
    restarts: bool = False
    cause: Cause = "program"
    culprit: Label = ""
    accepts: bool = False
    """In the reply to an inquiry, whether this registry has the same job, and continues it."""
    successors: Annotated[tuple[Address, ...], Meta(max_length=MAX_SUCCESSORS)] = ()
    """Where the job may go on if this registry is lost."""

    @property
    def outcome(self) -> Outcome | None:
        """The outcome of the attempt, once it is decided."""
        if self.exit_code is None:
            return None
        return Outcome(self.exit_code, self.summary, self.restarts, self.cause, self.culprit)


def silence(name: str, timeout_s: float) -> Outcome:
    """Returns the outcome of an attempt in which the machine `name` has become silent."""
    message = (
        f"{name} has not responded for {timeout_s:g} s, so it is cut off or frozen, or its command "
        "was killed. Check that machine, or raise --timeout"
    )
    return Outcome(1, message, restarts=True, cause="machine")


def disappearance(name: str) -> Outcome:
    """Returns the outcome of an attempt in which all connections to a machine have closed."""
    message = f"{name} is lost: its command was killed, or its connection was cut"
    return Outcome(1, message, restarts=True, cause="machine")
