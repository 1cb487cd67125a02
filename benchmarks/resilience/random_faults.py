"""Do the invariants of an elastic run hold under random faults?

Each seed determines a cluster, the settings of a run, and up to four faults: kills, crashes and
restarts of machines, freezes, partitions in one or both directions, joins, graceful leaves and full
disks. The invariants are listed in tests/support/faults/invariants.py.

    python benchmarks/resilience/random_faults.py
        10,000 seeds in virtual time
    python benchmarks/resilience/random_faults.py --real
        50 runs of real processes, without partitions
    python benchmarks/resilience/random_faults.py --replay 17
        prints every event of one seed
    python benchmarks/resilience/random_faults.py --replay 17 --defect majority-wins

The runs in virtual time also put each of three former defects back, and report the first seed that
detects it.
"""

import contextlib
import functools
import multiprocessing
import os
import re
import shutil
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests" / "support"))

import torch

from faults.defects import DEFECTS
from faults.invariants import Outcome
from faults.real_cluster import run_real
from faults.schedule import draw_real_schedule, draw_virtual_schedule
from faults.simulation import simulate
from shared.reporting import Bar, Report, make_parser, result_path, run_card

SEEDS = {"virtual": 10_000, "real": 50}
QUICK_SEEDS = {"virtual": 10, "real": 1}
MAX_SEEDS_PER_DEFECT = 10_000
COUNTED_EVENTS = ("started", "stepped", "round", "killed", "left", "failed", "finished", "repeat")


def run_virtual(seed: int, defect: str | None = None) -> Outcome:
    torch.set_num_threads(1)
    with DEFECTS[defect]() if defect else contextlib.nullcontext():
        return simulate(draw_virtual_schedule(seed))


def run_processes(seed: int) -> Outcome:
    """Runs a seed with real processes, and keeps their files if an invariant does not hold."""
    folder = Path(tempfile.mkdtemp(prefix=f"lasgd-faults-{seed}-"))
    outcome = run_real(draw_real_schedule(seed), folder)
    if outcome.violation is None:
        shutil.rmtree(folder)
    else:
        (folder / "trace.txt").write_text(outcome.trace())
        print(f"seed {seed}: the trace and the output of all commands are in {folder}", flush=True)
    return outcome


def summarize(seed: int, is_real: bool = False, defect: str | None = None) -> dict[str, Any]:
    """Runs a seed, and returns its violation, if any, and how often each fault and event has
    occurred.
    """
    outcome = run_processes(seed) if is_real else run_virtual(seed, defect)
    counts = Counter(event.kind for event in outcome.events if event.kind in COUNTED_EVENTS)
    counts["resumed"] = sum(bool(event.details.get("resumed_samples")) for event in outcome.events)
    injected = {event.details["fault"] for event in outcome.events if event.kind == "fault"}
    faults = Counter(fault.kind for fault in outcome.schedule.faults if str(fault) in injected)
    violation = outcome.violation and str(outcome.violation)
    return {"seed": seed, "violation": violation, "events": counts, "faults": faults}


def summaries(seeds: Iterable[int], jobs: int, **options: Any) -> Iterator[dict[str, Any]]:
    """Yields the summary of each seed, in order."""
    if jobs == 1:
        yield from (summarize(seed, **options) for seed in seeds)
        return
    with multiprocessing.get_context("spawn").Pool(jobs) as pool:
        yield from pool.imap(functools.partial(summarize, **options), seeds)


def check_seeds(report: Report, seeds: Sequence[int], jobs: int, is_real: bool) -> None:
    begin_s, events, faults, violations = time.monotonic(), Counter(), Counter(), {}
    for done, summary in enumerate(summaries(seeds, jobs, is_real=is_real), start=1):
        events += summary["events"]
        faults += summary["faults"]
        if summary["violation"]:
            violations[summary["seed"]] = summary["violation"]
            print(f"seed {summary['seed']}: {summary['violation']}", flush=True)
        if is_real or done % 100 == 0:
            print(
                f"{done:,} of {len(seeds):,} seeds in {time.monotonic() - begin_s:,.0f} s",
                flush=True,
            )
    seconds = time.monotonic() - begin_s
    report.figures |= {
        "events": events,
        "faults": faults,
        "violations": violations,
        "seconds": seconds,
    }
    report.add(
        Bar(
            f"violations in {len(seeds):,} runs with {faults.total():,} faults",
            len(violations),
            at_most=0,
        )
    )
    if violations and not is_real:
        print(
            f"To see why: python benchmarks/resilience/random_faults.py --replay {min(violations)}"
        )


def check_defects(report: Report, first_seed: int, jobs: int) -> None:
    seeds = range(first_seed, first_seed + MAX_SEEDS_PER_DEFECT)
    for defect in DEFECTS:
        with contextlib.closing(summaries(seeds, jobs, defect=defect)) as results:
            detections = (each for each in results if each["violation"])
            first = next(
                (each for each in detections if each["seed"] not in report.figures["violations"]),
                None,
            )
        report.figures[defect] = first and {"seed": first["seed"], "violation": first["violation"]}
        report.add(Bar(f"the defect `{defect}` is detected", first is not None))
        if first is not None:
            report.notes.append(
                f"With `{defect}`, seed {first['seed']} is the first to fail: {first['violation']}."
            )


def main() -> int:
    parser = make_parser("random_faults", __doc__)
    parser.add_argument(
        "--real", action="store_true", help="use real processes; stores random_faults_real.json"
    )
    parser.add_argument(
        "--seeds", type=int, help="the number of seeds, from --seed on; default 10,000, or 50 real"
    )
    parser.add_argument(
        "--jobs", type=int, help="seeds at a time; default one per core, or 1 with --real"
    )
    parser.add_argument(
        "--replay", type=int, metavar="SEED", help="run one seed and print its events"
    )
    parser.add_argument(
        "--defect", choices=DEFECTS, help="put a former defect back for --replay, in virtual time"
    )
    parser.add_argument(
        "--matching",
        metavar="REGEX",
        help="only the seeds whose schedule matches, as --replay prints it",
    )
    arguments = parser.parse_args()
    if arguments.defect and (arguments.replay is None or arguments.real):
        parser.error("--defect needs --replay, without --real")
    if arguments.replay is not None:
        seed = arguments.replay
        outcome = run_processes(seed) if arguments.real else run_virtual(seed, arguments.defect)
        print(outcome.trace())
        return int(outcome.violation is not None)

    mode = "real" if arguments.real else "virtual"
    name = "random_faults_real" if arguments.real else "random_faults"
    count = arguments.seeds or (QUICK_SEEDS if arguments.quick else SEEDS)[mode]
    jobs = arguments.jobs or (1 if arguments.real or arguments.quick else os.cpu_count() or 1)
    report = Report(
        name, run_card({"mode": mode, "seeds": count, "quick": arguments.quick}, [arguments.seed])
    )
    seeds = range(arguments.seed, arguments.seed + count)
    if arguments.matching:
        draw = draw_real_schedule if arguments.real else draw_virtual_schedule
        seeds = [seed for seed in seeds if re.search(arguments.matching, repr(draw(seed)))]
    check_seeds(report, seeds, jobs, arguments.real)
    if not (arguments.real or arguments.quick):
        check_defects(report, arguments.seed, jobs)
    return report.finish(result_path(name, arguments, is_complete=len(seeds) >= SEEDS[mode]))


if __name__ == "__main__":
    sys.exit(main())
