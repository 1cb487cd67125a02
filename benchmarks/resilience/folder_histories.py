"""Does --sync ever lose a file, go back behind a checkpoint, or mix two of them?

Each seed is a history of three machines with real folders, without a network or PyTorch: saves,
renames, rotation, users who delete and copy, separate trainings, and kills and power losses between
any two file operations. tests/support/sync_histories/history.py has the invariants. Needs Linux.

The run also plants each of several faults, and reports the first seed that detects it.
"""

import contextlib
import multiprocessing
import sys
from collections import Counter
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests" / "support"))

from shared.reporting import Bar, Report, make_parser, result_path, run_card
from sync_histories.defects import DEFECTS
from sync_histories.history import run_history

NAME = "folder_histories"
SEEDS = 10_000
QUICK_SEEDS = 3


def check_seeds(report: Report, seeds: range, jobs: int) -> None:
    events: Counter[str] = Counter()
    violations = {}
    with multiprocessing.get_context("spawn").Pool(jobs) as pool:
        for seed, outcome in zip(seeds, pool.imap(run_history, seeds), strict=True):
            events.update(event.partition(":")[0] for event in outcome.events)
            if outcome.violation:
                violations[seed] = outcome.violation
                print(f"seed {seed}: {outcome.violation}", flush=True)
            if (seed + 1) % 500 == 0:
                print(f"up to seed {seed:,}: {len(violations)} violations", flush=True)
    report.figures |= {"events": events, "violations": violations}
    report.add(Bar(f"violations in {len(seeds):,} histories", len(violations), at_most=0))


def check_defects(report: Report, seeds: range) -> None:
    for name, plant in DEFECTS.items():
        with plant():
            first = next((seed for seed in seeds if run_history(seed).violation), None)
        report.figures[name] = first
        report.add(Bar(f"the defect `{name}` is detected", first is not None))


def main() -> int:
    parser = make_parser(NAME, __doc__)
    parser.add_argument("--seeds", type=int, default=SEEDS, help="the number, from --seed on")
    parser.add_argument("--jobs", type=int, default=1, help="seeds at a time")
    parser.add_argument("--replay", type=int, metavar="SEED", help="print the events of one seed")
    parser.add_argument("--defect", choices=DEFECTS, help="plant a fault for --replay")
    arguments = parser.parse_args()
    if arguments.replay is not None:
        with DEFECTS.get(arguments.defect, contextlib.nullcontext)():
            outcome = run_history(arguments.replay)
        print(*outcome.events, outcome.violation or "no violation", sep="\n")
        return int(bool(outcome.violation))

    count = QUICK_SEEDS if arguments.quick else arguments.seeds
    seeds = range(arguments.seed, arguments.seed + count)
    report = Report(NAME, run_card({"seeds": count, "quick": arguments.quick}, [arguments.seed]))
    check_seeds(report, seeds, arguments.jobs)
    if not arguments.quick:
        check_defects(report, seeds)
    return report.finish(result_path(NAME, arguments, is_complete=count >= SEEDS))


if __name__ == "__main__":
    sys.exit(main())
