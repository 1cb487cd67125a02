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
speedup. The group `rival` tunes shared/decoupled_diloco.py, and shortens lasgd's runs to match it.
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

from lasgd.library.common.errors import format_count
from shared import decoupled_diloco, small_images, stored_runs
from shared.coordinate_search import Settings, search
from shared.development_clusters import (
    CLUSTERS,
    EQUAL,
    MANY,
    UNEQUAL,
    UNEQUAL_AND_THIN,
    WITH_RIVAL,
    WITHOUT_SLOWEST,
    Cluster,
    reference_speed,
)
from shared.development_runs import train_lasgd, train_synchronously
from shared.development_speedups import DURATIONS, SEEDS, scaled_name, speedup_over_rival
from shared.development_tasks import IMAGE_TASKS, NAMES, TUNED_ON, Task, find_task
from shared.reporting import Bar, make_parser, run_card
from shared.stored_runs import Runs, StoredRuns

QUICK_STEPS = 12
MAX_LR_CHANGES = 4
RIVAL_SEARCH_PASSES = 2

CLUSTER_GROUPS = {
    "speeds": UNEQUAL,
    "fewer": WITHOUT_SLOWEST,
    "links": EQUAL,
    "both": UNEQUAL_AND_THIN,
    "many": MANY,
}
GROUPS = [*CLUSTER_GROUPS, "alone", "rival"]
MAX_PERCENT_ABOVE_DDP = {
    **dict.fromkeys([*UNEQUAL, "4 ranks"], 2.0),
    "4 ranks, D = 400": 3.5,
    "4 ranks, D = 1,600": 8.0,
    "16 ranks, D = 400": 6.0,
}
MIN_SPEEDUP_OVER_RIVAL = 1.5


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

    def measure_rival(self, label: str, seed: int) -> None:
        """Tunes the rival on a cluster with the first seed, and then trains it with `seed`."""
        lr = self._tuned_lr(reference_speed(label))
        train = partial(self._rival, CLUSTERS[label], lr)

        def trial_name(settings: Settings) -> str:
            values = " ".join(f"{name}={value:g}" for name, value in settings.items())
            return f"{self._name} | rival on {label} | {values}"

        def trial_loss(settings: Settings) -> float:
            return self._loss(trial_name(settings), partial(train, settings, SEEDS[0]))

        best = decoupled_diloco.START
        for _ in range(RIVAL_SEARCH_PASSES):
            best = search(trial_loss, best, decoupled_diloco.VALUES)
        run = partial(train, best, seed)
        if seed == SEEDS[0]:
            run = self._stored.runs[trial_name(best)].copy
        self._stored.measure({f"{self._name} | rival on {label} | {seed}": run})

    def _rival(self, cluster: Cluster, lr: float, settings: Settings, seed: int) -> dict[str, Any]:
        train = partial(decoupled_diloco.train_decoupled_diloco, settings=settings)
        return self._record(train, cluster, lr, seed) | {"settings": settings}

    def _record(
        self, function: Callable[..., float], ranks: Cluster | float, lr: float, seed: int
    ) -> dict[str, Any]:
        loss = self._pool.submit(_train, self._task, function, ranks, lr, seed).result()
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
        loss = partial(self._trial_loss, speed)
        lr = self._task().lr if self._usual is None else self._usual._tuned_lr(speed)
        factor = 2.0 if loss(2 * lr) < loss(lr) else 0.5
        for _ in range(MAX_LR_CHANGES):
            if loss(factor * lr) >= loss(lr):
                break
            lr *= factor
        return lr


def measure_task(runs_for: Callable[[float], TaskRuns], groups: Sequence[str], seed: int) -> None:
    """Adds the `groups` of one task. `runs_for` takes a multiple of its usual steps."""
    clusters = {}
    for group in groups:
        clusters |= CLUSTER_GROUPS.get(group, {})
    runs_for(1).measure(clusters, seed)
    if "alone" in groups:
        for duration in DURATIONS:
            runs_for(duration).measure({}, seed)
    if "rival" in groups:
        for label in WITH_RIVAL:
            runs_for(1).measure_rival(label, seed)
        for duration in (0.5, 1):
            runs_for(duration).measure({label: CLUSTERS[label] for label in WITH_RIVAL}, seed)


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
        for label in WITH_RIVAL:
            speedup = speedup_over_rival(runs, task, label)
            if speedup is not None:
                what = f"{task}, {label}: speedup over the rival"
                yield Bar(what, speedup.factor, at_least=MIN_SPEEDUP_OVER_RIVAL)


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
                groups = arguments.groups
                if name in IMAGE_TASKS:  # the rival does not average BatchNorm's statistics
                    groups = [group for group in groups if group != "rival"]
                measure_task(partial(TaskRuns, name, task, stored, pool), groups, seed)
    return stored.finish()


if __name__ == "__main__":
    sys.exit(main())
