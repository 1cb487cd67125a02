"""Repeats some stored runs of development_set.py, to check that a change has not raised the loss.

It has the runs with unequal ranks, and those in which an all-reduce takes 400 steps.

    python benchmarks/accuracy/same_loss.py --data cifar10.tar.xz --jobs 2 --again
"""

from __future__ import annotations

import itertools
import sys
import tempfile
from collections import defaultdict
from collections.abc import Iterator, Mapping
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from statistics import fmean
from typing import Any

import torch

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from shared import small_images, stored_runs
from shared.development_clusters import CLUSTERS
from shared.development_runs import train_lasgd
from shared.development_tasks import NAMES, find_task
from shared.reporting import Bar, make_parser, read_results, run_card
from shared.stored_runs import Runs, StoredRuns

REPEATED = [
    "1, 1/4, 1/4, 1/4",
    "1, 1/10, 1/10, 1/10",
    "4 ranks, D = 400",
    "1, 1/4, 1/4, 1/4, D = 400",
]
MAX_MEAN_PERCENT = 1.0
MAX_TASK_PERCENT = 1.0


def repeat(name: str, earlier: Mapping[str, Any], images: Path) -> dict[str, float]:
    """Trains the run "task | cluster | seed" with the learning rate of its `earlier` record."""
    torch.set_num_threads(1)
    task, label, seed = name.split(" | ")
    loss = train_lasgd(find_task(task, images), CLUSTERS[label], earlier["lr"], int(seed))
    return {"loss": loss, "percent": 100 * (loss / earlier["loss"] - 1)}


def bars(runs: Runs) -> Iterator[Bar]:
    """Yields a bar for each task and cluster, and one for each cluster's mean over the tasks."""
    percents = defaultdict(lambda: defaultdict(list))
    for name, run in runs.items():
        task, label, _ = name.split(" | ")
        percents[label][task].append(run["percent"])
    for label, by_task in percents.items():
        means = {task: fmean(by_seed) for task, by_seed in by_task.items()}
        what = f"{label}: increase of the loss"
        extremes = min(means.values()), max(means.values())
        yield Bar(what, fmean(means.values()), None, MAX_MEAN_PERCENT, " %", extremes)
        for task, percent in means.items():
            yield Bar(f"{task}, {what}", percent, None, MAX_TASK_PERCENT, " %")


def main() -> int:
    parser = make_parser("same_loss", __doc__)
    stored_runs.add_options(parser)
    parser.add_argument("--data", type=Path, required=True, help="CIFAR-10")
    parser.add_argument("--tasks", nargs="+", choices=NAMES, default=NAMES)
    parser.add_argument("--clusters", nargs="+", choices=CLUSTERS, default=REPEATED)
    parser.add_argument("--seeds", nargs="+", type=int, default=[0])
    arguments = parser.parse_args()
    card = run_card({"quick": arguments.quick}, arguments.seeds)
    stored = StoredRuns("same_loss", arguments, card, bars)
    earlier = read_results()["development_set"]["figures"]["runs"]
    cases = itertools.product(arguments.tasks, arguments.clusters, map(str, arguments.seeds))
    names = [name for name in map(" | ".join, cases) if name in earlier]
    if arguments.quick:
        names = names[:1]

    with (
        tempfile.TemporaryDirectory() as folder,
        ProcessPoolExecutor(arguments.jobs, get_context("spawn")) as pool,
    ):

        def wait_repeated(name: str) -> dict[str, float]:
            return pool.submit(repeat, name, earlier[name], Path(folder)).result()

        small_images.cache_images(arguments.data, Path(folder))
        stored.measure({name: partial(wait_repeated, name) for name in names})
    return stored.finish()


if __name__ == "__main__":
    sys.exit(main())
