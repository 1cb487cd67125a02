"""The first machine's service, which starts each attempt of a DDP program and decides its outcome.

An agent repeats "join" until it gets an `Assignment`, and then "report" until it gets an `Outcome`.
An attempt succeeds when all machines have succeeded, and fails with the first failure.

The rendezvous also checks that all machines run the same command. It compares digests of the
command's parts, so values such as access tokens are never sent.
"""

from __future__ import annotations

import hashlib
import os
import re
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, NamedTuple

from msgspec import Meta

from lasgd.common.errors import LasgdError, escape_controls
from lasgd.common.protocol import (
    MAX_TEXT_LENGTH,
    Address,
    Count,
    Label,
    RandomId,
    Seconds,
    check_protocol,
    decode,
    decode_text,
    encode,
)
from lasgd.communication.network.key_value_service import ReplyCallback, RequestRejected
from lasgd.core.agreement.timeouts import POLL_INTERVAL_S
from lasgd.system.terminal import portable_path

SOURCE_SUFFIXES = (".json", ".py", ".sh", ".toml", ".yaml", ".yml")
MAX_SOURCE_BYTES = 2**20
"""A source file up to this size is compared by its content, so its folder may differ between
machines. A larger file counts as data, and is compared by its path."""

_OPTION = re.compile(r"(--[\w.-]+|-[A-Za-z])=?(.*)", re.DOTALL)
_ASSIGNMENT = re.compile(r"([\w.+/]+)=(.+)", re.DOTALL)  # as in Hydra


def digest_parts(words: Sequence[str], is_module: bool) -> dict[str, str]:
    """Returns a digest for each option of a command, and for each of its other words."""
    parts: dict[str, list[bytes]] = {}
    option = "-m" if is_module else ""
    expects_value = is_module
    for index, word in enumerate(words):
        name = option or f"argument {index}"
        match = _OPTION.fullmatch(word)
        if not match and not expects_value:
            match = _ASSIGNMENT.fullmatch(word)
        value = word
        if match:
            option, value = match.groups()
            name = option
        elif not option and word.endswith((".py", ".sh")):
            name = f"the script {Path(word).name}"
        elif not option and index == 0:  # systems differ in /usr/bin/python3 and python.exe
            name = "the program"
            value = re.sub(r"^python[\d.]*", "python", Path(word).stem)
        expects_value = not value
        values = parts.setdefault(escape_controls(name), [])
        if value:
            values.append(_content(value, is_module=name == "-m"))
    return {name: hashlib.sha256(b"\0".join(each)).hexdigest()[:16] for name, each in parts.items()}


def _content(value: str, is_module: bool) -> bytes:
    path = value.replace(".", "/") + ".py" if is_module else value
    is_source = path.endswith(SOURCE_SUFFIXES) and os.path.isfile(path)
    if is_source and os.path.getsize(path) <= MAX_SOURCE_BYTES:
        return Path(path).read_bytes().replace(b"\r\n", b"\n")
    return os.fsencode(portable_path(value))


def find_differences(first: Mapping[str, str], second: Mapping[str, str]) -> list[str]:
    """Returns the names of the parts that differ between two results of `digest_parts`."""
    return [name for name in {**first, **second} if first.get(name) != second.get(name)]


MAX_MACHINES = 1024
MAX_LOCAL_RANKS = 256
LINGER_S = 3.0
"""After a failure, the server stays this long for the machines that have not learned of it."""
REFUSED = 2
"""The exit code for a mistake in the command or the program."""

DEFAULT_TIMEOUT_S = 1800.0
"""PyTorch's default timeout, which applies until the program has created its process group."""
OUTAGE_S = 60.0
"""How long a machine whose ranks have ended waits for the network to return."""

LocalRanks = Annotated[int, Meta(ge=1, le=MAX_LOCAL_RANKS)]


class RunSettings(NamedTuple):
    """The settings that the first machine decides for all machines."""

    machines: Count
    max_restarts: Count
    timeout_s: Seconds | None
    """The user's timeout. Without one, each agent reports that of its program."""


class Machine(NamedTuple):
    """An agent's request to join. The first fields give the machines a stable order."""

    position: Count
    """The machine's sort position, which is 0 for the machine of rank 0."""
    name: Label
    place: Label
    """A digest of the machine's address and working directory."""
    agent_id: RandomId
    """The agent's random ID, which is new in every attempt."""
    ranks: LocalRanks
    address: Address
    """The address at which the machine could host PyTorch's own store."""
    command: dict[str, Label]
    """The digests of the parts of the machine's command, from `digest_parts`."""
    keeps_backend: bool
    allows_differences: bool


class Outcome(NamedTuple):
    """How an attempt has ended or, in an agent's report, how its machine's ranks have ended."""

    exit_code: Annotated[int, Meta(ge=0, le=255)] = 0
    message: str = ""
    restarts: bool = False
    """Whether another attempt follows. In an agent's report, whether a restart might help."""


_Report = tuple[RandomId, Outcome | None, Seconds]


class Assignment(NamedTuple):
    """A machine's place in an attempt."""

    settings: RunSettings
    run_id: RandomId
    attempt: Count
    ranks: Annotated[dict[str, LocalRanks], Meta(max_length=MAX_MACHINES)]
    """The number of ranks of each machine, by a unique name and in rank order."""
    name: str
    master_address: Address
    outcome: Outcome | None
    """The outcome of the attempt if it is already decided, in which case no rank is started."""


@dataclass
class _Attempt:
    number: int
    timeout_s: float
    names: dict[str, str] = field(default_factory=dict)  # by agent ID, like the other fields
    machines: dict[str, Machine] = field(default_factory=dict)
    heard_s: dict[str, float] = field(default_factory=dict)  # until the agent reports its outcome
    informed: set[str] = field(default_factory=set)
    outcome: Outcome | None = None


class Rendezvous:
    """Starts each attempt once all machines have joined, and decides its outcome.

    It runs on the store server's thread. Other threads may use the members that are not part of
    `StoreService`.
    """

    operations: Collection[str] = ("join ddp", "report ddp")

    def __init__(self, settings: RunSettings, now_s: Callable[[], float] = time.perf_counter):
        self.settings = settings
        self._now_s = now_s
        self._run_id = os.urandom(8).hex()
        self._current = _Attempt(0, settings.timeout_s or DEFAULT_TIMEOUT_S)
        self._attempts: dict[str, _Attempt | None] = {}  # by agent ID; None while the agent waits
        self._stop: Outcome | None = None

    @property
    def outcome(self) -> Outcome | None:
        """The outcome of the run's last attempt, or None while the run continues."""
        return self._current.outcome

    def stop(self, outcome: Outcome) -> None:
        """Ends the run at the next tick, unless it has ended."""
        self._stop = self._stop or outcome

    def wait_informed(self) -> list[int]:
        """Waits for the machines to learn the `outcome`, and returns the informed positions."""
        attempt = self._current
        # After a success, an outage must not make the other machines report a failure.
        linger_s = (self.settings.timeout_s or OUTAGE_S) if self.outcome == Outcome() else LINGER_S
        deadline_s = time.perf_counter() + linger_s
        while len(attempt.informed) < len(attempt.names) and time.perf_counter() < deadline_s:
            time.sleep(POLL_INTERVAL_S)
        return [attempt.machines[agent].position for agent in attempt.informed.copy()]

    def handle_request(self, operation: str, arguments: list[bytes], reply: ReplyCallback) -> None:
        """Implements `StoreService.handle_request`. The arguments are a version and a message."""
        if len(arguments) != 2:
            raise RequestRejected(f"{operation} takes two arguments")
        try:
            check_protocol(decode_text(arguments[0]), "the joining machine")
            if operation == "join ddp":
                result = self._join(decode(arguments[1], "an agent", operation, schema=Machine))
            else:
                result = self._record(*decode(arguments[1], "an agent", operation, schema=_Report))
        except LasgdError as error:
            raise RequestRejected(str(error)) from error
        reply([encode(result)])

    def tick(self, now_s: float) -> None:
        """Ends the attempt if it was stopped, or if a machine is silent."""
        attempt = self._current
        if self._stop:
            self._decide(attempt, self._stop)
        for agent, heard_s in attempt.heard_s.items():
            if now_s - heard_s > attempt.timeout_s:
                self._decide(attempt, silence(attempt.names[agent], attempt.timeout_s))

    def _join(self, machine: Machine) -> Assignment | None:
        agent = machine.agent_id
        if not (self._current.names or self.outcome or self._attempts.get(agent)):
            self._add(self._current, machine)
        attempt = self._attempts.get(agent)
        if attempt is None:
            return None
        ranks = {name: attempt.machines[each].ranks for each, name in attempt.names.items()}
        return Assignment(
            self.settings,
            self._run_id,
            attempt.number,
            ranks,
            attempt.names[agent],
            min(attempt.machines.values()).address,
            self._record(agent, None, attempt.timeout_s),
        )

    def _add(self, attempt: _Attempt, machine: Machine) -> None:
        if machine.agent_id not in self._attempts:
            self._attempts[machine.agent_id] = None
            # Some waiting agents may have given up. The remaining ones will ask again.
            attempt.machines.clear()
        attempt.machines[machine.agent_id] = machine
        machines = sorted(attempt.machines.values())[: self.settings.machines]
        if len(machines) < self.settings.machines or machines[0].position != 0:
            return
        for index, each in enumerate(machines):
            is_taken = each.name in attempt.names.values()
            attempt.names[each.agent_id] = f"{each.name}#{index + 1}" if is_taken else each.name
            attempt.heard_s[each.agent_id] = self._now_s()
            self._attempts[each.agent_id] = attempt
            if problem := _compare(machines[0], each):
                names = f"{machines[0].name} and {attempt.names[each.agent_id]}"
                self._decide(attempt, Outcome(REFUSED, f"{names} differ in {problem}"))

    def _record(self, agent: str, own: Outcome | None, timeout_s: float) -> Outcome | None:
        attempt = self._attempts.get(agent)
        if attempt is None:
            return Outcome(1, "the first machine has ended this run, and has begun another one")
        attempt.timeout_s = self.settings.timeout_s or timeout_s
        if own is None:
            attempt.heard_s[agent] = self._now_s()
        else:
            attempt.heard_s.pop(agent, None)
            if own.exit_code or not attempt.heard_s:
                self._decide(attempt, own)
        if attempt.outcome:
            attempt.informed.add(agent)
        return attempt.outcome

    def _decide(self, attempt: _Attempt, outcome: Outcome) -> None:
        if attempt.outcome is None:
            restarts = outcome.restarts and attempt.number < self.settings.max_restarts
            if restarts:  # this comes first, so that `outcome` never shows a restart
                self._current = _Attempt(attempt.number + 1, attempt.timeout_s)
            message = outcome.message[:MAX_TEXT_LENGTH]
            attempt.outcome = Outcome(outcome.exit_code, message, restarts)


def silence(name: str, timeout_s: float) -> Outcome:
    """Returns the outcome of an attempt in which the machine `name` has become silent."""
    message = (
        f"{name} has not responded for {timeout_s:g} s, so it is cut off or frozen, or its command "
        "was killed. Check that machine, or raise --timeout"
    )
    return Outcome(1, message, restarts=True)


def _compare(first: Machine, other: Machine) -> str:
    """Describes how the commands of two machines differ, with the remedy, or returns ""."""
    if first.keeps_backend != other.keeps_backend:
        return "--keep-backend. Give it to all machines or to none"
    parts = find_differences(first.command, other.command)
    if not parts or first.allows_differences or other.allows_differences:
        return ""
    return f"{', '.join(parts)}. Use the same values on all machines, or add --allow-differences"
