"""The chaos test: trains with injected faults, repeats the training without them, and checks the cost of the faults.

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
from lasgd.lab.compare.plan import train_command
from lasgd.lab.compare.results import LOG_FILE, read_run_output
from lasgd.launcher.processes.child import InterruptCounter, last_line, run_child
from lasgd.library.common.errors import LasgdError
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
    """The largest slowdown and accuracy loss that injected faults may cause in a passing chaos test."""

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
    happened = sum(fault["happened_s"] is not None for fault in faults)
    median_s = statistics.median(
        later.at - earlier.at for log in steps.values() for earlier, later in pairwise(log)
    )
    gap_s, gap_rank = max(_step_gaps(steps, _hang_intervals(faults, folder)), default=(0.0, 0))
    pause_s = longest_round_gap_s(steps)
    points = 100 * (run["final"]["top1"] - baseline["final"]["top1"])
    last_event = {event["rank"]: event["what"] for event in run["members"]}
    members = sorted(rank for rank in map(int, run["counted"]) if last_event.get(rank) != "gone")
    expected = _expected_members(faults, ranks)
    is_identical = run["replicas_identical"] is True
    return [
        ChaosCheck(
            "faults that happened", f"{happened}", f"{len(faults)}", happened == len(faults)
        ),
        ChaosCheck("ranks at the end", str(members), str(expected), members == expected),
        _check_samples(run, steps),
        ChaosCheck(
            "replicas identical at the end", "yes" if is_identical else "no", "yes", is_identical
        ),
        ChaosCheck(
            "top-1 against the baseline",
            f"{points:+.2f} points",
            f">= -{limits.points:g}",
            points >= -limits.points,
        ),
        ChaosCheck(
            "longest gap between local steps",
            f"{gap_s:.3f} s (rank {gap_rank})",
            f"<= {median_s + limits.gap_s:.3f} s",
            gap_s <= median_s + limits.gap_s,
        ),
        ChaosCheck(
            "longest time without average",
            f"{pause_s:.2f} s",
            f"<= {limits.pause_s:g} s",
            pause_s <= limits.pause_s,
        ),
    ]


def _expected_members(faults: Sequence[Mapping[str, Any]], ranks: int) -> list[int]:
    """Returns the ranks that must be members at the end of the run: all that were started and not killed."""
    planned = [
        parse_faults(record["fault"]).planned[0]
        for record in faults
        if record["happened_s"] is not None
    ]
    started = range(ranks + sum(fault.kind == "join" for fault in planned))
    return sorted(set(started) - {fault.rank for fault in planned if fault.kind == "kill"})


def longest_round_gap_s(steps: Mapping[int, Sequence[StepRecord]]) -> float:
    """Returns the longest time between two completed averaging rounds, excluding time spent waiting for a CPU."""
    newest = 0
    ends = []
    for step in sorted(step for log in steps.values() for step in log):
        if step.round > newest:
            newest = step.round
            ends.append(step.at)
    longest_s = 0.0
    for begin_s, end_s in sorted(pairwise(ends), key=lambda pause: pause[0] - pause[1]):
        if end_s - begin_s <= longest_s:
            break
        longest_s = max(longest_s, end_s - begin_s - _max_cpu_wait_s(steps, begin_s, end_s))
    return longest_s


def _max_cpu_wait_s(
    steps: Mapping[int, Sequence[StepRecord]], begin_s: float, end_s: float
) -> float:
    """Returns the longest time that any rank waited for a CPU core between `begin_s` and `end_s`."""
    waits_by_rank = [
        [step.cpu_wait_s for step in log if begin_s <= step.at <= end_s] for log in steps.values()
    ]
    return max((waits[-1] - waits[0] for waits in waits_by_rank if waits), default=0.0)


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
    holds = sum(counts.values()) >= run["samples"] and not wrong
    detail = f"{sum(counts.values()):,}" + (f"; wrong for ranks {wrong}" if wrong else "")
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
    """Yields (seconds, rank) for consecutive local steps, excluding injected hangs and time spent waiting for a CPU."""
    for rank, log in steps.items():
        for earlier, later in pairwise(log):
            if not any(
                hung_rank == rank and earlier.at < end and later.at > begin
                for hung_rank, begin, end in hangs
            ):
                yield later.at - earlier.at - (later.cpu_wait_s - earlier.cpu_wait_s), rank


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
    """Trains with the faults in `settings`, then without faults, and writes the checks to the new folder `out`.

    `settings` must have a time budget. Raises LasgdError if either run fails.
    """
    assert settings.seconds is not None
    interrupts = InterruptCounter()
    limit_s = settings.seconds + MAX_OVERHEAD_S
    with lock_folder(out), interrupts.install():
        run = _train(settings, out / "faulty", interrupts, limit_s)
        if run is None:
            return ChaosResult([], interrupted=True)
        same_samples = settings.model_dump(exclude_unset=True) | {
            "samples": run["samples"],
            "seconds": None,
        }
        # The same time limit suffices, because the baseline loses no ranks.
        baseline = _train(
            TrainSettings.model_validate(same_samples | {"faults": FaultPlan()}),
            out / "baseline",
            interrupts,
            limit_s,
        )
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
    """Runs `lasgd train` as a child process and returns its run.json, or None if the user interrupted it."""
    (folder / LOG_FILE).parent.mkdir(parents=True)
    code = run_child(
        train_command(settings, folder), folder / LOG_FILE, interrupts, limit_s=limit_s
    )
    if interrupts.count:
        return None
    output = read_run_output(folder)
    run = output.record
    # A run also exits with an error if a planned fault never fired. That is reported as a failed
    # check instead.
    if code != 0 and not (
        run.get("final") and any(fault["happened_s"] is None for fault in run["faults"])
    ):
        raise LasgdError(
            f"the run in {folder} has failed: {output.error or last_line(folder / LOG_FILE)}"
        )
    return run
