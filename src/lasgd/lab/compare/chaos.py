"""The chaos test: trains with injected faults, then without them, and checks what they cost.

OUT/faulty/      the run with faults
OUT/baseline/    a run with the same number of samples and no faults
OUT/chaos.json   the faults, the checks and the settings
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from itertools import pairwise
from pathlib import Path
from typing import Any

from lasgd.emulation.cluster.faults import Fault, FaultPlan, parse_faults
from lasgd.lab.compare.child_run import last_line, run_child
from lasgd.lab.compare.plan import train_command
from lasgd.lab.compare.results import LOG_FILE, read_run_output
from lasgd.library.common.errors import LasgdError
from lasgd.library.common.signals import InterruptCounter
from lasgd.library.run_folder.lock import lock_folder
from lasgd.library.run_folder.progress import read_progress
from lasgd.library.run_folder.records import environment, write_json_atomically
from lasgd.library.run_folder.step_log import StepRecord, read_steps
from lasgd.recipe.settings import TrainSettings

CHAOS_FILE = "chaos.json"
MAX_OVERHEAD_S = 600.0
"""Time that a run may take beyond its training budget, for startup and evaluation."""


@dataclass(frozen=True)
class ChaosLimits:
    """The largest slowdown and accuracy loss that faults may cause in a passing chaos test."""

    gap_s: float = 0.1
    """Maximum time between two local steps of a rank without a fault, in excess of the median step
    time."""
    pause_s: float = 3.0
    """Maximum time without a completed averaging round."""
    points: float = 1.0
    """Maximum loss of top-1 accuracy against the baseline run, in percentage points."""


@dataclass(frozen=True)
class ChaosCheck:
    """One pass/fail criterion of a chaos test, with the observed and the expected value."""

    claim: str
    found: str
    expected: str
    holds: bool


def check_run(
    run: Mapping[str, Any],
    folder: Path,
    baseline: Mapping[str, Any],
    limits: ChaosLimits,
    ranks: int,
) -> list[ChaosCheck]:
    """Checks a run with injected faults against a baseline run and `limits`.

    `run` and `baseline` are the contents of run.json. `folder` and `ranks` are the faulty run's
    folder and initial size.
    """
    steps = read_steps(folder)
    faults = run["faults"]
    return [
        _check_faults_happened(faults),
        _check_members(run, ranks),
        _check_samples(run, steps),
        _check_replicas(run),
        _check_accuracy(run, baseline, limits),
        _check_step_gaps(steps, _hang_intervals(faults, folder), limits),
        _check_round_gaps(steps, limits),
    ]


def _check_faults_happened(faults: Sequence[Mapping[str, Any]]) -> ChaosCheck:
    happened = sum(fault["happened_s"] is not None for fault in faults)
    planned = len(faults)
    return ChaosCheck("faults that happened", str(happened), str(planned), happened == planned)


def _check_members(run: Mapping[str, Any], ranks: int) -> ChaosCheck:
    last_event = {event["rank"]: event["what"] for event in run["members"]}
    members = sorted(rank for rank in map(int, run["counted"]) if last_event.get(rank) != "gone")
    expected = _expected_members(run["faults"], ranks)
    return ChaosCheck("ranks at the end", str(members), str(expected), members == expected)


def _check_replicas(run: Mapping[str, Any]) -> ChaosCheck:
    is_identical = run["replicas_identical"] is True  # None means that they were not compared
    found = "yes" if is_identical else "no"
    return ChaosCheck("replicas identical at the end", found, "yes", is_identical)


def _check_accuracy(
    run: Mapping[str, Any], baseline: Mapping[str, Any], limits: ChaosLimits
) -> ChaosCheck:
    points = 100 * (run["final"]["top1"] - baseline["final"]["top1"])
    return ChaosCheck(
        claim="top-1 against the baseline",
        found=f"{points:+.2f} points",
        expected=f">= -{limits.points:g}",
        holds=points >= -limits.points,
    )


def _check_step_gaps(
    steps: Mapping[int, Sequence[StepRecord]],
    hangs: Sequence[tuple[int, float, float]],
    limits: ChaosLimits,
) -> ChaosCheck:
    step_times = []
    for log in steps.values():
        step_times += [later.at - earlier.at for earlier, later in pairwise(log)]
    limit_s = statistics.median(step_times) + limits.gap_s
    gap_s, rank = max(_step_gaps(steps, hangs), default=(0.0, 0))
    return ChaosCheck(
        claim="longest gap between local steps",
        found=f"{gap_s:.3f} s (rank {rank})",
        expected=f"<= {limit_s:.3f} s",
        holds=gap_s <= limit_s,
    )


def _check_round_gaps(steps: Mapping[int, Sequence[StepRecord]], limits: ChaosLimits) -> ChaosCheck:
    pause_s = longest_round_gap_s(steps)
    return ChaosCheck(
        claim="longest time without average",
        found=f"{pause_s:.2f} s",
        expected=f"<= {limits.pause_s:g} s",
        holds=pause_s <= limits.pause_s,
    )


def _expected_members(faults: Sequence[Mapping[str, Any]], ranks: int) -> list[int]:
    """Returns the ranks that must be members at the end: all that were started and not killed."""
    started = ranks
    killed = set()
    for record in faults:
        if record["happened_s"] is None:
            continue
        fault = parse_faults(record["fault"]).planned[0]
        if fault.kind == "join":
            started += 1
        elif fault.kind == "kill":
            killed.add(fault.rank)
    return [rank for rank in range(started) if rank not in killed]


def longest_round_gap_s(steps: Mapping[int, Sequence[StepRecord]]) -> float:
    """Returns the longest time between two completed rounds, without time waited for a CPU."""
    newest = 0
    ends = []
    for step in sorted(step for log in steps.values() for step in log):
        if step.round > newest:
            newest = step.round
            ends.append(step.at)
    longest_s = 0.0
    # The longest pauses come first. Subtracting CPU waits only shortens a pause, so the search can
    # stop at the first one that is too short to matter.
    for begin_s, end_s in sorted(pairwise(ends), key=lambda pause: pause[0] - pause[1]):
        if end_s - begin_s <= longest_s:
            break
        longest_s = max(longest_s, end_s - begin_s - _max_cpu_wait_s(steps, begin_s, end_s))
    return longest_s


def _max_cpu_wait_s(
    steps: Mapping[int, Sequence[StepRecord]], begin_s: float, end_s: float
) -> float:
    """Returns the longest time that any rank waited for a CPU between `begin_s` and `end_s`."""
    waits_s = []
    for log in steps.values():
        # `cpu_wait_s` is cumulative.
        totals_s = [step.cpu_wait_s for step in log if begin_s <= step.at <= end_s]
        if totals_s:
            waits_s.append(totals_s[-1] - totals_s[0])
    return max(waits_s, default=0.0)


def _check_samples(run: Mapping[str, Any], steps: Mapping[int, Sequence[StepRecord]]) -> ChaosCheck:
    """Checks the run's sample count against the step logs of the ranks.

    Each rank's count must appear in its log, and only steps after its last averaging round may be
    uncounted. Their sum may exceed the run's count, in which a sample that is repeated after a
    fault counts once.
    """
    counts = {int(rank): samples for rank, samples in run["counted"].items()}
    wrong = [
        rank for rank, samples in counts.items() if not _matches_log(samples, steps.get(rank, ()))
    ]
    total = sum(counts.values())
    holds = total >= run["samples"] and not wrong
    detail = f"{total:,}"
    if wrong:
        detail += f"; wrong for ranks {wrong}"
    return ChaosCheck("samples by the ranks' own logs", detail, f">= {run['samples']:,}", holds)


def _matches_log(samples: int, log: Sequence[StepRecord]) -> bool:
    latest = log[-1].round if log else 0
    is_known = samples == 0 or any(step.samples == samples for step in log)
    # Two rounds of slack: a step may overlap a round, and the rank may observe the end of that
    # round later.
    return is_known and all(step.round >= latest - 2 for step in log if step.samples > samples)


def _hang_intervals(
    faults: Sequence[Mapping[str, Any]], folder: Path
) -> list[tuple[int, float, float]]:
    """Returns (rank, start, end) of every injected hang, in wall-clock time."""
    lines = read_progress(folder)
    if not lines:
        return []
    run_start_s = lines[-1]["at"] - lines[-1]["elapsed_s"]
    hangs = []
    for record in faults:
        fault: Fault = parse_faults(record["fault"]).planned[0]
        if fault.kind == "hang" and record["happened_s"] is not None:
            assert fault.rank is not None and fault.duration_s is not None
            start_s = run_start_s + record["happened_s"]
            hangs.append((fault.rank, start_s, start_s + fault.duration_s))
    return hangs


def _step_gaps(
    steps: Mapping[int, Sequence[StepRecord]], hangs: Sequence[tuple[int, float, float]]
) -> Iterator[tuple[float, int]]:
    """Yields (seconds, rank) between consecutive steps, without injected hangs and CPU waits."""
    for rank, log in steps.items():
        own_hangs = [(begin, end) for hung_rank, begin, end in hangs if hung_rank == rank]
        for earlier, later in pairwise(log):
            if any(earlier.at < end and later.at > begin for begin, end in own_hangs):
                continue
            cpu_wait_s = later.cpu_wait_s - earlier.cpu_wait_s
            yield later.at - earlier.at - cpu_wait_s, rank


@dataclass(frozen=True)
class ChaosResult:
    """The outcome of a chaos test: its checks, and whether the user interrupted it."""

    checks: list[ChaosCheck]
    interrupted: bool = False

    @property
    def holds(self) -> bool:
        """Whether the chaos test ran to completion and all checks passed."""
        return not self.interrupted and all(check.holds for check in self.checks)


def run_chaos_test(settings: TrainSettings, limits: ChaosLimits, out: Path) -> ChaosResult:
    """Trains with and without the faults in `settings`, and writes the checks to the folder `out`.

    `settings` must have a time budget. Raises LasgdError if either run fails.
    """
    assert settings.seconds is not None
    interrupts = InterruptCounter()
    limit_s = settings.seconds + MAX_OVERHEAD_S
    with lock_folder(out), interrupts.install():
        run = _train(settings, out / "faulty", interrupts, limit_s)
        if run is None:
            return ChaosResult([], interrupted=True)
        values = settings.model_dump(exclude_unset=True)
        values |= {"samples": run["samples"], "seconds": None, "faults": FaultPlan()}
        baseline_settings = TrainSettings.model_validate(values)
        # The same time limit suffices, because the baseline loses no ranks.
        baseline = _train(baseline_settings, out / "baseline", interrupts, limit_s)
        if baseline is None:
            return ChaosResult([], interrupted=True)
    result = ChaosResult(check_run(run, out / "faulty", baseline, limits, settings.world_size))
    report = {
        "holds": result.holds,
        "checks": [asdict(check) for check in result.checks],
        "faults": run["faults"],
        "bars": asdict(limits),
        "top1": {"faulty": run["final"]["top1"], "baseline": baseline["final"]["top1"]},
        "settings": settings.model_dump(mode="json"),
        "environment": environment(),
        "at": time.time(),
    }
    write_json_atomically(out / CHAOS_FILE, report)
    return result


def _train(
    settings: TrainSettings, folder: Path, interrupts: InterruptCounter, limit_s: float
) -> Mapping[str, Any] | None:
    """Runs `lasgd train` as a child process and returns its run.json, or None if interrupted."""
    (folder / LOG_FILE).parent.mkdir(parents=True)
    code = run_child(
        train_command(settings, folder), folder / LOG_FILE, interrupts, limit_s=limit_s
    )
    if interrupts.count:
        return None
    output = read_run_output(folder)
    run = output.record
    if code == 0:
        return run
    # A run also exits with an error if a planned fault never fired. That is reported as a failed
    # check instead.
    if run.get("final") and any(fault["happened_s"] is None for fault in run["faults"]):
        return run
    reason = output.error or last_line(folder / LOG_FILE)
    raise LasgdError(f"the run in {folder} has failed: {reason}")
