"""Injects planned faults into the processes and links of a real run, and records them.

The supervisor kills, suspends and starts ranks and partitions the network. It follows the run in
progress.jsonl, which is written every second, so these faults are up to a second late. A rank
injects NaN into its own parameters at a step boundary. Each fault is appended to logs/faults.jsonl
immediately, because its rank may not survive the run.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterable
from pathlib import Path

import torch
from torch import nn

from lasgd.emulation.cluster.faults import Fault, FaultPlan
from lasgd.emulation.network_namespaces import ShapedNetwork
from lasgd.launcher.processes.supervisor import ProcessSupervisor
from lasgd.library.common.errors import ConfigurationError, LasgdError, format_count
from lasgd.library.core.rank_counters import RankCounters
from lasgd.library.run_folder.progress import PROGRESS_FILE, read_progress
from lasgd.library.run_folder.records import FaultRecord
from lasgd.library.run_folder.step_log import StepLog, remove_step_logs
from lasgd.library.system import signals

FAULT_LOG = Path("logs") / "faults.jsonl"

PROGRESS_LAG_S = 2.0
"""The time within which progress.jsonl reflects the loss of a rank."""


def log_fault(out: Path, record: FaultRecord) -> None:
    """Appends a record to the run's fault log."""
    # One unbuffered write keeps the lines of concurrent processes from being mixed.
    with open(out / FAULT_LOG, "ab", buffering=0) as log:
        log.write((record.model_dump_json() + "\n").encode())


def read_fault_records(faults: FaultPlan, out: Path) -> list[FaultRecord]:
    """Reads the fault log of the run folder `out` and returns one record for each planned fault."""
    lines = []
    if (out / FAULT_LOG).exists():
        lines = (out / FAULT_LOG).read_text(encoding="utf-8").splitlines()
    return match_fault_records(faults, map(FaultRecord.model_validate_json, lines))


def match_fault_records(faults: FaultPlan, records: Iterable[FaultRecord]) -> list[FaultRecord]:
    """Returns one record for each planned fault, in plan order.

    Faults without a record are reported as never due.
    """
    by_fault: dict[str, list[FaultRecord]] = {}
    for record in records:
        by_fault.setdefault(record.fault, []).append(record)
    reason = "the run ended before it was due"
    if faults.keep:
        reason += f", or before it would have left {format_count(faults.keep, 'rank')}"
    matched = []
    for name in map(str, faults.planned):
        # A plan may list the same fault twice, so each record is used only once.
        if by_fault.get(name):
            matched.append(by_fault[name].pop(0))
        else:
            matched.append(FaultRecord(fault=name, why_not=reason))
    return matched


def missed_faults_error(records: Iterable[FaultRecord]) -> LasgdError | None:
    """Returns an error that says which faults were not injected and why, or None if all were."""
    missing = [
        f"{record.fault} ({record.why_not})" for record in records if record.happened_s is None
    ]
    if not missing:
        return None
    return LasgdError(f"--faults: some faults were not injected: {', '.join(missing)}.")


def clear_fault_logs(out: Path) -> None:
    """Deletes the fault and step logs that an earlier run has left in the run folder `out`."""
    (out / FAULT_LOG).unlink(missing_ok=True)
    remove_step_logs(out)


class FaultInjector:
    """Injects a plan's `kill`, `hang`, `cut` and `join` faults. The supervisor calls `poll`."""

    def __init__(
        self,
        faults: FaultPlan,
        out: Path,
        supervisor: ProcessSupervisor,
        network: ShapedNetwork | None,
        start_rank: Callable[[], int | None] | None = None,
    ):
        """`start_rank` starts an extra rank and returns its number, or None if too late.

        Without it, joins fail.
        """
        self._faults = faults
        self._pending = [fault for fault in faults.planned if fault.kind != "nan"]
        self._out = out
        self._supervisor = supervisor
        self._network = network
        self._start_rank = start_rank
        # The hangs and cuts in progress, with the times at which they end.
        self._active: list[tuple[float, Fault]] = []
        self._members: set[int] = set()  # according to progress.jsonl
        self._written_s = 0.0  # when its last line was written
        # By rank, the time until which progress.jsonl may list it although a fault has removed it.
        self._stale_until_s: dict[int, float] = {}
        self._mtime_ns = 0  # of progress.jsonl at the last read
        self._round = 0
        self._start_s: float | None = None  # wall-clock time of the first local step

    def poll(self) -> None:
        """Injects the faults that are due, and ends expired hangs and network partitions.

        Does not block.
        """
        now_s = time.time()
        self._end_expired_faults(now_s)
        if not self._pending:
            return
        self._read_progress()
        if self._start_s is None:
            return
        elapsed_s = now_s - self._start_s
        due = [fault for fault in self._pending if fault.at.is_due(self._round, elapsed_s)]
        for fault in due:
            if self._must_postpone(fault):
                # Later faults wait too, or a rank might join before the one it replaces is killed.
                break
            self._pending.remove(fault)
            why_not = self._inject(fault, now_s)
            happened_s = round(elapsed_s, 3) if why_not is None else None
            record = FaultRecord(
                fault=str(fault), happened_s=happened_s, round=self._round, why_not=why_not
            )
            log_fault(self._out, record)

    def _end_expired_faults(self, now_s: float) -> None:
        expired = [(end_s, fault) for end_s, fault in self._active if end_s <= now_s]
        for end_s, fault in expired:
            self._active.remove((end_s, fault))
            if fault.rank is not None:
                self._supervisor.signal_rank(fault.rank, signals.SIGCONT)
            elif self._network is not None:
                self._network.heal(fault.sides)

    def _must_postpone(self, fault: Fault) -> bool:
        # A rank that a fault has hit counts only once a later line of progress.jsonl lists it.
        members = {
            rank for rank in self._members if self._written_s >= self._stale_until_s.get(rank, 0.0)
        }
        if not self._faults.must_postpone(fault, members):
            return False
        # Waiting does not help if a target rank has exited. Signal 0 only tests for that.
        return all(self._supervisor.signal_rank(rank, 0) for rank in fault.lost)

    def _read_progress(self) -> None:
        try:
            mtime_ns = (self._out / PROGRESS_FILE).stat().st_mtime_ns
        except FileNotFoundError:
            return
        if mtime_ns == self._mtime_ns:
            return
        self._mtime_ns = mtime_ns
        lines = read_progress(self._out)
        if not lines or "at" not in lines[-1]:
            return
        latest = lines[-1]
        self._round = latest["rounds"]
        self._written_s = latest["at"]
        self._start_s = self._written_s - latest["elapsed_s"]
        self._members = set(latest.get("ranks", {}).get("rank", ()))

    def _inject(self, fault: Fault, now_s: float) -> str | None:
        """Injects one fault into the running job.

        Returns None on success, or the reason why it was impossible.
        """
        rank = fault.rank
        until_s = now_s + (fault.duration_s or 0.0)
        if fault.kind == "join":
            if self._start_rank is None:
                return "the run does not accept joining ranks"
            if self._start_rank() is None:
                return "it was too late to join"
        elif fault.kind == "cut":
            if self._network is None:
                return "the links are not emulated"
            try:
                self._network.cut(fault.sides)
            except ConfigurationError as error:
                return str(error)
        elif rank is not None:
            signum = signals.SIGKILL if fault.kind == "kill" else signals.SIGSTOP
            if not self._supervisor.signal_rank(rank, signum):
                return f"rank {rank} was not running"
        if fault.duration_s is not None:
            self._active.append((until_s, fault))
        stale_until_s = math.inf if fault.kind == "kill" else until_s + PROGRESS_LAG_S
        self._stale_until_s |= dict.fromkeys(fault.lost, stale_until_s)
        return None


class RankFaultInjector:
    """Injects a rank's `nan` faults on its training thread, and logs its steps for chaos tests."""

    def __init__(self, faults: FaultPlan, rank: int, out: Path):
        self._pending = [
            fault for fault in faults.planned if fault.kind == "nan" and fault.rank == rank
        ]
        self._out = out
        self._steps = StepLog(out, rank)

    @torch.no_grad()
    def at_boundary(self, model: nn.Module, round_: int, counters: RankCounters) -> None:
        """Logs the completed step, and fills the parameters with NaN if such a fault is due."""
        self._steps.add(counters.samples, round_)
        due = [fault for fault in self._pending if fault.at.is_due(round_, counters.elapsed_s)]
        for fault in due:
            self._pending.remove(fault)
            for parameter in model.parameters():
                parameter.fill_(float("nan"))
            log_fault(
                self._out,
                FaultRecord(
                    fault=str(fault), happened_s=round(counters.elapsed_s, 3), round=round_
                ),
            )
