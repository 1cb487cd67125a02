"""Compares `lasgd.attach` with DistributedDataParallel (DDP) on bfloat16 parameters, a rare head
and Muon.

    python benchmarks/accuracy/optimizers.py               all tasks, three seeds
    python benchmarks/accuracy/optimizers.py --quick       smoke test

Both train the tasks of shared/optimizer_tasks.py with the same world size, samples and
hyperparameters. A task holds if the mean error exceeds that of DDP by no more than the range of
DDP's errors over the seeds, and no rank is reset.

The ranks are threads that average over Gloo. DDP's steps are computed in one thread, from the mean
gradient.
"""

from __future__ import annotations

import statistics
import sys
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests" / "support"))

import torch

import lasgd
from optimizer_tasks import BATCH, TASKS, MasterCopySGD, Task, perceptron
from shared.reporting import Bar, Report, make_parser, result_path, run_card
from thread_ranks import run_ranks

PAUSE_S = 0.003
"""A pause in each local step. It stands for computation on a GPU, during which the cores are free
for averaging."""
QUICK_STEPS = 20


def train_with_ddp(task: Task, seed: int, ranks: int) -> float:
    """Returns the error after steps along the mean gradient of all ranks' batches, which is what
    DDP computes.
    """
    generators = [batch_generator(seed, rank) for rank in range(ranks)]
    for _ in range(task.steps):
        torch.stack(
            [task.loss(task.model, generator) for generator in generators]
        ).mean().backward()
        task.step()
    return task.error()


def train_with_lasgd(tasks: Sequence[Task], seed: int) -> tuple[float, int]:
    """Trains one of `tasks` on each rank.

    Returns the error of the final average and the number of resets.
    """

    def train(rank: int, group) -> int:
        task, generator = tasks[rank], batch_generator(seed, rank)
        samples = len(tasks) * task.steps * BATCH
        with lasgd.attach(
            task.model, task.optimizers, samples=samples, batch_size=BATCH, group=group
        ) as averaging:
            while not averaging.finished:
                task.loss(task.model, generator).backward()
                task.step()
                time.sleep(PAUSE_S)
        return len(averaging.runtime.run_state.membership.health_incidents)

    resets = run_ranks(len(tasks), train)[0]
    return tasks[0].error(), resets


def batch_generator(seed: int, rank: int) -> torch.Generator:
    """Returns the generator from which a rank draws its batches."""
    return torch.Generator().manual_seed(1000 * seed + rank)


def is_master_copy_refused(ranks: int) -> bool:
    """Returns whether an optimizer with a master copy of the weights ends the run with an error
    that says so.
    """
    try:
        train_with_lasgd(
            [perceptron(0, lambda p: [MasterCopySGD(p, 0.01)]) for _ in range(ranks)], 0
        )
    except lasgd.LasgdError as error:
        return "overwrites the parameters" in str(error)
    return False


def main(argv: Sequence[str] | None = None) -> int:
    """Runs the benchmark and returns the exit code."""
    parser = make_parser("optimizers", __doc__)
    parser.add_argument("--ranks", type=int, default=2, help="default %(default)s")
    parser.add_argument(
        "--tasks", nargs="+", choices=TASKS, default=list(TASKS), help="default: all"
    )
    arguments = parser.parse_args(argv)
    torch.set_num_threads(1)
    ranks = arguments.ranks
    seeds = range(arguments.seed, arguments.seed + (1 if arguments.quick else 3))
    report = Report("optimizers", run_card({"quick": arguments.quick, "ranks": ranks}, seeds))

    def make(name: str, seed: int) -> Task:
        return (
            replace(TASKS[name](seed), steps=QUICK_STEPS) if arguments.quick else TASKS[name](seed)
        )

    for name in arguments.tasks:
        ddp = [train_with_ddp(make(name, seed), seed, ranks) for seed in seeds]
        runs = [train_with_lasgd([make(name, seed) for _ in range(ranks)], seed) for seed in seeds]
        errors, resets = zip(*runs, strict=True)
        report.figures[name] = {"ddp_error": ddp, "error": errors, "resets": resets}
        print(f"    {name}: {report.figures[name]}", flush=True)
        limit = float(f"{statistics.fmean(ddp) + max(ddp) - min(ddp):.4g}")
        report.add(
            Bar(
                f"{name}: error",
                statistics.fmean(errors),
                at_most=limit,
                value_range=(min(errors), max(errors)),
            )
        )
    report.add(
        Bar(
            "resets of healthy ranks",
            sum(sum(each["resets"]) for each in report.figures.values()),
            at_most=0,
        )
    )
    report.add(Bar("an optimizer with a master copy is refused", is_master_copy_refused(ranks)))
    return report.finish(
        result_path("optimizers", arguments, ranks == 2 and {*arguments.tasks} == {*TASKS})
    )


if __name__ == "__main__":
    sys.exit(main())
