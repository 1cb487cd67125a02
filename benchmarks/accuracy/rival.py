"""Measures how much sooner lasgd reaches the loss of GradientMail on slow links. Needs root.

    python benchmarks/accuracy/rival.py --only-tune --jobs 3
    python benchmarks/accuracy/rival.py

It needs Python 3.12 or later with `gradientmail[zstd]==0.0.2`. Four real ranks train on links on
which an fp32 all-reduce takes 400 steps. They are equally fast, or three have a quarter of the
speed.

For each task and mix of speeds, GradientMail's settings are tuned one at a time on runs of the full
length, and three of lasgd's on runs of half the length. Both then run with other seeds, and lasgd
also for shorter times. Each run is stored when it ends, and is not repeated. Delete the stored
result after a change to either method, because --again keeps the trials.

`ddp` is synchronous training on a free link, computed in one process. It shows how much any method
of averaging could gain over GradientMail.
"""

from __future__ import annotations

import itertools
import math
import sys
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests" / "support"))

from lasgd.algorithms.registry import DEFAULT_FRAGMENTS
from shared import padded_ranks, stored_runs
from shared.coordinate_search import Settings, search, search_lr
from shared.development_runs import STEP_S, train_synchronously
from shared.development_tasks import STEPS, find_task
from shared.reporting import Bar, make_parser, run_card
from shared.rival_results import CLUSTERS, DURATIONS, SEEDS, TASKS, TUNING_SEED, run_name, speedups
from shared.stored_runs import Runs, StoredRuns

MIN_SPEEDUP = 1.5
MAX_STEP_RATIO = 1.02
QUICK_STEPS = 40

FIRST_SETTINGS = {
    "alignment": "carry",
    "sync_every": 40,
    "outer_momentum": 0.6,
    "outer_lr": 0.7,
    "merge": "mean",
    "quorum": 4,
    "fragments": 4,
    "in_flight": 4,
}
"""Where the search begins. The link carries the 4-bit model in about 35 steps."""
VALUES = {
    "alignment": ("overwrite", "carry", "blend"),
    "sync_every": (20, 30, 40, 60, 90),
    "outer_momentum": (0.0, 0.3, 0.6, 0.8, 0.9),
    "outer_lr": (0.35, 0.5, 0.7, 1.0, 1.4, 2.0),
    "merge": ("mean", "radial"),
    "quorum": (1, 4),
    "fragments": (4, 8, 16),
    "in_flight": (2, 4),
}
LASGD_DEFAULTS = {"fragments": DEFAULT_FRAGMENTS, "outer_momentum": 0.75}
"""The defaults for sparse rounds on four ranks."""
LASGD_VALUES = {"fragments": (1, DEFAULT_FRAGMENTS), "outer_momentum": (0.65, 0.75, 0.85)}


class Comparison:
    """Adds the runs of one task on one cluster to the stored ones."""

    def __init__(self, stored: StoredRuns, task: str, cluster: str, steps: int):
        self._stored = stored
        self._task = task
        self._cluster = cluster
        self._steps = steps
        lr = find_task(task).lr
        self._settings = {
            "lasgd": {"lr": lr},
            "ddp": {"lr": lr},
            "gradientmail": {"lr": lr} | FIRST_SETTINGS,
        }

    def tune(self) -> None:
        """Finds the best settings of both methods."""
        self._tune_lr("lasgd", duration=0.5)
        self._settings["lasgd"] |= LASGD_DEFAULTS
        self._search("lasgd", LASGD_VALUES, duration=0.5)
        self._refine_lr("lasgd", duration=0.5)

        self._tune_lr("gradientmail", duration=1)
        self._search("gradientmail", VALUES, duration=1)
        # With other fragments, the link may carry more rounds.
        self._search("gradientmail", {"sync_every": VALUES["sync_every"]}, duration=1)
        self._tune_lr("gradientmail", duration=1)
        self._refine_lr("gradientmail", duration=1)

    def measure(self, seed: int) -> None:
        """Runs GradientMail, and lasgd for as long and until it has ended with a higher loss."""
        self._shorten("lasgd", self._final_loss("gradientmail", 1, seed), seed)

    def measure_ddp(self, seed: int) -> None:
        """Adds the runs of `ddp` after `measure`. It computes in this process, so call it alone."""
        rival = self._stored.runs[run_name(self._task, self._cluster, "gradientmail", seed)]
        self._tune_lr("ddp", duration=0.5)
        self._shorten("ddp", rival["loss"] or math.inf, seed)

    def _shorten(self, method: str, target: float, seed: int) -> None:
        for duration in reversed(DURATIONS):
            if self._final_loss(method, duration, seed) > target:
                break

    def _tune_lr(self, method: str, duration: float) -> None:
        first = self._settings[method]
        loss_of = partial(self._trial_loss, method, duration)
        lr = search_lr(lambda lr: loss_of(first | {"lr": lr}), first["lr"])
        self._settings[method] = first | {"lr": lr}

    def _refine_lr(self, method: str, duration: float) -> None:
        """Tries the rates halfway between the best one of `_tune_lr` and its neighbors."""
        lr = self._settings[method]["lr"]
        self._search(method, {"lr": (round(0.7 * lr, 6), lr, round(1.4 * lr, 6))}, duration)

    def _search(self, method: str, values: Mapping[str, Sequence[Any]], duration: float) -> None:
        loss_of = partial(self._trial_loss, method, duration)
        self._settings[method] = search(loss_of, self._settings[method], values)

    def _trial_loss(self, method: str, duration: float, settings: Settings) -> float:
        values = " ".join(f"{name}={value}" for name, value in settings.items())
        name = f"{self._task} | {self._cluster} | {method} | {values}"
        trial = partial(self._run, method, duration, settings, TUNING_SEED)
        self._stored.measure({name: trial}, keep=True)
        if self._stored.runs[name]["step_ratio"] > MAX_STEP_RATIO:  # the machine was too busy
            self._stored.add(name, trial())
        return self._stored.runs[name]["loss"] or math.inf

    def _final_loss(self, method: str, duration: float, seed: int) -> float:
        name = run_name(self._task, self._cluster, method, seed, duration)
        run = partial(self._run, method, duration, self._settings[method], seed)
        self._stored.measure({name: run})
        return self._stored.runs[name]["loss"] or math.inf

    def _run(self, method: str, duration: float, settings: Settings, seed: int) -> dict[str, Any]:
        from shared import gradientmail_run  # not at the top, so that --help needs no package

        steps = round(duration * self._steps)
        cluster = CLUSTERS[self._cluster]
        if method == "ddp":
            task = replace(find_task(self._task), steps=steps)
            loss = train_synchronously(task, sum(cluster.speeds), settings["lr"], seed)
            return {"loss": loss, "seconds": steps * STEP_S, "step_ratio": 1.0}
        run = padded_ranks.PaddedRun(self._task, cluster, steps, settings, seed)
        if method == "lasgd":
            return padded_ranks.measure(run, padded_ranks.train_lasgd)
        return padded_ranks.measure(run, gradientmail_run.train, gradientmail_run.serve)


def bars(runs: Runs) -> Iterator[Bar]:
    """Yields the speedups, and whether the machine was fast enough for the padded steps."""
    for task, cluster in itertools.product(TASKS, CLUSTERS):
        factors = [estimate.value for estimate in speedups(runs, task, cluster)]
        if factors:
            what = f"{task}, {cluster} speeds: speedup over GradientMail"
            yield Bar(what, fmean(factors), MIN_SPEEDUP, value_range=(min(factors), max(factors)))
    slowest = max((run["step_ratio"] for run in runs.values()), default=None)
    yield Bar("duration of a step relative to its padding", slowest, at_most=MAX_STEP_RATIO)


def main() -> int:
    parser = make_parser("rival", __doc__)
    stored_runs.add_options(parser)
    parser.add_argument("--only-tune", action="store_true", help="stop before the timed runs")
    parser.add_argument("--seeds", nargs="+", type=int, choices=SEEDS, default=SEEDS)
    arguments = parser.parse_args()
    card = run_card({"quick": arguments.quick, "gradientmail": "0.0.2"}, arguments.seeds)
    stored = StoredRuns("rival", arguments, card, bars)
    if arguments.quick:
        Comparison(stored, TASKS[0], "equal", QUICK_STEPS).measure(SEEDS[0])
        return stored.finish()

    seeds = [] if arguments.only_tune else arguments.seeds
    comparisons = [Comparison(stored, task, name, STEPS) for name in CLUSTERS for task in TASKS]
    with ThreadPoolExecutor(arguments.jobs) as threads:
        list(threads.map(Comparison.tune, comparisons))
        for seed in seeds:
            list(threads.map(partial(Comparison.measure, seed=seed), comparisons))
    for comparison, seed in itertools.product(comparisons, seeds):
        comparison.measure_ddp(seed)
    return stored.finish()


if __name__ == "__main__":
    sys.exit(main())
