"""Measures how much of DDP's learning `lasgd` keeps, on tasks of many kinds, in virtual time.

    python benchmarks/census/run.py --data cifar10 --jobs 2
    python benchmarks/census/run.py --data cifar10 --parts two --tasks gpt conv --seeds 0

    two, eight, many   2, 8 and 32 ranks, with DDP's best learning rate
    rates, long        half and twice that rate, and four times the steps, for DDP too
    ablation           the variants of the rule in variants.py; give it --out results/ablation.json

The joint batch is the same for any number of ranks, and the mean that a DDP program would save is
evaluated. Stored runs are not repeated, so delete the result when the update rule changes.
"""

import argparse
import math
import sys
import tempfile
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from unittest import mock

import torch

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from census import data, training
from census.runs import ROWS, SEEDS, Case, geometric_mean
from census.tasks import SPECIAL, TASKS
from census.variants import VARIANTS, Variant
from shared import stored_runs
from shared.reporting import Bar, make_parser, run_card
from shared.stored_runs import Runs, StoredRuns

PARTS = [*dict.fromkeys(row.part for row in ROWS), "ablation"]
QUICK_STEPS = 0.05


def train(case: Case, seed: int) -> dict[str, float | None]:
    """Returns the record of one run, whose loss is None if it has diverged."""
    torch.set_num_threads(1)
    task = case.scaled_task()
    variant = VARIANTS.get(case.variant, Variant([]))
    with ExitStack() as stack:
        for name, value in variant.patches.items():
            stack.enter_context(mock.patch(name, value))
        if case.delay is None:
            loss = training.train_ddp(task, case.ranks, seed)
        else:
            loss = training.train_lasgd(task, case.ranks, case.delay, seed, **variant.options)
    return {"loss": round(loss, 6) if math.isfinite(loss) else None}


def select_cases(arguments: argparse.Namespace) -> Iterator[Case]:
    for part in arguments.parts:
        for row in ROWS:
            cluster = row.cluster
            is_selected = cluster.ranks in arguments.ranks and cluster.delay in arguments.delays
            if row.part == part and is_selected:
                yield from row.cases()
        for name, variant in VARIANTS.items() if part == "ablation" else ():
            for case in variant.cases:
                yield from (case, replace(case, variant=name))


def bars(runs: Runs) -> Iterator[Bar]:
    for row in ROWS:
        if not (seeds := row.seeds(runs)):
            continue
        label = f"{row.label} ({seeds} of {len(SEEDS)} seeds)"
        by_task = row.efficiencies(runs)
        worst = min(by_task, key=by_task.__getitem__)
        if row.worst is None:
            yield Bar(f"{label}: no task diverges", by_task[worst] > 0)
        else:
            yield Bar(f"{label}: worst task, {worst}", by_task[worst], at_least=row.worst)
        if row.mean is not None:
            yield Bar(f"{label}: mean", geometric_mean(by_task.values()), at_least=row.mean)


def main() -> int:
    parser = make_parser("census", __doc__)
    stored_runs.add_options(parser)
    parser.add_argument("--data", type=Path, required=True, help="CIFAR-10")
    parser.add_argument("--cache", type=Path, help="a folder in which the decoded images are kept")
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=PARTS[:-1])
    parser.add_argument("--tasks", nargs="+", choices=TASKS | SPECIAL, default=[*TASKS, *SPECIAL])
    parser.add_argument("--ranks", nargs="+", type=int, default=[2, 8, 32])
    parser.add_argument("--delays", nargs="+", type=int, default=[1, 10, 100])
    parser.add_argument("--seeds", nargs="+", type=int, choices=SEEDS, default=SEEDS)
    arguments = parser.parse_args()
    cases = [case for case in select_cases(arguments) if case.task in arguments.tasks]
    if arguments.quick:
        cases = [Case(task, 2, steps=QUICK_STEPS) for task in TASKS]
    stored = StoredRuns("census", arguments, run_card({"quick": arguments.quick}, SEEDS), bars)

    with (
        tempfile.TemporaryDirectory() as folder,
        ProcessPoolExecutor(arguments.jobs, get_context("spawn")) as pool,
    ):
        data.use_images(arguments.data, arguments.cache or Path(folder))

        def wait_trained(case: Case, seed: int) -> dict[str, float | None]:
            return pool.submit(train, case, seed).result()

        selected = {}
        for seed in arguments.seeds:
            for case in cases:
                for each in (*case.references(), case):
                    selected[each.name(seed)] = partial(wait_trained, each, seed)
        stored.measure(selected)
    return stored.finish()


if __name__ == "__main__":
    sys.exit(main())
