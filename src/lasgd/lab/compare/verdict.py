"""What a run with faults has cost, judged against bars: from its run folder, and that of a calm run."""

from __future__ import annotations

import statistics
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import Any

from lasgd.lab.cluster.faults import Fault, parse_faults
from lasgd.run_folder.progress import read_progress
from lasgd.run_folder.step_log import StepRecord, read_steps


@dataclass(frozen=True)
class ChaosLimits:
    """What the faults may cost."""

    gap_s: float = 0.1
    """Longest gap between two local steps of a rank that nothing befalls, beyond the usual one."""
    pause_s: float = 3.0
    """Longest time without a finished round."""
    points: float = 1.0
    """Points of accuracy by which the run may be worse than a calm one with as many samples."""


@dataclass(frozen=True)
class Check:
    """One claim about the run, what was found, and what was expected."""

    claim: str
    found: str
    expected: str
    holds: bool


def verdict(
    run: Mapping[str, Any], folder: Path, calm: Mapping[str, Any], bars: ChaosLimits, ranks: int
) -> list[Check]:
    """The checks of a finished run with faults that began with `ranks`, and the `calm` run's run.json."""
    steps, faults = read_steps(folder), run["faults"]
    happened = sum(fault["happened_s"] is not None for fault in faults)
    usual_s = statistics.median(later.at - earlier.at for log in steps.values() for earlier, later in pairwise(log))
    gap_s, who = max(_gaps(steps, _windows(faults, folder)), default=(0.0, 0))
    pause_s = longest_round_gap_s(steps)
    points = 100 * (run["final"]["top1"] - calm["final"]["top1"])
    there, expected = _there_at_end(run), _expected_at_end(faults, ranks)
    is_identical = run["replicas_identical"] is True
    return [
        Check("faults that happened", f"{happened}", f"{len(faults)}", happened == len(faults)),
        Check("ranks at the end", _listed(there), _listed(expected), there == expected),
        _accounted(run, steps),
        Check("replicas identical at the end", "yes" if is_identical else "no", "yes", is_identical),
        Check("top-1 beside a calm run", f"{points:+.2f} points", f">= -{bars.points:g}", points >= -bars.points),
        Check(
            "longest gap between local steps",
            f"{gap_s:.3f} s (rank {who})",
            f"<= {usual_s + bars.gap_s:.3f} s",
            gap_s <= usual_s + bars.gap_s,
        ),
        Check("longest time without average", f"{pause_s:.2f} s", f"<= {bars.pause_s:g} s", pause_s <= bars.pause_s),
    ]


def _there_at_end(run: Mapping[str, Any]) -> list[int]:
    """Who took part at the end: those who were ever in, but for those whom the others have lost for good."""
    latest = {event["rank"]: event["what"] for event in run["members"]}
    return sorted(rank for rank in map(int, run["counted"]) if latest.get(rank) != "gone")


def _expected_at_end(faults: Sequence[Mapping[str, Any]], ranks: int) -> list[int]:
    """Who must take part then: nobody is lost but those who were killed, and whoever was started has joined."""
    planned = [parse_faults(record["fault"]).planned[0] for record in faults if record["happened_s"] is not None]
    started = range(ranks + sum(fault.kind == "join" for fault in planned))
    return sorted(set(started) - {fault.rank for fault in planned if fault.kind == "kill"})


def _listed(ranks: Sequence[int]) -> str:
    return ", ".join(map(str, ranks)) or "none"


def longest_round_gap_s(steps: Mapping[int, Sequence[StepRecord]]) -> float:
    """The longest time in which no rank has seen a new round, from the first one on.

    Time in which the machine had no core for a rank does not count.
    """
    newest, ends = 0, []
    for step in sorted(step for log in steps.values() for step in log):
        if step.round > newest:
            newest = step.round
            ends.append(step.at)
    longest_s = 0.0
    for begin_s, end_s in sorted(pairwise(ends), key=lambda pause: pause[0] - pause[1]):
        if end_s - begin_s <= longest_s:
            break
        longest_s = max(longest_s, end_s - begin_s - _no_core_s(steps, begin_s, end_s))
    return longest_s


def _no_core_s(steps: Mapping[int, Sequence[StepRecord]], begin_s: float, end_s: float) -> float:
    """For how long the rank that fared worst had no core meanwhile."""
    within = [[step.cpu_wait_s for step in log if begin_s <= step.at <= end_s] for log in steps.values()]
    return max((found[-1] - found[0] for found in within if found), default=0.0)


def _accounted(run: Mapping[str, Any], steps: Mapping[int, Sequence[StepRecord]]) -> Check:
    """Whether the run's samples are those that the ranks had processed when they last took part in a round.

    What a rank is counted with must be a number that its own log has, and the steps after that must be newer than its
    latest round: a rank that died has lost only those.
    """
    counted = {int(rank): samples for rank, samples in run["counted"].items()}
    wrong = [rank for rank, samples in counted.items() if not _is_accounted(samples, steps.get(rank, ()))]
    holds = sum(counted.values()) == run["samples"] and not wrong
    what = f"{sum(counted.values()):,}" + (f"; wrong for ranks {wrong}" if wrong else "")
    return Check("samples by the ranks' own logs", what, f"{run['samples']:,}", holds)


def _is_accounted(samples: int, log: Sequence[StepRecord]) -> bool:
    latest = log[-1].round if log else 0
    is_known = samples == 0 or any(step.samples == samples for step in log)
    # A step that ends while a round is under way may be in it or not, and the rank may read the round's end later.
    return is_known and all(step.round >= latest - 2 for step in log if step.samples > samples)


def _windows(faults: Sequence[Mapping[str, Any]], folder: Path) -> list[tuple[int, float, float]]:
    """(rank, from, to), in wall-clock time: when ranks stood still on purpose."""
    lines = read_progress(folder)
    if not lines:
        return []
    begun_s = lines[-1]["at"] - lines[-1]["elapsed_s"]
    windows = []
    for record in faults:
        fault: Fault = parse_faults(record["fault"]).planned[0]
        if fault.kind == "hang" and record["happened_s"] is not None:
            assert fault.rank is not None and fault.lasts_s is not None
            from_s = begun_s + record["happened_s"]
            windows.append((fault.rank, from_s, from_s + fault.lasts_s))
    return windows


def _gaps(
    steps: Mapping[int, Sequence[StepRecord]], windows: Sequence[tuple[int, float, float]]
) -> Iterator[tuple[float, int]]:
    """Seconds between two steps of a rank, and the rank; without those in which it stood still on purpose.

    Time in which the rank could have gone on, had the machine had a core for it, is no waiting for others.
    """
    for rank, log in steps.items():
        for earlier, later in pairwise(log):
            if not any(who == rank and earlier.at < to and later.at > begin for who, begin, to in windows):
                yield later.at - earlier.at - (later.cpu_wait_s - earlier.cpu_wait_s), rank
