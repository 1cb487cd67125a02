"""Tests the paper's claim that LASGD trains faster than synchronous SGD and than gossip.

    python benchmarks/accuracy/paper_claim.py --data cifar10-png --jobs 2
    python benchmarks/accuracy/paper_claim.py --data cifar10-png --parts headline

A small network learns the lossless images of CIFAR-10 in virtual time, on clusters that have the
timing of ResNet-50. paper_claim_on_hosts.py runs the same comparison on real machines.

    headline    six methods on 8 ranks with 10 Gbit/s, with three seeds
    8-ranks     the same with 10 and 100 Gbit/s, with and without a straggler
    32-ranks    likewise
    default     `lasgd` with its defaults on all of those clusters
    delays      slower links
    additions   from plain LASGD to the default of `lasgd`, one addition at a time
    alone       one machine, with and without outer momentum

A learning rate is doubled or halved with the first seed, until both neighbors are less accurate.
`tuned_as` says on which runs. Each run is stored when it ends and is not repeated, so the command
can be interrupted. Delete the stored result after a change to an algorithm, because --again keeps
the trials.
"""

from __future__ import annotations

import sys
import tempfile
import threading
from collections import defaultdict
from collections.abc import Iterator, Sequence
from concurrent.futures import Executor, ProcessPoolExecutor, ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from lasgd.algorithms import registry
from shared import paper_setups, paper_simulation, small_images, stored_runs
from shared.coordinate_search import search_lr
from shared.fast_cifar import FastCifar
from shared.paper_setups import (
    BATCH_SIZES,
    CLUSTERS,
    EPOCHS,
    HEADLINE,
    LENGTHS,
    METHODS,
    ONE_MACHINE,
    SEEDS,
    Cluster,
    Setup,
    error_rate,
)
from shared.reporting import Bar, make_parser, run_card
from shared.stored_runs import Runs, StoredRuns

FIRST_LR = 0.4
LR_SOURCES = {
    "fragments": "plain_lasgd",
    "outer_momentum": "sync_sgd",
    "lasgd": "sync_sgd",
}
"""Our additions are not tuned. Users are told to keep the learning rate of synchronous SGD."""
MIN_SYNCHRONOUS_TOP1 = 80
MAX_BEHIND = 0.3


def comparison(clusters: Sequence[Cluster], methods: Sequence[str], seed: int = 0) -> list[Setup]:
    """Returns the runs of `methods` on each cluster, and the shorter ones of synchronous SGD."""
    setups = []
    for cluster in clusters:
        setups += [Setup(method, cluster, EPOCHS, seed) for method in methods]
        setups += [Setup("sync_sgd", cluster, length * EPOCHS, seed) for length in LENGTHS]
    return setups


PARTS = {
    "headline": [setup for seed in SEEDS for setup in comparison([HEADLINE], [*METHODS], seed)],
    "8-ranks": comparison([each for each in CLUSTERS if each.ranks == 8], [*METHODS]),
    "32-ranks": comparison([each for each in CLUSTERS if each.ranks == 32], [*METHODS]),
    "default": [Setup("lasgd", cluster) for cluster in CLUSTERS],
    "delays": comparison(paper_setups.BY_DELAY, ["plain_lasgd", *paper_setups.GOSSIP]),
    "additions": comparison([HEADLINE, paper_setups.SLOW_LINK], [*paper_setups.ADDITIONS]),
    "alone": [
        Setup(method, ONE_MACHINE, epochs)
        for epochs in (EPOCHS / 2, EPOCHS)
        for method in paper_setups.SINGLE_MACHINE
    ],
}


def trained_as(setup: Setup) -> Setup:
    """Returns the setup that gives the accuracy of `setup`.

    A synchronous method computes the same at any speed of ranks and links, so it is trained once.
    """
    is_synchronous = setup.method in METHODS and registry.find(setup.method).is_synchronous
    if is_synchronous and setup.cluster != ONE_MACHINE:
        return replace(setup, cluster=Cluster(setup.cluster.ranks, HEADLINE.gbit))
    return setup


def tuned_as(setup: Setup) -> Setup:
    """Returns the setup that gives the learning rate of `setup`."""
    if setup.cluster == ONE_MACHINE:
        return setup
    method = LR_SOURCES.get(setup.method, setup.method)
    cluster = trained_as(replace(setup, method=method)).cluster
    epochs = EPOCHS if setup.epochs > EPOCHS / 2 else setup.epochs
    is_lasgd_ahead = cluster.ranks > HEADLINE.ranks and cluster.gbit > HEADLINE.gbit
    if is_lasgd_ahead and method in paper_setups.GOSSIP:
        return Setup(method, cluster, epochs)  # the lead must not be due to a lack of tuning
    # To save time, a straggler or a link faster than the headline's gets no tuning of its own.
    return Setup(method, Cluster(cluster.ranks, min(cluster.gbit, HEADLINE.gbit)), epochs)


def train(setup: Setup, lr: float, images: Path) -> dict[str, float]:
    task = FastCifar(images, BATCH_SIZES[setup.cluster.ranks], setup.seed)
    return paper_simulation.train(setup, task, lr)


def duration_s(setup: Setup, images: Path) -> float:
    task = FastCifar(images, BATCH_SIZES[setup.cluster.ranks], setup.seed)
    return paper_simulation.duration_s(setup, task)


class Experiment:
    """Adds runs, and the trials of their learning rates, to the stored ones. Thread-safe."""

    def __init__(self, stored: StoredRuns, pool: Executor, images: Path):
        self._stored = stored
        self._pool = pool
        self._images = images
        self._locks: dict[str, threading.Lock] = defaultdict(threading.Lock)

    def measure(self, setup: Setup) -> None:
        """Stores the result of `setup` with its best learning rate."""
        self._stored.measure({str(setup): partial(self._tuned_run, setup)})

    def _tuned_run(self, setup: Setup) -> dict[str, Any]:
        trained = trained_as(setup)
        lr = self._best_lr(tuned_as(setup))
        run = self._trial(trained, lr)
        if trained != setup:
            duration = self._pool.submit(duration_s, setup, self._images)
            run = run | {"seconds": duration.result()}
        return run

    def _best_lr(self, setup: Setup) -> float:
        return search_lr(lambda lr: error_rate(self._trial(setup, lr)), self._first_lr(setup))

    def _first_lr(self, setup: Setup) -> float:
        """Returns where the search begins."""
        if setup.cluster == ONE_MACHINE:
            return FIRST_LR / HEADLINE.ranks
        is_server = setup.method == "parameter_server"  # which adds the updates of its workers
        if setup.cluster == HEADLINE:
            return FIRST_LR / HEADLINE.ranks if is_server else FIRST_LR
        lr = self._best_lr(Setup(setup.method, HEADLINE, setup.epochs))
        if setup.cluster.gbit < HEADLINE.gbit:
            return lr / 2
        return lr * HEADLINE.ranks / setup.cluster.ranks if is_server else lr

    def _trial(self, setup: Setup, lr: float) -> dict[str, Any]:
        def wait_trained() -> dict[str, float]:
            return self._pool.submit(train, setup, lr, self._images).result()

        name = f"{setup} | lr {lr:g}"
        with self._locks[name]:  # several setups can need the same trial
            self._stored.measure({name: wait_trained}, keep=True)
        return self._stored.runs[name]


def bars(runs: Runs) -> Iterator[Bar]:
    """Yields the accuracy of synchronous SGD, and how far the default is behind plain LASGD."""
    for cluster in CLUSTERS:
        plain, ours = (runs.get(str(Setup(each, cluster))) for each in ("plain_lasgd", "lasgd"))
        if plain and ours and cluster.ranks == HEADLINE.ranks:
            what = f"{cluster}: the default is behind plain LASGD by"
            yield Bar(what, plain["top1"] - ours["top1"], at_most=MAX_BEHIND, unit=" points")
    for cluster in (HEADLINE, paper_setups.MANY_RANKS):
        if run := runs.get(str(Setup("sync_sgd", cluster))):
            what = f"top-1 of synchronous SGD on {cluster.ranks} ranks"
            yield Bar(what, run["top1"], at_least=MIN_SYNCHRONOUS_TOP1, unit=" %")


def main() -> int:
    parser = make_parser("paper_claim", __doc__)
    stored_runs.add_options(parser)
    parser.add_argument("--data", type=Path, required=True, help="CIFAR-10")
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=list(PARTS))
    arguments = parser.parse_args()
    setups = dict.fromkeys(setup for part in arguments.parts for setup in PARTS[part])
    if arguments.quick:
        setups = [Setup(method, HEADLINE, epochs=0.05) for method in METHODS]
    settings = {"quick": arguments.quick, "batch_sizes": BATCH_SIZES}
    stored = StoredRuns("paper_claim", arguments, run_card(settings, SEEDS), bars)

    with (
        tempfile.TemporaryDirectory() as folder,
        ProcessPoolExecutor(arguments.jobs, get_context("spawn")) as pool,
        # Some threads only wait for another one's trial, so there are more than processes.
        ThreadPoolExecutor(3 * arguments.jobs) as threads,
    ):
        small_images.cache_images(arguments.data, Path(folder), size=32)
        experiment = Experiment(stored, pool, Path(folder))
        list(threads.map(experiment.measure, setups))
    return stored.finish()


if __name__ == "__main__":
    sys.exit(main())
