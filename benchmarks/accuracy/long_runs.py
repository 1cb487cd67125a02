"""Repeats the rows of paper_claim.py with 10 Gbit/s, on runs of more than 3,000 steps.

    python benchmarks/accuracy/long_runs.py --data cifar10 --cache features --jobs 2

It trains the network of patch_network.py, whose steps are cheap enough for that. The joint batch
is the same on 8 and on 32 ranks. Synchronous SGD sends fp16, and gossip also gets outer momentum.

Hyperparameters are chosen with the first seed and without a straggler, by the accuracy on held-out
training images. Our default is not tuned, but takes the learning rate of synchronous SGD.
"""

from __future__ import annotations

import itertools
import sys
import threading
from collections import defaultdict
from collections.abc import Iterator
from concurrent.futures import Executor, ProcessPoolExecutor, ThreadPoolExecutor
from dataclasses import replace
from multiprocessing import get_context
from pathlib import Path
from statistics import fmean

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from shared import paper_simulation, patch_network, small_images, stored_runs
from shared.coordinate_search import search, search_lr
from shared.paper_report import PaperResults
from shared.paper_setups import HEADLINE, LONG_CLUSTERS, LONG_EPOCHS, LONG_METHODS, SEEDS, Setup
from shared.reporting import Bar, make_parser, run_card
from shared.stored_runs import Runs, StoredRuns

JOINT_BATCH = 256
FIRST_LR = 0.1
GOSSIP_MOMENTA = (0.2, 0.4, 0.6, 0.8)
MAX_LOSS_POINTS = 0.5


def train(setup: Setup, images: Path, settings: dict[str, float]) -> dict[str, float]:
    task = patch_network.PatchCifar(images, JOINT_BATCH // setup.cluster.ranks, setup.seed)
    return paper_simulation.train(setup, task, **settings)


def duration_s(setup: Setup, images: Path) -> float:
    """Returns the duration of a synchronous run, from that of its first tenth."""
    task = patch_network.PatchCifar(images, JOINT_BATCH // setup.cluster.ranks, setup.seed)
    return 10 * paper_simulation.duration_s(replace(setup, epochs=setup.epochs / 10), task)


class Experiment:
    """Adds runs, and the trials of their hyperparameters, to the stored ones. Thread-safe."""

    def __init__(self, stored: StoredRuns, pool: Executor, images: Path):
        self._stored = stored
        self._pool = pool
        self._images = images
        self._locks: dict[str, threading.Lock] = defaultdict(threading.Lock)

    def measure(self, setup: Setup) -> None:
        """Stores the result of `setup` with its best hyperparameters."""
        self._stored.measure({str(setup): lambda: self._tuned_run(setup)})

    def _tuned_run(self, setup: Setup) -> dict[str, float]:
        settings = self._tune(setup.method, setup.cluster.ranks)
        if setup.method != "sync_fp16" or setup.cluster == HEADLINE:
            return self._trial(setup, settings)
        # With the same joint batch, the cluster changes only the duration and the rounding errors.
        run = self._trial(replace(setup, cluster=HEADLINE), settings)
        return run | {"seconds": self._pool.submit(duration_s, setup, self._images).result()}

    def _tune(self, method: str, ranks: int) -> dict[str, float]:
        if method in ("lasgd", "sync_fp16"):  # whose joint batch does not depend on the ranks
            method, ranks = "sync_fp16", HEADLINE.ranks
        setup = Setup(method, replace(HEADLINE, ranks=ranks), LONG_EPOCHS)

        def error(settings: dict[str, float]) -> float:
            return 100 - (self._trial(setup, settings)["held_out"] or -float("inf"))

        start = {"lr": FIRST_LR}
        if ranks > HEADLINE.ranks:
            start = self._tune(method, HEADLINE.ranks)
        elif method == "osgp_momentum":
            start = self._tune("osgp", ranks) | {"outer_momentum": GOSSIP_MOMENTA[0]}
            start = search(error, start, {"outer_momentum": GOSSIP_MOMENTA})
        return start | {"lr": search_lr(lambda lr: error(start | {"lr": lr}), start["lr"])}

    def _trial(self, setup: Setup, settings: dict[str, float]) -> dict[str, float]:
        def wait_trained() -> dict[str, float]:
            return self._pool.submit(train, setup, self._images, settings).result()

        name = " | ".join([str(setup), *(f"{key} {value:g}" for key, value in settings.items())])
        with self._locks[name]:  # several setups can need the same trial
            self._stored.measure({name: wait_trained}, keep=True)
        return self._stored.runs[name]


def setups(ranks: list[int], methods: list[str]) -> Iterator[Setup]:
    """Yields the runs in the order of their seeds. 32 ranks get only the first one."""
    for seed, cluster, method in itertools.product(SEEDS, LONG_CLUSTERS, methods):
        if cluster.ranks in ranks and (cluster.ranks == 8 or seed == SEEDS[0]):
            for length in (1, 0.75, 0.5) if method == "sync_fp16" else (1,):
                yield Setup(method, cluster, length * LONG_EPOCHS, seed)


def bars(runs: Runs) -> Iterator[Bar]:
    results = PaperResults(runs, LONG_EPOCHS, baseline="sync_fp16")
    for cluster in LONG_CLUSTERS:
        top1 = {method: results.values("top1", method, cluster) for method in LONG_METHODS}
        if all(map(any, top1.values())):
            loss = fmean(top1["sync_fp16"]) - fmean(top1["lasgd"])
            yield Bar(f"{cluster}: points below synchronous SGD", loss, at_most=MAX_LOSS_POINTS)
            speedups = {method: results.speedup(method, cluster).value for method in top1}
            ours = speedups.pop("lasgd")
            lead = ours / max(speedups.values())
            yield Bar(f"{cluster}: speed-up / that of the best other method", lead, at_least=1)


def main() -> int:
    parser = make_parser("long_runs", __doc__)
    stored_runs.add_options(parser)
    parser.add_argument("--data", type=Path, required=True, help="CIFAR-10")
    parser.add_argument("--cache", type=Path, required=True, help="a folder for 2 GB of features")
    parser.add_argument("--ranks", type=int, nargs="+", choices=(8, 32), default=[8, 32])
    parser.add_argument("--methods", nargs="+", choices=LONG_METHODS, default=list(LONG_METHODS))
    arguments = parser.parse_args()
    if not (arguments.cache / "val_features.npy").exists():
        arguments.cache.mkdir(exist_ok=True)
        small_images.cache_images(arguments.data, arguments.cache, size=32)
        patch_network.cache_features(arguments.cache)
    card = run_card({"joint_batch": JOINT_BATCH, "epochs": LONG_EPOCHS}, SEEDS)
    stored = StoredRuns("long_runs", arguments, card, bars)
    with (
        ProcessPoolExecutor(arguments.jobs, get_context("spawn")) as pool,
        # Some threads only wait for another one's trial, so there are more than processes.
        ThreadPoolExecutor(5 * arguments.jobs) as threads,
    ):
        experiment = Experiment(stored, pool, arguments.cache)
        list(threads.map(experiment.measure, setups(arguments.ranks, arguments.methods)))
    return stored.finish()


if __name__ == "__main__":
    sys.exit(main())
