"""Does --sync ever lose a file, go back behind a checkpoint, or mix two of them?

Each seed is a history of three machines with real folders, without a network or PyTorch: saves,
renames, rotation, users who delete and copy, separate trainings, and kills and power losses between
any two file operations. tests/support/sync_histories/history.py has the invariants. Needs Linux.

The run also plants each of several faults, and reports the first seed that detects it. Each
block of seeds is stored when it ends, and a second call adds the missing ones.
"""

import contextlib
import multiprocessing
import sys
from collections import Counter
from collections.abc import Iterator
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests" / "support"))

from shared.reporting import Bar, make_parser, run_card
from shared.stored_runs import Runs, StoredRuns, add_options
from sync_histories.defects import DEFECTS
from sync_histories.history import run_history

NAME = "folder_histories"
SEEDS = 10_000
QUICK_SEEDS = 3
BLOCK_SEEDS = 500


def check_seeds(seeds: range, jobs: int) -> dict:
    events: Counter[str] = Counter()
    violations = {}
    with multiprocessing.get_context("spawn").Pool(jobs) as pool:
        for seed, outcome in zip(seeds, pool.imap(run_history, seeds), strict=True):
            events.update(event.partition(":")[0] for event in outcome.events)
            if outcome.violation:
                violations[seed] = outcome.violation
                print(f"seed {seed}: {outcome.violation}", flush=True)
    return {"histories": len(seeds), "events": events, "violations": violations}


def check_defect(name: str, seeds: range) -> dict:
    with DEFECTS[name]():
        return {"first_seed": next((seed for seed in seeds if run_history(seed).violation), None)}


def bars(runs: Runs) -> Iterator[Bar]:
    blocks = [run for name, run in runs.items() if name not in DEFECTS]
    histories = sum(run["histories"] for run in blocks)
    violations = sum(len(run["violations"]) for run in blocks)
    yield Bar(f"violations in {histories:,} histories", violations, at_most=0)
    for name in DEFECTS:
        if name in runs:
            yield Bar(f"the defect `{name}` is detected", runs[name]["first_seed"] is not None)


def main() -> int:
    parser = make_parser(NAME, __doc__)
    parser.add_argument("--seeds", type=int, default=SEEDS, help="the number, from --seed on")
    add_options(parser)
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
    stored = StoredRuns(NAME, arguments, run_card({"seeds": count}, [arguments.seed]), bars)
    for begin in range(0, count, BLOCK_SEEDS):
        block = seeds[begin : begin + BLOCK_SEEDS]
        name = f"seeds {block[0]} to {block[-1]}"
        stored.measure({name: partial(check_seeds, block, arguments.jobs)})
    for name in () if arguments.quick else DEFECTS:
        if arguments.again or name not in stored.runs:
            stored.add(name, check_defect(name, seeds))  # a history needs the main thread
    return stored.finish()


if __name__ == "__main__":
    sys.exit(main())
