"""Faults that happen: who brings them about, and what the run's record says of each.

The process that supervises the ranks kills them, lets them stand still, starts one more, and cuts links. It knows how
far the run is from progress.jsonl, which is written every second: so these faults come up to a second after their
moment. A rank whose parameters are to become NaN does that itself, at its first step boundary after the moment.
Each fault is noted in logs/faults.jsonl when it has happened, because a rank that is noted may not live until the end.
"""

from __future__ import annotations

import json
import math
import signal
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

import torch
from torch import nn

from lasgd.core.counters import RankCounters
from lasgd.errors import ConfigurationError, LasgdError, counted
from lasgd.lab.cluster.faults import Fault, FaultPlan
from lasgd.lab.emulation.network_namespaces import ShapedNetwork
from lasgd.run_folder.progress import PROGRESS_FILE, read_progress
from lasgd.run_folder.records import FaultRecord
from lasgd.run_folder.step_log import StepLog, remove_step_logs

LOG = Path("logs") / "faults.jsonl"

NOTICED_S = 2.0
"""Seconds after which progress.jsonl no longer lists a rank that was away."""


class Ranks(Protocol):
    """Who supervises the ranks: lasgd.processes.supervisor.Supervisor."""

    def signal_rank(self, rank: int, signum: int) -> bool:
        """Sends a signal to all processes of a rank. Returns False if it does not run."""
        ...


def note_fault(out: Path, record: FaultRecord) -> None:
    """Adds a line to the log. One write, so that lines of several processes stay whole."""
    with open(out / LOG, "ab", buffering=0) as log:
        log.write((record.model_dump_json() + "\n").encode())


def read_fault_records(faults: FaultPlan, out: Path) -> list[FaultRecord]:
    """A record for every fault of the plan, from the log; `why_not` says so if the run ended before its moment."""
    noted: dict[str, list[FaultRecord]] = {}
    log = out / LOG
    for line in log.read_text(encoding="utf-8").splitlines() if log.exists() else ():
        record = FaultRecord.model_validate(json.loads(line))
        noted.setdefault(record.fault, []).append(record)
    ended = "the run ended before its moment"
    if faults.keep:
        ended += f", or before it would have left {counted(faults.keep, 'rank')}"
    return [
        noted[str(fault)].pop(0) if noted.get(str(fault)) else FaultRecord(fault=str(fault), why_not=ended)
        for fault in faults.planned
    ]


def missed_faults_error(records: Iterable[FaultRecord]) -> LasgdError | None:
    """The error that names the faults that did not happen, and why; None if all have."""
    missing = [f"{record.fault} ({record.why_not})" for record in records if record.happened_s is None]
    return LasgdError(f"--faults: not everything has happened: {', '.join(missing)}.") if missing else None


def clear_fault_logs(out: Path) -> None:
    """Removes what an earlier run in this folder has noted."""
    (out / LOG).unlink(missing_ok=True)
    remove_step_logs(out)


@dataclass(frozen=True)
class _Lasting:
    """Something that ends by itself."""

    until_s: float
    end: Callable[[], object]


class FaultInjector:
    """Brings about the faults of a plan, but for NaN. `look` is called again and again by the supervisor's thread."""

    def __init__(
        self,
        faults: FaultPlan,
        out: Path,
        ranks: Ranks,
        network: ShapedNetwork | None,
        start_rank: Callable[[], int | None] | None = None,
    ):
        """`start_rank` starts one more rank, and returns its number if it can join; None where no rank ever can."""
        self._faults = faults
        self._waiting = [fault for fault in faults.planned if fault.kind != "nan"]
        self._out, self._ranks, self._network, self._start_rank = out, ranks, network, start_rank
        self._lasting: list[_Lasting] = []
        self._members: set[int] = set()  # who takes part, by progress.jsonl
        self._written_s = 0.0  # when that was so
        self._away_until_s: dict[int, float] = {}  # from when on progress.jsonl is to be believed about a rank
        self._read_at = 0  # when progress.jsonl had changed last
        self._round = 0
        self._begun_s: float | None = None  # wall-clock time of the first local step

    def look(self) -> None:
        """Brings about what is due, and ends what has lasted long enough. Never waits."""
        now_s = time.time()
        for lasting in [lasting for lasting in self._lasting if lasting.until_s <= now_s]:
            self._lasting.remove(lasting)
            lasting.end()
        if not self._waiting:
            return
        self._read_progress()
        if self._begun_s is None:
            return
        elapsed_s = now_s - self._begun_s
        for fault in [fault for fault in self._waiting if fault.at.has_come(self._round, elapsed_s)]:
            if self._has_to_wait(fault):
                break  # and so do those after it, or a rank might join before another one's death makes room
            self._waiting.remove(fault)
            why_not = self._inject(fault, now_s)
            happened_s = round(elapsed_s, 3) if why_not is None else None
            note_fault(
                self._out, FaultRecord(fault=str(fault), happened_s=happened_s, round=self._round, why_not=why_not)
            )

    def _has_to_wait(self, fault: Fault) -> bool:
        there = {rank for rank in self._members if self._written_s >= self._away_until_s.get(rank, 0.0)}
        # If a rank that it befalls has ended, waiting does not help.
        return self._faults.has_to_wait(fault, there) and all(self._ranks.signal_rank(rank, 0) for rank in fault.lost)

    def _read_progress(self) -> None:
        try:
            changed = (self._out / PROGRESS_FILE).stat().st_mtime_ns
        except FileNotFoundError:
            return
        if changed == self._read_at:
            return
        self._read_at = changed
        lines = read_progress(self._out)
        if lines and "at" in lines[-1]:
            self._round, self._written_s = lines[-1]["rounds"], lines[-1]["at"]
            self._begun_s = self._written_s - lines[-1]["elapsed_s"]
            self._members = set(lines[-1].get("ranks", {}).get("rank", ()))

    def _inject(self, fault: Fault, now_s: float) -> str | None:
        """Why it could not happen; None if it has."""
        rank, until_s = fault.rank, now_s + (fault.lasts_s or 0.0)
        if fault.kind == "join":
            if self._start_rank is None:
                return "the run takes in no ranks"
            if self._start_rank() is None:
                return "nobody could join any more"
        elif fault.kind == "cut":
            if self._network is None:
                return "the links are not emulated"
            try:
                self._network.cut(fault.sides)
            except ConfigurationError as error:
                return str(error)
            network, sides = self._network, fault.sides
            self._lasting.append(_Lasting(until_s, lambda: network.heal(sides)))
        elif rank is not None:
            if not self._ranks.signal_rank(rank, signal.SIGKILL if fault.kind == "kill" else signal.SIGSTOP):
                return f"rank {rank} did not run"
            if fault.kind == "hang":
                self._lasting.append(_Lasting(until_s, lambda: self._ranks.signal_rank(rank, signal.SIGCONT)))
        back_s = math.inf if fault.kind == "kill" else until_s + NOTICED_S
        self._away_until_s |= dict.fromkeys(fault.lost, back_s)
        return None


class RankFaultInjector:
    """A rank of a run with faults, on its own side: it notes its steps, and its parameters become NaN when that is due.

    For its training thread.
    """

    def __init__(self, faults: FaultPlan, rank: int, out: Path):
        self._waiting = [fault for fault in faults.planned if fault.kind == "nan" and fault.rank == rank]
        self._out, self._steps = out, StepLog(out, rank)

    @torch.no_grad()
    def at_boundary(self, model: nn.Module, round_: int, counters: RankCounters) -> None:
        """Notes the step that has been taken, and brings about what is due after `round_` rounds."""
        self._steps.add(counters.samples, round_)
        for fault in [fault for fault in self._waiting if fault.at.has_come(round_, counters.elapsed_s)]:
            self._waiting.remove(fault)
            for parameter in model.parameters():
                parameter.fill_(float("nan"))
            note_fault(self._out, FaultRecord(fault=str(fault), happened_s=round(counters.elapsed_s, 3), round=round_))
