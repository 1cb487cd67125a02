"""Tests the paper's claim that LASGD trains faster than synchronous SGD and than gossip.

    python benchmarks/accuracy/paper_claim.py --data cifar10 --cache features --jobs 2

The network of patch_network.py takes more than 3,000 steps in virtual time, on clusters that have
the timing of ResNet-50. paper_claim_on_hosts.py runs the same comparison on real machines.

All methods have the same optimizer and the same joint batch, on 8 and on 32 ranks. Synchronous SGD
sends fp16. A learning rate is doubled or halved with the first seed and without a straggler, until
both neighbors are less accurate on held-out training images. Our default is not tuned, but takes
the learning rate of synchronous SGD.

Each run is stored when it ends and is not repeated, so the command can be interrupted.
"""

import itertools
import math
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

from lasgd.algorithms import registry
from shared import paper_simulation, patch_network, small_images, stored_runs
from shared.coordinate_search import search_lr
from shared.paper_report import PaperResults
from shared.paper_setups import (
    CLUSTERS,
    EPOCHS,
    HEADLINE,
    JOINT_BATCH,
    LENGTHS,
    SEEDS,
    SIMULATED_METHODS,
    Setup,
)
from shared.reporting import Bar, make_parser, run_card
from shared.stored_runs import Runs, StoredRuns

FIRST_LR = 0.2
MAX_LOSS_POINTS = 0.5


def train(setup: Setup, images: Path, lr: float) -> dict[str, float]:
    task = patch_network.PatchCifar(images, JOINT_BATCH // setup.cluster.ranks, setup.seed)
    return paper_simulation.train(setup, task, lr)


def duration_s(setup: Setup, images: Path) -> float:
    """Returns the duration of a synchronous run, from that of its first tenth."""
    task = patch_network.PatchCifar(images, JOINT_BATCH // setup.cluster.ranks, setup.seed)
    return 10 * paper_simulation.duration_s(replace(setup, epochs=setup.epochs / 10), task)


def trained_as(setup: Setup) -> Setup:
    """Returns the setup that gives the accuracy of `setup`.

    A straggler changes only the duration of a synchronous method. With the same joint batch, so
    does the number of ranks under synchronous SGD, apart from rounding errors.
    """
    if setup.method == "sync_sgd":
        return replace(setup, cluster=HEADLINE)
    if registry.find(setup.method).is_synchronous:
        return replace(setup, cluster=replace(setup.cluster, has_straggler=False))
    return setup


class Experiment:
    """Adds runs, and the trials of their learning rates, to the stored ones. Thread-safe."""

    def __init__(self, stored: StoredRuns, pool: Executor, images: Path):
        self._stored = stored
        self._pool = pool
        self._images = images
        self._locks: dict[str, threading.Lock] = defaultdict(threading.Lock)

    def measure(self, setup: Setup) -> None:
        """Stores the result of `setup` with its best learning rate."""
        self._stored.measure({str(setup): lambda: self._tuned_run(setup)})

    def _tuned_run(self, setup: Setup) -> dict[str, float]:
        lr = self._best_lr(setup.method, setup.cluster.ranks)
        trained = trained_as(setup)
        run = self._trial(trained, lr)
        if trained == setup:
            return run
        return run | {"seconds": self._pool.submit(duration_s, setup, self._images).result()}

    def _best_lr(self, method: str, ranks: int) -> float:
        if method == "lasgd":
            method = "sync_sgd"
        setup = trained_as(Setup(method, replace(HEADLINE, ranks=ranks)))

        def error(lr: float) -> float:
            return 100 - (self._trial(setup, lr)["held_out"] or -math.inf)

        if method == "parameter_server":  # which adds the updates of its workers
            return search_lr(error, FIRST_LR / ranks)
        if setup.cluster == HEADLINE:
            return search_lr(error, FIRST_LR)
        return search_lr(error, self._best_lr(method, HEADLINE.ranks))

    def _trial(self, setup: Setup, lr: float) -> dict[str, float]:
        def wait_trained() -> dict[str, float]:
            return self._pool.submit(train, setup, self._images, lr).result()

        name = f"{setup} | lr {lr:g}"
        with self._locks[name]:  # several setups can need the same trial
            self._stored.measure({name: wait_trained}, keep=True)
        return self._stored.runs[name]


def setups(ranks: list[int], methods: list[str]) -> Iterator[Setup]:
    """Yields the runs in the order of their seeds. 32 ranks get only the first one."""
    for seed, cluster, method in itertools.product(SEEDS, CLUSTERS, methods):
        if cluster.ranks in ranks and (cluster.ranks == 8 or seed == SEEDS[0]):
            for length in LENGTHS if method == "sync_sgd" else (1,):
                yield Setup(method, cluster, length * EPOCHS, seed)


def bars(runs: Runs) -> Iterator[Bar]:
    results = PaperResults(runs)
    for cluster in CLUSTERS:
        top1 = {method: results.values("top1", method, cluster) for method in SIMULATED_METHODS}
        if all(map(any, top1.values())):
            loss = fmean(top1["sync_sgd"]) - fmean(top1["lasgd"])
            yield Bar(f"{cluster}: points below synchronous SGD", loss, at_most=MAX_LOSS_POINTS)
            speedups = {method: results.speedup(method, cluster).value for method in top1}
            ours = speedups.pop("lasgd")
            lead = ours / max(speedups.values())
            yield Bar(f"{cluster}: speed-up / that of the best other method", lead, at_least=1)


def main() -> int:
    parser = make_parser("paper_claim", __doc__)
    stored_runs.add_options(parser)
    parser.add_argument("--data", type=Path, required=True, help="CIFAR-10")
    parser.add_argument("--cache", type=Path, required=True, help="a folder for 2 GB of features")
    parser.add_argument("--ranks", type=int, nargs="+", choices=(8, 32), default=[8, 32])
    parser.add_argument(
        "--methods", nargs="+", choices=SIMULATED_METHODS, default=list(SIMULATED_METHODS)
    )
    arguments = parser.parse_args()
    if not (arguments.cache / "val_features.npy").exists():
        arguments.cache.mkdir(exist_ok=True)
        small_images.cache_images(arguments.data, arguments.cache, size=32)
        patch_network.cache_features(arguments.cache)
    card = run_card({"joint_batch": JOINT_BATCH, "epochs": EPOCHS}, SEEDS)
    stored = StoredRuns("paper_claim", arguments, card, bars)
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
