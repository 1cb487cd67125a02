"""Measures the census for a program that validates and saves, and so gets the mean in its pauses.

    python benchmarks/census/pauses.py --data cifar10 --jobs 2
    python benchmarks/census/pauses.py --data cifar10 --tasks flow --ranks 2 8 32 --interval 0

It runs in virtual time, and compares with the replicas and the references that run.py has stored.
A rank that pauses idles until all ranks have paused and one further cycle is complete.
"""

import argparse
import contextlib
import math
import sys
import tempfile
from collections.abc import Iterator, Sequence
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
from lasgd.averaging.model import pause
from lasgd.ddp.pauses.statistics import RunningStatistics
from lasgd.lab.simulator.simulation import adapt_optimizers, build_cluster, create_replica
from shared import stored_runs
from shared.reporting import Bar, make_parser, read_results, run_card
from shared.stored_runs import Runs, StoredRuns

MAX_LOSS_OF_EFFICIENCY = 0.03
FLOW = {2: 0.95, 8: 0.87, 32: 0.75}
"""The lowest acceptable efficiency of the task with a constant learning rate, by ranks."""


class Finished(Exception):
    """Ends the simulation after the last pause."""


class PausingLoop:
    """A rank that idles after each `interval` steps, and after its last, until it is resumed."""

    def __init__(self, loop: training.ProgramLoop, steps: int, interval: int):
        self.loop = loop
        self.steps = 0
        self.is_pausing = False
        self._has_gradient = False
        self._last_step = steps
        self._interval = interval or steps

    def begin(self) -> None:
        pass

    def gradient(self) -> None:
        self._has_gradient = not self.is_pausing
        if self._has_gradient:
            self.loop.gradient()

    def update(self, progress: float) -> None:
        if self._has_gradient:
            self.loop.update()
            self.steps += 1
            self.is_pausing = self.steps % self._interval == 0 or self.steps == self._last_step


def equalize_statistics(models: Sequence[torch.nn.Module]) -> None:
    parts = [RunningStatistics([model]) for model in models]
    if not parts[0].read():
        return
    shares = [each.share(each.read(), len(parts), each is parts[0]) for each in parts]
    for each in parts:
        each.write(sum(shares).numpy().tobytes())


def train(case: Case, seed: int, interval: int) -> dict[str, float | None]:
    """Returns the held-out loss of the model that the program saves at its end."""
    torch.set_num_threads(1)
    task = case.scaled_task()
    loops = training.create_loops(task, case.ranks, seed)
    ranks = [PausingLoop(loop, task.steps, interval) for loop in loops]
    simulation = training.configure(loops, 100 * task.steps, case.delay, seed)
    replicas = [
        create_replica(simulation, rank, loop.model, loop.optimizers)
        for rank, loop in enumerate(loops)
    ]
    rounds = 0  # that have ended since all ranks paused, of which the first had begun before

    def on_round() -> None:
        nonlocal rounds
        for rank, replica, override in zip(ranks, replicas, overrides, strict=True):
            if rank.is_pausing:
                override.expect_corrections()
                pause.hand_over_rest(replica)
        rounds = (rounds + 1) * all(rank.is_pausing for rank in ranks)
        if rounds > len(replicas[0].fragments):
            rounds = 0
            for rank, replica in zip(ranks, replicas, strict=True):
                pause.take_mean(replica)
                rank.is_pausing = False
            equalize_statistics([loop.model for loop in loops])
            if ranks[0].steps == task.steps:
                overrides[0].follow_corrections()
                raise Finished

    cluster, run_state = build_cluster(simulation, replicas, ranks, on_round=on_round)
    overrides = [
        adapt_optimizers(loop.optimizers, replica, run_state, simulation.algorithm)
        for loop, replica in zip(loops, replicas, strict=True)
    ]
    with contextlib.suppress(Finished):
        cluster.run()
    loops[0].begin()
    loss = task.held_out_loss(loops[0].final_model) if loops[0].final_model else math.inf
    return {"loss": round(loss, 6) if math.isfinite(loss) else None}


def with_pauses(case: Case, interval: int) -> Case:
    return replace(case, variant=f"a pause every {interval} steps" if interval else "a last pause")


def bars(census: Runs, arguments: argparse.Namespace, runs: Runs) -> Iterator[Bar]:
    for case in select_cases(arguments):
        own = with_pauses(case, arguments.interval)
        # Seeds differ by more than the bar, so only those that both have are compared.
        missing = {case.name(seed) for seed in SEEDS if own.name(seed) not in runs}
        paired = {name: run for name, run in census.items() if name not in missing}
        mean, replica = own.efficiency({**census, **runs}), case.efficiency(paired)
        if mean is None:
            continue
        label = f"{case.task}, {case.ranks} ranks, D = {case.delay:g}"
        if replica is not None:
            what = f"{label}: {mean:.2f} against {replica:.2f} for a replica"
            yield Bar(what, replica - mean, at_most=MAX_LOSS_OF_EFFICIENCY)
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
    parser.add_argument("--interval", type=int, default=50, help="0 pauses only at the end")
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
