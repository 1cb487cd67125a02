"""Trains CIFAR-10 to 90 % on eight simulated ranks with a slow link and a straggler.

    python benchmarks/accuracy/converged.py --data cifar10-png --jobs 2 --again
    python benchmarks/accuracy/converged.py --data cifar10-png --methods lasgd --again

The images must be the lossless ones. A baseline's learning rate is doubled or halved on shorter
runs until both neighbors have a higher validation loss, and `lasgd` uses that of `sync_sgd`. Each
run is stored when it ends, and is not repeated without --again.
"""

from __future__ import annotations

import functools
import math
import sys
import tempfile
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path
from typing import Any
from unittest.mock import patch

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from lasgd.common.errors import DivergenceError
from lasgd.lab.simulator import recipe_run
from lasgd.recipe.data.images import ImageFileDataset
from lasgd.recipe.settings import SimulationSettings
from lasgd.recipe.training import make_optimizer
from lasgd.storage.run_folder.records import read_lines, read_run
from shared import stored_runs
from shared.converged_results import BATCH_SIZE, EPOCHS, RANKS, SLOWDOWN, STEP_S, TARGET, TITLES
from shared.coordinate_search import search_lr
from shared.powersgd import add_powersgd, compressed_size
from shared.push_sum_network import without_push_sum_contention
from shared.reporting import Bar, make_parser, run_card
from shared.stored_runs import Runs, StoredRuns
from shared.whitened_cnn import WhitenedCNN

SETTINGS = {
    "model": "shared.whitened_cnn:WhitenedCNN",
    "ranks": RANKS,
    "batch_size": BATCH_SIZE,
    "epochs": EPOCHS,
    "weight_decay": 1e-3,
    "label_smoothing": 0.2,
    "evaluations": 20,
    "channels_last": True,
    "workers": 0,
}
TRIAL = {"epochs": 1.5, "evaluations": 0, "seed": 0}
QUICK = {"epochs": 0.02, "evaluations": 0}
FIRST_LR = 0.4
LINK_MBIT = 20.0
LATENCY_MS = 5.0
MAX_GAP_POINTS = 0.5


def make_condition(method: str) -> str:
    """Returns the `--condition` of a run."""
    mbit = LINK_MBIT
    latency_ms = LATENCY_MS
    if method == "powersgd":
        # The whole model on this link takes as long as the two all-reduces of its factors.
        tensors = list(WhitenedCNN(num_classes=10).parameters())
        mbit *= sum(tensor.numel() for tensor in tensors) / sum(map(compressed_size, tensors))
        latency_ms *= 2
    link = f"link={mbit:.3f}mbit,latency={latency_ms:g}ms"
    return f"{link}+step={1000 * STEP_S:g}ms+straggler=last:{SLOWDOWN}x"


def simulate(method: str, values: dict[str, Any]) -> dict[str, Any]:
    """Runs `lasgd simulate`, and returns the final accuracy and loss and the learning curve."""
    algorithm = "sync_sgd" if method == "powersgd" else method
    settings = SimulationSettings(**values, algorithm=algorithm, condition=make_condition(method))

    def make_variant(settings: SimulationSettings, model: Any) -> Any:
        optimizer = make_optimizer(settings, model)
        if method == "powersgd":
            add_powersgd(optimizer, model)
        return optimizer

    decode_once = functools.cache(ImageFileDataset.__getitem__)
    with (
        tempfile.TemporaryDirectory() as folder,
        patch.object(recipe_run, "make_optimizer", make_variant),
        patch.object(ImageFileDataset, "__getitem__", decode_once),
        without_push_sum_contention(algorithm),
    ):
        try:
            recipe_run.run_simulation(settings, Path(folder))
        except DivergenceError:
            return {"top1": 0.0, "loss": None, "lr": settings.lr, "curve": []}
        final = read_run(Path(folder)).final
        metrics = read_lines(Path(folder) / "metrics.jsonl")
    curve = [{key: line[key] for key in ("virtual_s", "samples", "top1")} for line in metrics]
    return {"top1": final.top1, "loss": final.loss, "lr": settings.lr, "curve": curve}


def bars(runs: Runs) -> Iterator[Bar]:
    """Yields the bars for the accuracy of `lasgd`."""
    if {"lasgd", "sync_sgd"} <= runs.keys():
        top1 = 100 * runs["lasgd"]["top1"]
        gap = 100 * runs["sync_sgd"]["top1"] - top1
        yield Bar("final top-1 of lasgd", top1, at_least=TARGET, unit=" %")
        yield Bar("its gap to synchronous SGD", gap, at_most=MAX_GAP_POINTS, unit=" points")


def main() -> int:
    parser = make_parser("converged", __doc__)
    stored_runs.add_options(parser)
    parser.add_argument("--data", required=True, help="CIFAR-10")
    parser.add_argument("--methods", nargs="+", choices=TITLES, default=list(TITLES))
    arguments = parser.parse_args()
    card = run_card(SETTINGS | {"quick": arguments.quick}, [arguments.seed])
    stored = StoredRuns("converged", arguments, card, bars)
    common = SETTINGS | {"data": arguments.data, "seed": arguments.seed}

    with ProcessPoolExecutor(arguments.jobs, get_context("spawn")) as pool:

        def wait_simulated(method: str, **values: Any) -> dict[str, Any]:
            return pool.submit(simulate, method, common | values).result()

        def trial_loss(method: str, lr: float) -> float:
            name = f"{method} | lr {lr:g}"
            trial = functools.partial(wait_simulated, method, lr=lr, **TRIAL)
            stored.measure({name: trial}, keep=True)
            return stored.runs[name]["loss"] or math.inf

        def wait_tuned_run(method: str) -> dict[str, Any]:
            if arguments.quick:
                return wait_simulated(method, lr=FIRST_LR, **QUICK)
            tuned = "sync_sgd" if method == "lasgd" else method
            lr = search_lr(functools.partial(trial_loss, tuned), FIRST_LR)
            return wait_simulated(method, lr=lr)

        stored.measure(
            {name: functools.partial(wait_tuned_run, name) for name in arguments.methods}
        )
    return stored.finish()


if __name__ == "__main__":
    sys.exit(main())
