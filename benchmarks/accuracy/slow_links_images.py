"""Compares lasgd with synchronous SGD on CIFAR-10 at equal samples, when the model needs 400 steps
to travel.

    python benchmarks/accuracy/slow_links_images.py --data cifar10.tar.xz --jobs 2
        12 minutes
    python benchmarks/accuracy/slow_links_images.py --data cifar10.tar.xz --cells 4-small
        only four ranks

The small network and the recipe are those of many_ranks.py. Runs are in virtual time, with the
codec, the controller and the end of a real run. The simulated link also carries the status header,
which is a smaller part of each round with the wide network. `lasgd` uses the defaults of
`lasgd.attach` and the learning rate that is best for synchronous SGD with the first seed.
Synchronous SGD is computed as one process with all ranks' batches.
"""

from __future__ import annotations

import copy
import statistics
import sys
import tempfile
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace
from functools import partial
from multiprocessing import get_context
from pathlib import Path

import torch

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from accuracy import many_ranks
from accuracy.many_ranks import LASGD, STEP_S, STEPS, Run
from lasgd.emulation.cluster.network_model import NetworkModel
from shared import small_images
from shared.reporting import Bar, Report, make_parser, result_path, run_card
from shared.small_images import BATCH
from shared.virtual_training import TrainingLoop, train_simulated

DELAY, SEEDS, LEARNING_RATES = 400, (0, 1, 2), (0.0125, 0.025, 0.05, 0.1, 0.2)
CELLS = {"4-small": (4, (64, 64)), "16-small": (16, (64, 64)), "16-wide": (16, (128, 256))}
"""The ranks, and the widths of the network's last two convolutions."""


def top1(folder: Path, steps: int, cell: str, is_synchronous: bool, seed: int, lr: float) -> float:
    """Trains once, and returns the accuracy on the validation images in percent."""
    torch.set_num_threads(1)
    torch.manual_seed(seed)
    ranks, widths = CELLS[cell]
    model = small_images.small_network(widths)
    train = small_images.load_images("train", folder)
    loops = []
    for rank in range(1 if is_synchronous else ranks):
        replica, generator = copy.deepcopy(model), torch.Generator().manual_seed(1000 * seed + rank)
        optimizer = torch.optim.SGD(
            replica.parameters(), lr, momentum=0.9, weight_decay=5e-4, fused=True
        )
        count = BATCH * ranks if is_synchronous else BATCH
        loops.append(
            TrainingLoop(
                replica,
                [optimizer],
                partial(small_images.next_batch_loss, train, generator, count=count),
            )
        )
    if is_synchronous:
        for step in range(steps):
            loops[0].gradient()
            loops[0].update(step / steps)
        trained = loops[0].model
    else:
        simulation = Run(ranks, LASGD, DELAY, steps).simulation(loops[0])
        network = NetworkModel(
            ranks, 2 * (ranks - 1) / ranks * simulation.vector.nbytes / (DELAY * STEP_S)
        )
        trained = train_simulated(replace(simulation, network=network, wire="auto"), loops)
    val = small_images.load_images("val", folder)
    return 0.0 if trained is None else many_ranks.evaluate(trained, val)["top1"]


def main(argv: Sequence[str] | None = None) -> int:
    """Runs the benchmark and returns the exit code."""
    parser = make_parser("slow_links_images", __doc__)
    parser.add_argument(
        "--data", type=Path, required=True, help="CIFAR-10 as a folder or an archive"
    )
    parser.add_argument("--cells", nargs="+", choices=CELLS, default=list(CELLS))
    parser.add_argument("--jobs", type=int, default=1, help="the number of runs at a time")
    arguments = parser.parse_args(argv)
    steps, seeds, rates = (
        (10, SEEDS[:1], LEARNING_RATES[:2]) if arguments.quick else (STEPS, SEEDS, LEARNING_RATES)
    )
    report = Report(
        "slow_links_images",
        run_card({"quick": arguments.quick, "steps": steps, "delay": DELAY}, seeds),
    )
    with (
        tempfile.TemporaryDirectory() as folder,
        ProcessPoolExecutor(arguments.jobs, get_context("spawn")) as pool,
    ):
        small_images.cache_images(arguments.data, Path(folder))
        for cell in arguments.cells:
            synchronous, own = (
                partial(top1, Path(folder), steps, cell, flag) for flag in (True, False)
            )
            grid = dict(zip(rates, pool.map(partial(synchronous, seeds[0]), rates), strict=True))
            lr = max(grid, key=grid.__getitem__)
            pending = (
                pool.map(partial(own, lr=lr), seeds),
                pool.map(partial(synchronous, lr=lr), seeds[1:]),
            )
            figures = {"lr": lr, "lasgd": list(pending[0]), "sync_sgd": [grid[lr], *pending[1]]}
            report.figures[cell] = figures | {"grid": list(grid.items())}
            lost = [a - b for a, b in zip(figures["sync_sgd"], figures["lasgd"], strict=True)]
            what = "{} ranks, {} network: top-1 below synchronous SGD".format(*cell.split("-"))
            report.add(
                Bar(
                    what,
                    statistics.fmean(lost),
                    at_most=3,
                    unit=" points",
                    value_range=(min(lost), max(lost)),
                )
            )
    return report.finish(
        result_path("slow_links_images", arguments, set(arguments.cells) == set(CELLS))
    )


if __name__ == "__main__":
    sys.exit(main())
