"""Switches off each mechanism and each fitted constant of the update rule, one at a time.

    python benchmarks/accuracy/ablation.py --data cifar10.tar.xz --jobs 2
    python benchmarks/accuracy/ablation.py --only boost int8 --seeds 0 1 2
    python benchmarks/accuracy/ablation.py --data cifar10.tar.xz --quick

shared/ablation_mechanisms.py lists the patches, and the cases in which each should matter most. A
case is a task of development_set.py, with half of its steps, or of shared/ablation_tasks.py on a
simulated cluster. Stored runs are not repeated, so an interrupted benchmark continues where it was.
Delete the result when the algorithm changes.

The bars say only that every patch has changed a run. `--quick` checks that with the first case of
each, in short runs with tiny batches.
"""

from __future__ import annotations

import ast
import contextlib
import functools
import inspect
import math
import pkgutil
import sys
import tempfile
import textwrap
from collections.abc import Iterator, Sequence
from concurrent.futures import Executor, ProcessPoolExecutor
from dataclasses import replace
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from typing import Any
from unittest import mock

import torch

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from lasgd.lab.simulator.driver import SimulatedCluster
from shared import small_images, stored_runs
from shared.ablation_mechanisms import MECHANISMS
from shared.ablation_tables import DEFAULT, comparisons
from shared.ablation_tasks import FIXED_TASKS, TUNED_TASKS
from shared.development_clusters import CLUSTERS, Cluster
from shared.development_runs import train_lasgd, train_synchronously
from shared.development_tasks import IMAGE_TASKS, Task, find_task
from shared.reporting import Bar, make_parser, read_results, run_card
from shared.stored_runs import Runs, StoredRuns

STEPS = 400
QUICK_STEPS = 150

# From D = 20 on, a run stays in the sparse rounds with which it begins.
ALL_CLUSTERS = CLUSTERS | {
    "1, and 3 at 0.5": Cluster((1, *(0.5,) * 3)),
    "1, and 7 at 0.4": Cluster((1, *(0.4,) * 7)),
    "2 ranks, with a pause": Cluster((1, 1), pause_steps=150),
    "4 ranks, D = 19": Cluster((1,) * 4, 19),
    "4 ranks, D = 4,000": Cluster((1,) * 4, 4000),
    "2 ranks, D = 60": Cluster((1, 1), 60),
    "2 ranks, D = 400": Cluster((1, 1), 400),
    "2 ranks, D = 400, with latency": Cluster((1, 1), 400, latency_steps=0.5),
    "6 ranks": Cluster((1,) * 6),
    "8 ranks, D = 19": Cluster((1,) * 8, 19),
    "8 ranks, D = 400": Cluster((1,) * 8, 400),
    "16 ranks, D = 19": Cluster((1,) * 16, 19),
}


# One run, in a worker process


@functools.cache
def _task(name: str, images: Path, is_quick: bool) -> Task:
    torch.set_num_threads(1)
    task = (FIXED_TASKS | TUNED_TASKS).get(name) or find_task(name, images)
    if is_quick:
        return replace(task, steps=QUICK_STEPS, batch_size=2, held_out_samples=20)
    return replace(task, steps=STEPS)


@functools.cache
def _tuned_lr(task: str, cluster: Cluster) -> float:
    """Returns the learning rate that suits DDP with the nearest total speed."""
    if task in FIXED_TASKS:
        return FIXED_TASKS[task].lr
    if task in TUNED_TASKS:
        shortened = replace(TUNED_TASKS[task], steps=STEPS)
        train_ddp = partial(train_synchronously, shortened, sum(cluster.speeds), seed=0)
        return min((shortened.lr * 2**power for power in range(-2, 3)), key=train_ddp)
    prefix = f"{task} | DDP "
    lrs = {}
    for name, run in read_results()["development_set"]["figures"]["runs"].items():
        if name.startswith(prefix) and name.endswith(" | 0"):
            lrs[float(name.removeprefix(prefix).removesuffix(" | 0"))] = run["lr"]
    return lrs[min(lrs, key=lambda speed: abs(speed - sum(cluster.speeds)))]


@contextlib.contextmanager
def _observing_rounds() -> Iterator[list[float]]:
    """Yields a list that receives the times at which simulated rounds end."""
    finish = SimulatedCluster._finish_all_reduce
    ends_s = []

    def finish_observed(cluster: SimulatedCluster, joined: Any) -> None:
        ends_s.append(cluster.clock.now_s)
        finish(cluster, joined)

    with mock.patch.object(SimulatedCluster, "_finish_all_reduce", finish_observed):
        yield ends_s


def train(variant: str, case: str, seed: int, images: Path, is_quick: bool) -> dict[str, Any]:
    """Trains one case without the mechanism `variant`, or with all if that is DEFAULT."""
    task_name, label = case.split(" | ")
    task = _task(task_name, images, is_quick)
    cluster = ALL_CLUSTERS[label]
    lr = _tuned_lr(task_name, cluster)

    record: dict[str, Any] = {"lr": lr, "steps": task.steps}
    with _observing_rounds() as ends_s, contextlib.ExitStack() as patches:
        if variant != DEFAULT:
            record["nodes"] = sum(map(source_nodes, MECHANISMS[variant].source))
            for target, value in MECHANISMS[variant].patches.items():
                patches.enter_context(mock.patch(target, value))
        loss = train_lasgd(task, cluster, lr, seed)
    return record | {"loss": loss if math.isfinite(loss) else None, "seconds": ends_s[-1]}


def source_nodes(name: str) -> int:
    """Returns the syntax-tree nodes of a module, class or function, by its dotted name."""
    source = inspect.getsource(pkgutil.resolve_name(name))
    return _count_nodes(ast.parse(textwrap.dedent(source)))


def _count_nodes(node: ast.AST) -> int:
    is_docstring = isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)
    if is_docstring or isinstance(node, ast.Import | ast.ImportFrom):
        return 0
    return 1 + sum(map(_count_nodes, ast.iter_child_nodes(node)))


# The benchmark


def bars(runs: Runs) -> Iterator[Bar]:
    """Yields for each mechanism with stored runs whether its patch has changed one of them."""
    for name, by_case in comparisons(runs).items():
        pairs = [pair for by_seed in by_case.values() for pair in by_seed]
        has_effect = any(without["loss"] != default["loss"] for without, default in pairs)
        yield Bar(f"{name}: the patch changes a run", has_effect)


def _wait_trained(pool: Executor, *arguments: Any) -> dict[str, Any]:
    return pool.submit(train, *arguments).result()


def main(argv: Sequence[str] | None = None) -> int:
    """Runs the benchmark and returns the exit code."""
    parser = make_parser("ablation", __doc__)
    stored_runs.add_options(parser)
    parser.add_argument("--data", type=Path, help="CIFAR-10, without which image tasks are skipped")
    parser.add_argument(
        "--only", nargs="+", default=[""], help="the mechanisms whose names contain one of these"
    )
    parser.add_argument("--seeds", nargs="+", type=int, default=[0])
    arguments = parser.parse_args(argv)
    card = run_card({"quick": arguments.quick}, arguments.seeds)
    stored = StoredRuns("ablation", arguments, card, bars)

    selected = []
    for name, mechanism in MECHANISMS.items():
        if any(part in name for part in arguments.only):
            cases = mechanism.cases[:1] if arguments.quick else mechanism.cases
            selected += [(variant, case) for case in cases for variant in (DEFAULT, name)]

    with (
        tempfile.TemporaryDirectory() as folder,
        ProcessPoolExecutor(arguments.jobs, get_context("spawn")) as pool,
    ):
        images = Path(folder)
        if arguments.data:
            small_images.cache_images(arguments.data, images)
        runs = {}
        for seed in arguments.seeds:
            for variant, case in selected:
                if arguments.data or case.partition(" | ")[0] not in IMAGE_TASKS:
                    run = partial(_wait_trained, pool, variant, case, seed, images, arguments.quick)
                    runs[f"{variant} | {case} | {seed}"] = run
        stored.measure(runs)
    return stored.finish()


if __name__ == "__main__":
    sys.exit(main())
