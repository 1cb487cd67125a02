"""Names the runs of the census, and computes efficiencies from their stored losses."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from statistics import fmean

from census.tasks import SPECIAL, TASKS, Task
from shared.stored_runs import Runs

SEEDS = (0, 1, 2)


def efficiency(ours: Iterable[float], whole: Iterable[float], half: Iterable[float]) -> float:
    """Returns the statistical efficiency: the share of its steps with which DDP reaches our loss.

    The arguments are the losses of several seeds: ours, and DDP's with all steps and with half of
    them. The result is interpolated between DDP's runs, so it is an extrapolation below 0.5 and
    above 1. Source of the term: A. Qiao et al., "Pollux", arXiv 2008.12260.
    """
    ours_log, whole_log, half_log = (fmean(map(math.log, each)) for each in (ours, whole, half))
    return 2 ** ((whole_log - ours_log) / (half_log - whole_log))


@dataclass(frozen=True)
class Case:
    """A task on a cluster. `lr` and `steps` are factors of the task's own values."""

    task: str
    ranks: int
    delay: float | None = 10
    """The steps that an fp32 all-reduce takes, or None for DDP."""
    lr: float = 1
    steps: float = 1
    variant: str = ""
    """A key of `variants.VARIANTS`, or "" for the default rule."""

    def name(self, seed: int) -> str:
        method = "DDP" if self.delay is None else f"D = {self.delay:g}"
        parts = [self.task, f"{self.ranks} ranks", method, self.variant]
        parts += [f"lr x {self.lr:g}", f"steps x {self.steps:g}", f"seed {seed}"]
        return " | ".join(filter(None, parts))

    def scaled_task(self) -> Task:
        task = (TASKS | SPECIAL)[self.task]
        return replace(task, lr=self.lr * task.lr, steps=round(self.steps * task.steps))

    def references(self) -> tuple[Case, Case]:
        """Returns the runs of DDP with all steps, and with half of them."""
        ranks = self.ranks if self.scaled_task().depends_on_split else 1
        whole = replace(self, ranks=ranks, delay=None, variant="")
        return whole, replace(whole, steps=self.steps / 2)

    def losses(self, runs: Runs) -> list[float]:
        """Returns the losses of the stored seeds, which are infinite after divergence."""
        names = [self.name(seed) for seed in SEEDS]
        return [runs[name]["loss"] or math.inf for name in names if name in runs]

    def efficiency(self, runs: Runs) -> float | None:
        """Returns None if runs are missing, or if DDP is unstable or gains nothing from steps."""
        whole, half = (each.losses(runs) for each in self.references())
        ours = self.losses(runs)
        if not (ours and whole and half) or math.inf in whole + half or fmean(whole) >= fmean(half):
            return None
        # A higher rate counts as unstable if it costs DDP more than half of its steps.
        _, usual_half = replace(self, lr=1).references()
        if self.lr > 1 and fmean(whole) > fmean(usual_half.losses(runs) or [math.inf]):
            return None
        return efficiency(ours, whole, half)


@dataclass(frozen=True)
class Row:
    """All tasks on one cluster, and the lowest acceptable efficiencies."""

    part: str
    cluster: Case
    worst: float | None = None
    mean: float | None = None

    @property
    def label(self) -> str:
        cluster = self.cluster
        label = f"{cluster.ranks} ranks, D = {cluster.delay:g}"
        if cluster.lr != 1:
            label += f", lr x {cluster.lr:g}"
        if cluster.steps != 1:
            label += f", steps x {cluster.steps:g}"
        return label

    def cases(self, tasks: Iterable[str] = TASKS) -> list[Case]:
        return [replace(self.cluster, task=task) for task in tasks]

    def efficiencies(self, runs: Runs, tasks: Iterable[str] = TASKS) -> dict[str, float]:
        """Returns the efficiency of each task that has one."""
        by_task = {case.task: case.efficiency(runs) for case in self.cases(tasks)}
        return {task: value for task, value in by_task.items() if value is not None}

    def seeds(self, runs: Runs) -> int:
        """Returns the number of seeds that all tasks have."""
        return min(len(case.losses(runs)) for case in self.cases())


def _rows() -> Iterator[Row]:
    for delay in (1, 10, 100):
        yield Row("two", Case("", 2, delay), worst=0.8, mean=1.0)
    for delay in (1, 10):
        yield Row("eight", Case("", 8, delay), worst=0.65, mean=0.85)
    yield Row("eight", Case("", 8, 100))
    for delay in (1, 10):
        yield Row("many", Case("", 32, delay))
    for ranks in (2, 8):
        yield Row("rates", Case("", ranks, lr=0.5), worst=0.6)
        yield Row("rates", Case("", ranks, lr=2), worst=0.6)
        yield Row("long", Case("", ranks, steps=4), worst=0.6)


ROWS = list(_rows())


def geometric_mean(values: Iterable[float]) -> float:
    """Like that of `statistics`, but a task that has diverged makes it 0."""
    values = list(values)
    return math.prod(values) ** (1 / len(values))
