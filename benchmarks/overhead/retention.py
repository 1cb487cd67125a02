"""Measures how much training throughput remains with averaging, in real runs of `lasgd train`.

    a   link=20mbit+step=100ms, 4 ranks, cnn4        a slow link
    b   2 unpadded ranks on two cores, resnet20      CPU overhead that padding would hide
    c   straggler=3:4x+step=100ms, 4 ranks, cnn4     a straggler
    d   link=500kbit+step=100ms, 4 ranks, cnn4       a link that needs sparse rounds

Retention is the local steps per second of `lasgd` divided by those of `independent`, which never
communicates, under the same condition. The two runs of a pair are consecutive, in alternating
order. Cell c also runs `lasgd` without the straggler to compare the round interval. `--elastic`
enables elastic membership without injecting faults.

    python benchmarks/overhead/retention.py                     all cells, about 20 minutes
    python benchmarks/overhead/retention.py --elastic           elastic runs
    python benchmarks/overhead/retention.py --quick --cell b    smoke test
"""

from __future__ import annotations

import argparse
import contextlib
import math
import os
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from lasgd.emulation.cluster.spec import parse_condition
from lasgd.storage.run_folder.records import RunRecord, read_run
from shared.reporting import Bar, Report, make_parser, result_path, retention_bars, run_card, spread
from shared.timed_runs import MAX_PADDING_OVERRUN, make_images

BATCH_SIZE, PADDED_BATCH_SIZE = 16, 4
"""Padded steps have a smaller batch, so that four ranks do not saturate two cores even if they
never communicate."""
PADDED_STEP_MS = 100
MAX_WAIT_FRACTION = 0.005
MAX_ROUND_GROWTH = 0.10


@dataclass(frozen=True)
class Cell:
    """One configuration of the retention benchmark and its minimum retention."""

    key: str
    model: str
    ranks: int
    condition: str
    step_s: float
    """The expected step time of a normal rank, used to convert a duration into a sample budget."""
    retention: float
    checked_ranks: tuple[int, ...]
    """The ranks whose throughput is checked."""
    without_straggler: str | None = None
    """The baseline condition for the round interval."""
    cores: int | None = None
    """The number of CPU cores to restrict the run to."""

    @property
    def is_padded(self) -> bool:
        """Whether steps are padded, so that each rank emulates a machine and can be checked
        individually.
        """
        return parse_condition(self.condition).step_s is not None

    @property
    def batch_size(self) -> int:
        """The samples of one local step."""
        return PADDED_BATCH_SIZE if self.is_padded else BATCH_SIZE

    def padded_to(self, step_ms: int) -> Cell:
        """Returns the cell with padded steps of another duration."""
        if not self.is_padded:
            return self
        old = f"step={PADDED_STEP_MS}ms"
        new = f"step={step_ms}ms"
        return replace(
            self,
            condition=self.condition.replace(old, new),
            step_s=step_ms / 1000,
            without_straggler=self.without_straggler and self.without_straggler.replace(old, new),
        )


CELLS = {
    cell.key: cell
    for cell in (
        Cell(
            "a",
            "cnn4",
            4,
            "link=20mbit+step=100ms",
            0.1,
            retention=0.97,
            checked_ranks=(0, 1, 2, 3),
        ),
        Cell("b", "resnet20", 2, "fast", 0.06, retention=0.90, checked_ranks=(0, 1), cores=2),
        Cell(
            "c",
            "cnn4",
            4,
            "straggler=3:4x+step=100ms",
            0.1,
            retention=0.97,
            checked_ranks=(0, 1, 2),
            without_straggler="step=100ms",
        ),
        Cell(
            "d",
            "cnn4",
            4,
            "link=500kbit+step=100ms",
            0.1,
            retention=0.97,
            checked_ranks=(0, 1, 2, 3),
        ),
    )
}

Run = tuple[str, str]
"""Algorithm and condition."""


def plan(cell: Cell, repeats: int) -> list[list[Run]]:
    """Returns the runs of each repetition, in alternating order so that changes in machine load
    cancel.
    """
    runs = [("independent", cell.condition), ("lasgd", cell.condition)]
    if cell.without_straggler:
        runs.append(("lasgd", cell.without_straggler))
    return [runs if repeat % 2 == 0 else runs[::-1] for repeat in range(repeats)]


def samples_for(cell: Cell, algorithm: str, condition: str, seconds: float) -> int:
    """Returns the total sample budget that takes about `seconds`.

    Independent ranks each process an equal number of samples, so a straggler finishes last. The
    budget is reduced so that it takes at most twice `seconds`.
    """
    parsed = parse_condition(condition)
    step_s = [
        (parsed.step_s or cell.step_s) * parsed.factor(rank, cell.ranks)
        for rank in range(cell.ranks)
    ]
    if algorithm == "independent":
        steps = min(seconds / min(step_s), 2 * seconds / max(step_s)) * cell.ranks
    else:
        steps = sum(seconds / s for s in step_s)
    return cell.batch_size * max(cell.ranks, math.ceil(steps))


def steps_per_s(run: RunRecord, rank: int) -> float:
    """Returns the local steps per second of one rank while it was training.

    `compute_s` sums the time between step boundaries, including data loading, merges and waits. It
    is the right divisor for independent ranks, which stop at different times. With averaging, all
    ranks train until the end of the run, so `wall_s` is used if it is longer. Unaccounted time then
    counts against the averaging.
    """
    record = run.ranks[rank]
    stepping_s = (
        record.compute_s if run.algorithm == "independent" else max(record.compute_s, run.wall_s)
    )
    return record.local_steps / stepping_s if stepping_s > 0 else math.nan


def retentions(
    independent: RunRecord, lasgd: RunRecord, ranks: Sequence[int]
) -> tuple[float, dict[int, float]]:
    """Returns the combined and the per-rank throughput retention for one pair of runs."""
    before = {rank: steps_per_s(independent, rank) for rank in ranks}
    after = {rank: steps_per_s(lasgd, rank) for rank in ranks}
    return sum(after.values()) / sum(before.values()), {
        rank: after[rank] / before[rank] for rank in ranks
    }


def s_per_round(run: RunRecord) -> float:
    """Returns the mean round interval in seconds."""
    rounds = run.ranks[0].rounds
    return run.wall_s / rounds if rounds else math.nan


def wait_fraction(run: RunRecord) -> float:
    """Returns the largest fraction of the wall time for which any rank's training thread was
    blocked.
    """
    return max(record.waited_s for record in run.ranks) / run.wall_s if run.wall_s else math.nan


def evaluate(
    cell: Cell, repeats: Sequence[dict[Run, RunRecord]]
) -> tuple[dict[str, Any], list[Bar]]:
    """Returns the measurements and bars of one cell from its run records."""
    independent, lasgd = ("independent", cell.condition), ("lasgd", cell.condition)
    pairs = [retentions(runs[independent], runs[lasgd], cell.checked_ranks) for runs in repeats]
    rank_retention = {
        rank: statistics.median(per_rank[rank] for _, per_rank in pairs)
        for rank in cell.checked_ranks
    }
    lasgd_runs = [
        run for runs in repeats for (algorithm, _), run in runs.items() if algorithm == "lasgd"
    ]
    all_runs = [run for runs in repeats for run in runs.values()]
    figures: dict[str, Any] = {
        "condition": cell.condition,
        "model": cell.model,
        "ranks": cell.ranks,
        "retention": spread([combined for combined, _ in pairs]),
        "retention_of_rank": rank_retention,
        "steps_per_s": {
            run[0]: [
                [steps_per_s(runs[run], rank) for rank in range(cell.ranks)] for runs in repeats
            ]
            for run in (independent, lasgd)
        },
        "s_per_round": spread([s_per_round(runs[lasgd]) for runs in repeats]),
        "staleness_steps": [
            [r.staleness_steps.mean for r in runs[lasgd].ranks] for runs in repeats
        ],
        "fragments": [runs[lasgd].fragments for runs in repeats],
        "waited_share": max(wait_fraction(run) for run in lasgd_runs),
        "padding_overrun": max(run.padding_overrun for run in all_runs),
        "link_emulation": sorted({run.link_emulation for run in all_runs}),
    }
    name = f"{cell.key}: {cell.condition}, {cell.ranks} ranks, {cell.model}"
    bars = retention_bars(f"{name}: retention", figures["retention"], cell.retention)
    if cell.is_padded:
        bars.append(
            Bar(
                f"{name}: retention of the slowest checked rank",
                min(rank_retention.values()),
                at_least=cell.retention,
            )
        )
        bars.append(
            Bar(
                f"{name}: steps that outlast their padding",
                figures["padding_overrun"],
                at_most=MAX_PADDING_OVERRUN,
            )
        )
    if cell.without_straggler:
        other = ("lasgd", cell.without_straggler)
        growth = [s_per_round(runs[lasgd]) / s_per_round(runs[other]) - 1 for runs in repeats]
        figures["round_growth"] = spread(growth)
        what, value_range = f"{name}: growth of the time per round", (min(growth), max(growth))
        bars.append(
            Bar(what, statistics.median(growth), at_most=MAX_ROUND_GROWTH, value_range=value_range)
        )
    bars.append(
        Bar(
            f"{name}: waited_s / wall_s, worst rank and run",
            figures["waited_share"],
            at_most=MAX_WAIT_FRACTION,
        )
    )
    if any(run.settings.get("elastic") for run in lasgd_runs):
        changes = sum(len(run.members) for run in lasgd_runs)
        bars.append(Bar(f"{name}: unexpected membership changes", changes, at_most=0))
    identical = all(run.replicas_identical is True for run in lasgd_runs)
    bars.append(Bar(f"{name}: replicas identical at the end", identical))
    return figures, bars


def train(
    cell: Cell, run: Run, seconds: float, data: Path, seed: int, out: Path, is_elastic: bool
) -> RunRecord:
    """Runs `lasgd train` and returns its record.

    Raises SystemExit with the end of its output on failure.

    `is_elastic` does not apply to independent ranks.
    """
    algorithm, condition = run
    options = {
        "data": data,
        "model": cell.model,
        "algorithm": algorithm,
        "ranks": cell.ranks,
        "batch-size": cell.batch_size,
        "samples": samples_for(cell, algorithm, condition, seconds),
        "condition": condition,
        "lr": 0.01,
        "seed": seed,
        "evaluations": 0,
        "checkpoints": 0,
        "device": "cpu",
        "out": out,
    }
    command = [
        sys.executable,
        "-m",
        "lasgd",
        "train",
        *(f"--{key}={value}" for key, value in options.items()),
    ]
    command += ["--elastic"] if is_elastic and algorithm == "lasgd" else []
    process = subprocess.run(
        command,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=300 + 10 * seconds,
    )
    if process.returncode != 0:
        raise SystemExit(
            f"cell {cell.key}: {algorithm} at {condition} ended with {process.returncode}:\n"
            f"{process.stdout[-4000:]}"
        )
    record = read_run(out)
    if record.status != "finished":
        raise SystemExit(
            f"cell {cell.key}: {algorithm} at {condition} is {record.status}: {record.error}"
        )
    return record


@contextlib.contextmanager
def limit_cores(count: int | None) -> Iterator[None]:
    """Restricts this process and its children to `count` cores, if the platform supports CPU
    affinity.
    """
    if count is None or not hasattr(os, "sched_setaffinity"):
        yield
        return
    before = os.sched_getaffinity(0)
    os.sched_setaffinity(0, sorted(before)[:count])
    try:
        yield
    finally:
        os.sched_setaffinity(0, before)


def measure(
    cell: Cell,
    repeats: int,
    seconds: float,
    data: Path,
    seed: int,
    folder: Path,
    is_elastic: bool = False,
) -> list[dict[Run, RunRecord]]:
    """Executes all runs of one cell and returns their records, by repetition."""
    results = []
    with limit_cores(cell.cores):
        for number, runs in enumerate(plan(cell, repeats)):
            records = {}
            for algorithm, condition in runs:
                out = folder / f"{cell.key}-{number}-{len(records)}"
                record = train(
                    cell, (algorithm, condition), seconds, data, seed + number, out, is_elastic
                )
                records[algorithm, condition] = record
                rates = ", ".join(f"{steps_per_s(record, rank):.2f}" for rank in range(cell.ranks))
                print(
                    f"cell {cell.key}, pair {number + 1} of {repeats}: {algorithm:11} {condition}: "
                    f"{rates} steps/s",
                    flush=True,
                )
            results.append(records)
    return results


def main(argv: Sequence[str] | None = None) -> int:
    """Runs the chosen cells; returns the exit code."""
    parser = make_parser("retention", __doc__)
    parser.add_argument(
        "--cell", type=_cells, default=tuple(CELLS), help="some of a,b,c,d; default all"
    )
    parser.add_argument("--elastic", action="store_true", help="with elastic runs of lasgd")
    parser.add_argument("--repeats", type=int, help="pairs of runs per cell; default 3")
    parser.add_argument("--seconds", type=float, help="length of a run; default 30")
    parser.add_argument(
        "--step-ms",
        type=int,
        default=PADDED_STEP_MS,
        help="the duration of padded steps; raise it if they outlast their padding",
    )
    parser.add_argument(
        "--data", type=Path, help="a folder or archive of 32x32 images; default: random noise"
    )
    arguments = parser.parse_args(argv)
    repeats = arguments.repeats or (1 if arguments.quick else 3)
    seconds = arguments.seconds or (5.0 if arguments.quick else 30.0)
    name = "retention_elastic" if arguments.elastic else "retention"
    settings = {
        "quick": arguments.quick,
        "elastic": arguments.elastic,
        "cells": list(arguments.cell),
        "repeats": repeats,
        "seconds": seconds,
        "batch_size": [CELLS[key].batch_size for key in arguments.cell],
        "data": arguments.data.name if arguments.data else "random noise, 32x32 JPEG, 10 classes",
    }
    report = Report(
        name, run_card(settings, [arguments.seed + number for number in range(repeats)])
    )
    with tempfile.TemporaryDirectory(prefix="lasgd-retention-") as temporary:
        folder = Path(temporary)
        data = arguments.data or make_images(folder / "data")
        for key in arguments.cell:
            cell = CELLS[key].padded_to(arguments.step_ms)
            figures, bars = evaluate(
                cell,
                measure(cell, repeats, seconds, data, arguments.seed, folder, arguments.elastic),
            )
            report.figures[key] = figures
            for bar in bars:
                report.add(bar)
    return report.finish(result_path(name, arguments, set(arguments.cell) == set(CELLS)))


def _cells(text: str) -> tuple[str, ...]:
    keys = tuple(dict.fromkeys(text.split(",")))
    if unknown := [key for key in keys if key not in CELLS]:
        raise argparse.ArgumentTypeError(
            f"cell {unknown[0]!r} is not known; known: {', '.join(CELLS)}"
        )
    return keys


if __name__ == "__main__":
    sys.exit(main())
