"""Measures the census for a program that validates often, and gets the mean in each pause.

    python benchmarks/census/pauses.py --data cifar10 --jobs 2
    python benchmarks/census/pauses.py --data cifar10 --tasks flow --ranks 2 8 32

It runs in virtual time, and compares with the runs of run.py, which pause only at their end.
"""

import argparse
import math
import sys
import tempfile
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace
from functools import partial
from multiprocessing import get_context
from pathlib import Path

import torch

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from census import data, training
from census.runs import SEEDS, Case
from census.tasks import TASKS
from shared import stored_runs
from shared.reporting import Bar, make_parser, read_results, run_card
from shared.stored_runs import Runs, StoredRuns

MAX_LOSS_OF_EFFICIENCY = 0.03
FLOW = {2: 0.95, 8: 0.87, 32: 0.75}
"""The lowest acceptable efficiency of the task with a constant learning rate, by ranks."""


def train(case: Case, seed: int, interval: int) -> dict[str, float | None]:
    """Returns the held-out loss of the model that the program saves at its end."""
    torch.set_num_threads(1)
    loss = training.train_lasgd(case.scaled_task(), case.ranks, case.delay, seed, interval)
    return {"loss": round(loss, 6) if math.isfinite(loss) else None}


def with_pauses(case: Case, interval: int) -> Case:
    return replace(case, variant=f"a pause every {interval} steps")


def bars(census: Runs, arguments: argparse.Namespace, runs: Runs) -> Iterator[Bar]:
    for case in select_cases(arguments):
        own = with_pauses(case, arguments.interval)
        # Seeds differ by more than the bar, so only those that both have are compared.
        missing = {case.name(seed) for seed in SEEDS if own.name(seed) not in runs}
        paired = {name: run for name, run in census.items() if name not in missing}
        mean, unpaused = own.efficiency({**census, **runs}), case.efficiency(paired)
        if mean is None:
            continue
        label = f"{case.task}, {case.ranks} ranks, D = {case.delay:g}"
        if unpaused is not None:
            what = f"{label}: {mean:.2f} against {unpaused:.2f} without pauses"
            yield Bar(what, unpaused - mean, at_most=MAX_LOSS_OF_EFFICIENCY)
        if case.task == "flow" and case.delay == 10:
            yield Bar(label, mean, at_least=FLOW[case.ranks])


def select_cases(arguments: argparse.Namespace) -> list[Case]:
    return [
        Case(task, ranks, delay)
        for ranks in arguments.ranks
        for delay in arguments.delays
        for task in arguments.tasks
    ]


def main() -> int:
    parser = make_parser("census_pauses", __doc__)
    stored_runs.add_options(parser)
    parser.add_argument("--data", type=Path, required=True, help="CIFAR-10")
    parser.add_argument("--cache", type=Path, help="a folder in which the decoded images are kept")
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=list(TASKS))
    parser.add_argument("--ranks", nargs="+", type=int, choices=FLOW, default=[2])
    parser.add_argument("--delays", nargs="+", type=float, default=[10, 100])
    parser.add_argument("--interval", type=int, default=50, help="the steps between two pauses")
    parser.add_argument("--seeds", nargs="+", type=int, choices=SEEDS, default=SEEDS)
    arguments = parser.parse_args()
    if arguments.quick:
        arguments.tasks, arguments.delays, arguments.seeds = ["flow"], [10], [0]
    census = read_results()["census"]["figures"]["runs"]
    card = run_card({"interval": arguments.interval}, SEEDS)
    stored = StoredRuns("census_pauses", arguments, card, partial(bars, census, arguments))

    with (
        tempfile.TemporaryDirectory() as folder,
        ProcessPoolExecutor(arguments.jobs, get_context("spawn")) as pool,
    ):
        data.use_images(arguments.data, arguments.cache or Path(folder))

        def wait_trained(case: Case, seed: int) -> dict[str, float | None]:
            return pool.submit(train, case, seed, arguments.interval).result()

        for seed in arguments.seeds:
            selected = {}
            for case in select_cases(arguments):
                name = with_pauses(case, arguments.interval).name(seed)
                selected[name] = partial(wait_trained, case, seed)
            stored.measure(selected)
    return stored.finish()


if __name__ == "__main__":
    sys.exit(main())
