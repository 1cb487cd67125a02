"""Compares lasgd's defaults with DDP and with one machine, on unequal ranks and on thin links.

    python benchmarks/accuracy/development_set.py --data cifar10.tar.xz --jobs 2
    python benchmarks/accuracy/development_set.py --tasks gpt lora --groups speeds

The tasks are those of shared/development_tasks.py, and lasgd runs in virtual time with real
gradients. Every run takes as long as the fastest machine needs for the task's steps. DDP has a free
link and batch sizes in proportion to the speeds, so it trains on as many samples as lasgd.

The learning rate is tuned by factors of two with the first seed, separately for one machine and for
each total speed of DDP. lasgd gets that of DDP. Stored runs are not repeated, so delete the result
when the algorithm changes.

The group `alone` trains one machine for shorter and longer times, which turns a loss into a
speedup. That machine also tries outer momentum. The figure in the
documentation needs `--groups plotted alone --seeds 0`.
"""

from __future__ import annotations

import functools
import math
import statistics
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Executor, ProcessPoolExecutor
from dataclasses import replace
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from typing import Any

import torch

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from lasgd.common.errors import format_count
from shared import small_images, stored_runs
from shared.coordinate_search import search_lr
from shared.development_clusters import (
    CLUSTERS,
    EQUAL,
    MANY,
    PLOTTED,
    UNEQUAL,
    UNEQUAL_AND_THIN,
    WITHOUT_SLOWEST,
    Cluster,
    reference_speed,
)
from shared.development_runs import train_alone, train_lasgd, train_synchronously
from shared.development_speedups import (
    ALONE_WITH_MOMENTUM,
    DURATIONS,
    SEEDS,
    scaled_name,
)
from shared.development_tasks import IMAGE_TASKS, NAMES, TUNED_ON, Task, find_task
from shared.reporting import Bar, make_parser, run_card
from shared.stored_runs import Runs, StoredRuns

QUICK_STEPS = 12
ALONE_MOMENTUM = 0.65
"""The outer momentum of one machine, which is what four ranks get."""

CLUSTER_GROUPS = {
    "speeds": UNEQUAL,
    "fewer": WITHOUT_SLOWEST,
    "links": EQUAL,
    "both": UNEQUAL_AND_THIN,
    "many": MANY,
    "plotted": {label: CLUSTERS[label] for label in PLOTTED},
}
GROUPS = [*CLUSTER_GROUPS, "alone"]
MAX_PERCENT_ABOVE_DDP = {
    **dict.fromkeys([*UNEQUAL, "4 ranks"], 2.0),
    "4 ranks, D = 400": 3.5,
    "4 ranks, D = 1,600": 8.0,
    "16 ranks, D = 400": 6.0,
}


# Measuring


@functools.cache
def _task(name: str, images: Path | None, is_quick: bool, duration: float) -> Task:
    torch.set_num_threads(1)
    task = find_task(name, images)
    steps = QUICK_STEPS if is_quick else task.steps
    return replace(task, steps=round(duration * steps))


def _train(task: Callable[[], Task], function: Callable[..., float], *arguments: Any) -> float:
    return function(task(), *arguments)


class TaskRuns:
    """Adds the runs of one task to the stored ones."""

    def __init__(
        self,
        name: str,
        task: Callable[[float], Task],
        stored: StoredRuns,
        pool: Executor,
        duration: float = 1,
    ):
        """`task(duration)` returns the task with that many times its usual steps."""
        self._name = scaled_name(name, duration)
        self._task = partial(task, duration)
        self._stored = stored
        self._pool = pool
        self._usual = None if duration == 1 else TaskRuns(name, task, stored, pool)

    def measure(self, clusters: dict[str, Cluster], seed: int) -> None:
        """Trains lasgd on the `clusters`, and their baselines, with one seed."""
        runs = {}
        for speed in {1.0, *map(reference_speed, clusters)}:
            lr = self._tuned_lr(speed)
            name = f"{self._name} | DDP {speed:g} | {seed}"
            runs[name] = partial(self._synchronous, speed, lr, seed)
        for label, cluster in clusters.items():
            lr = self._tuned_lr(reference_speed(label))
            name = f"{self._name} | {label} | {seed}"
            runs[name] = partial(self._record, train_lasgd, cluster, lr, seed)
        self._stored.measure(runs)

    def measure_outer_momentum(self) -> None:
        """Tunes one machine with outer momentum, with the first seed."""
        prefix = f"{self._name} | {ALONE_WITH_MOMENTUM} |"

        def loss_of(lr: float) -> float:
            trial = partial(self._record, train_alone, ALONE_MOMENTUM, lr, SEEDS[0])
            return self._loss(f"{prefix} lr {lr:g}", trial)

        lr = search_lr(loss_of, self._tuned_lr(1))
        best = self._stored.runs[f"{prefix} lr {lr:g}"]
        self._stored.measure({f"{prefix} {SEEDS[0]}": best.copy})

    def _record(
        self, function: Callable[..., float], argument: Cluster | float, lr: float, seed: int
    ) -> dict[str, Any]:
        loss = self._pool.submit(_train, self._task, function, argument, lr, seed).result()
        return {"loss": loss if math.isfinite(loss) else None, "lr": lr}

    def _loss(self, name: str, trial: Callable[[], dict[str, Any]]) -> float:
        """Returns the loss of a tuning trial, which is run unless it is stored."""
        self._stored.measure({name: trial}, keep=True)
        return self._stored.runs[name]["loss"] or math.inf

    def _synchronous(self, speed: float, lr: float, seed: int) -> dict[str, Any]:
        if seed == SEEDS[0]:
            return self._stored.runs[self._trial_name(speed, lr)]
        return self._record(train_synchronously, speed, lr, seed)

    def _trial_name(self, speed: float, lr: float) -> str:
        return f"{self._name} | DDP {speed:g} | lr {lr:g}"

    def _trial_loss(self, speed: float, lr: float) -> float:
        trial = partial(self._record, train_synchronously, speed, lr, SEEDS[0])
        return self._loss(self._trial_name(speed, lr), trial)

    def _tuned_lr(self, speed: float) -> float:
        """Doubles or halves the learning rate for as long as the loss improves."""
        lr = self._task().lr if self._usual is None else self._usual._tuned_lr(speed)
        return search_lr(partial(self._trial_loss, speed), lr)


def measure_task(runs_for: Callable[[float], TaskRuns], groups: Sequence[str], seed: int) -> None:
    """Adds the `groups` of one task. `runs_for` takes a multiple of its usual steps."""
    clusters = {}
    for group in groups:
        clusters |= CLUSTER_GROUPS.get(group, {})
    runs_for(1).measure(clusters, seed)
    if "alone" in groups:
        for duration in DURATIONS:
            runs_for(duration).measure({}, seed)
            runs_for(duration).measure_outer_momentum()


# Bars


def percent_above(runs: Runs, task: str, label: str, reference: str) -> list[float]:
    """Returns by how much one entry's loss exceeds another's, for each seed that both have."""
    changes = []
    for seed in SEEDS:
        own = runs.get(f"{task} | {label} | {seed}")
        other = runs.get(f"{task} | {reference} | {seed}")
        if own and other:
            changes.append(100 * ((own["loss"] or math.inf) / other["loss"] - 1))
    return changes


def _seed_spread(runs: Runs, task: str, label: str) -> float:
    """Returns the range of an entry's losses, in percent of the lowest."""
    records = filter(None, (runs.get(f"{task} | {label} | {seed}") for seed in SEEDS))
    losses = [record["loss"] for record in records] or [1.0]
    return round(100 * (max(losses) / min(losses) - 1), 2)


def _comparisons(runs: Runs, task: str, label: str) -> Iterator[tuple[str, str, float]]:
    """Yields the description, the entry and the limit in percent of each reference."""
    if label in MAX_PERCENT_ABOVE_DDP:
        yield "DDP", f"DDP {reference_speed(label):g}", MAX_PERCENT_ABOVE_DDP[label]
    yield "the fastest machine alone", "DDP 1", _seed_spread(runs, task, "DDP 1")
    if (fewer := f"{label} without the slowest") in WITHOUT_SLOWEST:
        yield "the run without its slowest rank", fewer, _seed_spread(runs, task, fewer)


def bars(runs: Runs) -> Iterator[Bar]:
    """Yields the bars of the stored runs, each with the mean over the seeds that it has."""
    for task in NAMES:
        for label in CLUSTERS:
            for description, reference, limit in _comparisons(runs, task, label):
                changes = percent_above(runs, task, label, reference)
                if not changes:
                    continue
                seeds = format_count(len(changes), "seed")
                what = f"{task} ({seeds}), {label}: loss above {description}"
                extremes = min(changes), max(changes)
                yield Bar(what, statistics.fmean(changes), None, limit, " %", extremes)


def main(argv: Sequence[str] | None = None) -> int:
    """Runs the benchmark and returns the exit code."""
    parser = make_parser("development_set", __doc__)
    stored_runs.add_options(parser)
    parser.add_argument("--data", type=Path, help="CIFAR-10, without which image tasks are skipped")
    parser.add_argument("--tasks", nargs="+", choices=NAMES, default=NAMES)
    parser.add_argument("--groups", nargs="+", choices=GROUPS, default=GROUPS)
    parser.add_argument("--seeds", nargs="+", type=int, choices=SEEDS, default=SEEDS)
    arguments = parser.parse_args(argv)
    names = [name for name in arguments.tasks if arguments.data or name not in IMAGE_TASKS]
    seeds = SEEDS[:1] if arguments.quick else arguments.seeds
    card = run_card({"quick": arguments.quick, "tuned_on": TUNED_ON}, seeds)
    stored = StoredRuns("development_set", arguments, card, bars)

    with (
        tempfile.TemporaryDirectory() as folder,
        ProcessPoolExecutor(arguments.jobs, get_context("spawn")) as pool,
    ):
        images = Path(folder)
        if set(names) & set(IMAGE_TASKS):
            small_images.cache_images(arguments.data, images)
        for seed in seeds:
            for name in names:
                task = partial(_task, name, images, arguments.quick)
                measure_task(partial(TaskRuns, name, task, stored, pool), arguments.groups, seed)
    return stored.finish()


if __name__ == "__main__":
    sys.exit(main())
