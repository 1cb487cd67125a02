"""Reads one run folder and computes its figures for results.json.

The files are read as JSON and not as `RunRecord`, because the runs of other programs or later versions may hold more.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from lasgd.errors import LasgdError
from lasgd.lab.compare.entry import YARDSTICK
from lasgd.processes.child import last_line
from lasgd.run_folder.records import read_json, read_metrics

LOG = Path("logs") / "command.log"
"""The output of the run's command, below its run folder."""
ENDED = Path("logs") / "ended.json"
"""How the run's process ended: its exit code, its duration and a reason if it was stopped, below its run folder."""


@dataclass(frozen=True)
class RunOutput:
    """The content of a run folder, whether the run has finished or not."""

    run: Mapping[str, Any] | None
    """run.json; None where it is missing or cannot be read."""
    metrics: Sequence[Mapping[str, Any]]
    """The evaluations, in the order of samples."""
    status: str
    """`finished`, `failed`, `interrupted`, or `missing` where the run has not been started."""
    error: str | None
    took_s: float | None
    """Seconds from the start of the run's process to its end; None where they are not known."""


def read_run_output(folder: Path) -> RunOutput:
    """Reads one run folder. A folder that cannot be read counts as a failed run, with the reason as its error."""
    try:
        ended = read_json(folder / ENDED)
        code, took_s, reason = ended.get("code"), ended.get("took_s"), ended.get("reason")
    except (LasgdError, AttributeError):
        code, took_s, reason = None, None, None
    try:
        run = read_json(folder / "run.json")
        if not isinstance(run, dict) or "status" not in run:
            raise LasgdError(f"{folder / 'run.json'} was not written by lasgd.")
        metrics = sorted(map(_by_its_clock, read_metrics(folder / "metrics.jsonl")), key=lambda line: line["samples"])
    except (LasgdError, KeyError, TypeError, OSError, UnicodeDecodeError) as error:
        if not (folder / "logs").exists():
            return RunOutput(None, (), status="missing", error=None, took_s=took_s)
        if reason:
            return RunOutput(None, (), status="failed", error=reason, took_s=took_s)
        if code in (130, -2):
            return RunOutput(
                None, (), status="interrupted", error="interrupted before anything was written", took_s=took_s
            )
        if code is None and not (folder / "run.json").exists():
            return RunOutput(
                None, (), status="interrupted", error="the comparison ended before this run did", took_s=took_s
            )
        said = last_line(folder / LOG) or (str(error) if (folder / "run.json").exists() else "no output")
        return RunOutput(None, (), status="failed", error=f"exit code {code}: {said}", took_s=took_s)
    if reason and run["status"] != "finished":
        return RunOutput(run, metrics, status="failed", error=reason, took_s=took_s)
    return RunOutput(run, metrics, run["status"], error=run.get("error"), took_s=took_s)


def crossing(metrics: Sequence[Mapping[str, Any]], target: float, over: str) -> float | None:
    """The value of `over` (wall_s or samples) at which top-1 first reaches `target`; None if it never does.

    Interpolates between two evaluations. If the first one has reached the target already, its own value counts.
    """
    before: Mapping[str, Any] | None = None
    for line in metrics:
        top1 = line.get("top1")
        if top1 is None:
            continue
        if top1 >= target:
            if before is None or top1 == before["top1"]:
                return float(line[over])
            share = (target - before["top1"]) / (top1 - before["top1"])
            return before[over] + share * (line[over] - before[over])
        before = line
    return None


def to_target(metrics: Sequence[Mapping[str, Any]], target: float | None) -> dict[str, float | None]:
    """The seconds and samples of a run until it reached `target`; None if it never did, or there is no target."""
    over = {"seconds_to_target": "wall_s", "samples_to_target": "samples"}
    return {name: None if target is None else crossing(metrics, target, column) for name, column in over.items()}


def steps_per_s(run: Mapping[str, Any]) -> float | None:
    """Local steps per second of all ranks together, where each rank counts for the time in which it took steps.

    Ranks that agree on the end take steps until then, which is for `wall_s`, or `compute_s` where that is longer.
    Independent ranks stop at different times, and compute without a break until then.
    """
    total = 0.0
    for rank in run.get("ranks") or ():
        alone = run["algorithm"] == YARDSTICK
        stepping_s = rank["compute_s"] if alone else max(rank["compute_s"], _clock_s(run))
        if stepping_s > 0:
            total += rank["local_steps"] / stepping_s
    return total or None


def figures(found: RunOutput) -> dict[str, Any]:
    """The figures of a run in results.json that do not depend on other runs."""
    run: Mapping[str, Any] = found.run or {}
    ranks, final = run.get("ranks") or (), run.get("final") or {}
    done = found.status == "finished"
    return {
        "status": found.status,
        "error": found.error,
        "steps_per_s": steps_per_s(run) if done else None,
        "final_top1": final.get("top1") if done else None,
        "final_loss": final.get("loss") if done else None,
        "wall_s": _clock_s(run) if done else None,
        "samples": run.get("samples") if done else None,
        "waited_s": mean(rank["waited_s"] for rank in ranks) if done else None,
        "staleness_steps": {
            "mean": mean(rank["staleness_steps"]["mean"] for rank in ranks),
            "max": max((rank["staleness_steps"]["max"] or 0 for rank in ranks), default=None),
        },
        "bytes_sent": mean(rank["bytes_sent"] for rank in ranks),
        "replicas_identical": run.get("replicas_identical"),
        "padding_overrun": run.get("padding_overrun"),
        "link_emulation": run.get("link_emulation"),
        "fragments": run.get("fragments"),
        "health": len(run.get("health") or ()),
        "took_s": found.took_s,
    }


def mean(values: Any) -> float | None:
    """The mean of the values that are finite and not None; None where there are none."""
    known = [value for value in values if value is not None and math.isfinite(value)]
    return statistics.fmean(known) if known else None


# How people read figures


def seconds(value: float | None) -> str:
    """`7.50 s`, `12.3 s`, `1,234 s`, or a dash."""
    if value is None:
        return "-"
    return f"{value:,.0f} s" if value >= 1000 else f"{value:.1f} s" if value >= 10 else f"{value:.2f} s"


def percent(share: float | None, digits: int = 1) -> str:
    """`87.1 %`, or a dash."""
    return "-" if share is None else f"{share * 100:.{digits}f} %"


def n_bytes(value: float | None) -> str:
    """`1.6 MB`, or a dash."""
    if value is None:
        return "-"
    for unit in ("B", "kB", "MB", "GB"):
        if value < 1000:
            return f"{value:.0f} {unit}" if unit == "B" or value >= 100 else f"{value:.1f} {unit}"
        value /= 1000
    return f"{value:.1f} TB"


def _by_its_clock(line: Mapping[str, Any]) -> Mapping[str, Any]:
    """An evaluation with `wall_s` in virtual time, if the run was simulated."""
    return line if line.get("virtual_s") is None else {**line, "wall_s": line["virtual_s"]}


def _clock_s(run: Mapping[str, Any]) -> float:
    virtual_s = run.get("virtual_s")
    return (run.get("wall_s") or 0.0) if virtual_s is None else virtual_s
