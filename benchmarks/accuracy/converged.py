r"""Measures the final accuracy of image classifiers that are trained to the end, and the virtual
time to reach it.

    python benchmarks/accuracy/converged.py full_accuracy --data cifar10-png
        90 % on the lossless images of CIFAR-10, against the synchronous methods
    python benchmarks/accuracy/converged.py cifar10 --data cifar10.tar.xz
        a shorter training of a ResNet-8, also against gossip
    python benchmarks/accuracy/converged.py cifar10 --data cifar10.tar.xz --entries lasgd,sync_sgd \
        --seed 1
    python benchmarks/accuracy/converged.py pretrained --data tiny-imagenet-20.tar.xz
        a pretrained ResNet-50

An entry is an algorithm, `powersgd`, `muon` or `alone`, followed by settings, as in
`sync_sgd:batch_size=64`. Its learning rate is doubled or halved on shorter runs with seed 0 until
both neighbors have a higher validation loss. At full accuracy, `lasgd` uses that of `sync_sgd`.
With the pretrained model, all entries without an `lr` setting do, scaled with the number of ranks.

Every run is stored when it ends and is never repeated, so the command can be interrupted, and
several may run at once with other entries. Delete the stored result after a change to the code.
"""

from __future__ import annotations

import contextlib
import fcntl
import functools
import json
import math
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any
from unittest.mock import patch

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from lasgd.lab.simulator import recipe_run
from lasgd.library.common.errors import DivergenceError
from lasgd.library.run_folder.records import read_lines, read_run
from lasgd.recipe.data.images import ImageFileDataset
from lasgd.recipe.settings import SimulationSettings
from lasgd.recipe.setup import make_model, make_optimizer, open_dataset
from shared.converged_tables import (
    FULL_ACCURACY,
    GOSSIP,
    SLOWDOWN,
    STEP_MS_PER_SAMPLE,
    SYNCHRONOUS,
    Run,
    entry_options,
    fastest,
    group_entries,
    reference,
    target_accuracy,
)
from shared.reporting import Bar, Report, make_parser, result_path, run_card
from shared.synchronous_variants import SharedMuon, add_powersgd, compressed_size

STUDIES: dict[str, dict[str, Any]] = {
    "full_accuracy": {
        "model": "shared.whitened_cnn:WhitenedCNN",
        "ranks": 8,
        "batch_size": 32,
        "epochs": 20.0,
        "weight_decay": 1e-3,
        "label_smoothing": 0.2,
    },
    "cifar10": {"model": "resnet8", "norm": "batch", "ranks": 8, "batch_size": 32, "epochs": 8.0},
    "pretrained": {
        "model": "microsoft/resnet-50",
        "pretrained": True,
        "image_size": 64,
        "ranks": 8,
        "batch_size": 16,
    }
    | {"epochs": 2.0},
}
LARGER_BATCHES = (
    "sync_sgd:batch_size=64",
    "powersgd:batch_size=64",
    "muon:batch_size=128",
    "muon:batch_size=256",
)
ENTRIES = {
    "full_accuracy": ["sync_sgd", "lasgd", "powersgd"],
    "cifar10": ["lasgd", "plain_lasgd", *GOSSIP, *SYNCHRONOUS, *LARGER_BATCHES, "alone"],
    "pretrained": [
        "lasgd",
        "lasgd:boost=0",
        "lasgd:lr=0.02",
        "sync_sgd",
        "lasgd:ranks=4",
        "sync_sgd:ranks=4",
    ],
}
LINKS = {"full_accuracy": (20.0, 5.0), "cifar10": (20.0, 5.0), "pretrained": (10_000.0, 0.1)}
"""The bandwidth in Mbit/s and the latency in ms. Ranks exceed the budget by about two rounds, so a
short run needs a fast link for the entries to see equal numbers of samples."""
FIRST_LRS = {
    "full_accuracy": 0.4,
    "cifar10": 0.8,
    "pretrained": 0.04,
    "alone": 0.1,
    "plain_lasgd": 0.2,
    "ad_psgd": 0.2,
    "sgp": 0.4,
}
"""Where the search for a learning rate begins, by entry or else by study."""
EVALUATIONS = {"full_accuracy": 20, "cifar10": 16, "pretrained": 2}
TUNING_FRACTIONS = {"full_accuracy": 0.075, "cifar10": 0.2, "pretrained": 0.2}
MAX_TRIALS = 10


def make_condition(link: tuple[float, float], batch_size: int, ranks: int) -> str:
    """Returns the `--condition` of a study with one straggler."""
    mbit, latency_ms = link
    step_ms = STEP_MS_PER_SAMPLE * batch_size
    straggler = f"+straggler=last:{SLOWDOWN}x" if ranks > 1 else ""
    return f"link={mbit:.3f}mbit,latency={latency_ms:g}ms+step={step_ms:g}ms{straggler}"


def simulate(link: tuple[float, float], entry: str, values: dict[str, Any]) -> Run:
    """Trains `entry` in virtual time, and returns its final accuracy and loss and its accuracy
    curve.
    """
    name = entry.partition(":")[0]
    values = values | entry_options(entry) | ({"ranks": 1} if name == "alone" else {})
    variants = {"powersgd": add_powersgd, "muon": SharedMuon().add}
    algorithm = "sync_sgd" if name in (*variants, "alone") else name
    settings = SimulationSettings.model_validate(values | {"algorithm": algorithm})
    mbit, latency_ms = link
    # the whole model on this link takes as long as two all-reduces of its factors
    if name == "powersgd":
        tensors = list(make_model(settings, open_dataset(settings)).parameters())
        mbit *= sum(tensor.numel() for tensor in tensors) / sum(map(compressed_size, tensors))
        latency_ms *= 2
    condition = make_condition((mbit, latency_ms), settings.batch_size, settings.world_size)
    settings = SimulationSettings.model_validate(settings.model_dump() | {"condition": condition})

    def make_variant(settings: SimulationSettings, model: Any) -> Any:
        optimizer = make_optimizer(settings, model)
        variants.get(name, lambda *_: None)(optimizer, model)
        return optimizer

    with (
        tempfile.TemporaryDirectory() as folder,
        patch.object(recipe_run, "make_optimizer", make_variant),
        patch.object(
            ImageFileDataset, "__getitem__", functools.cache(ImageFileDataset.__getitem__)
        ),
    ):
        try:
            if recipe_run.run_simulation(settings, Path(folder)):
                sys.exit(130)
        except DivergenceError:
            return {"top1": 0.0, "loss": None, "curve": []}
        final, metrics = read_run(Path(folder)).final, read_lines(Path(folder) / "metrics.jsonl")
    curve = [{key: line[key] for key in ("virtual_s", "samples", "top1")} for line in metrics]
    return {"top1": final.top1, "loss": final.loss, "curve": curve}


def tune(loss_at: Callable[[float], float | None], lr: float) -> float:
    """Returns a learning rate `lr` times a power of two whose loss is below those at half and at
    twice its value.
    """
    losses: dict[float, float] = {}
    while untried := [rate for rate in (lr, lr / 2, lr * 2) if rate not in losses]:
        if len(losses) >= MAX_TRIALS:
            raise RuntimeError(f"the best learning rate is at an end of those tried: {losses}")
        losses |= {rate: math.inf if (loss := loss_at(rate)) is None else loss for rate in untried}
        lr = min(sorted(losses), key=losses.__getitem__)
    return lr


def bars(study: str, runs: Sequence[Run]) -> list[Bar]:
    """Returns the bars for the full runs that exist, averaged over seeds."""
    entries = group_entries(runs)

    def gap(label: str, other: str, minimum: float) -> Bar:
        value = (
            entries[label].top1 - entries[other].top1 if {label, other} <= entries.keys() else None
        )
        return Bar(
            f"final top-1 of {label} minus that of {other}", value, at_least=minimum, unit=" points"
        )

    if study == "pretrained":
        return [gap("lasgd", "sync_sgd", -1), gap("lasgd:ranks=4", "sync_sgd:ranks=4", -1)]
    if (synchronous := reference(entries)) is None or "lasgd" not in entries:
        return [gap("lasgd", "sync_sgd", -0.5)]
    target = target_accuracy(study, synchronous)

    def speedup(names: Sequence[str], minimum: float, is_balanced: bool = False) -> Bar:
        if (rival := fastest(entries, names, target, is_balanced)) is None:
            return Bar(
                f"speedup over the fastest of {', '.join(names)}", None, at_least=minimum, unit="x"
            )
        what = (
            f"speedup to {target:.1f} % over {rival.label}" + " with balanced batches" * is_balanced
        )
        own_s, rival_s = entries["lasgd"].seconds_to(target), rival.seconds_to(target, is_balanced)
        if math.isinf(rival_s):
            return Bar(f"{what}: only lasgd gets there", math.isfinite(own_s))
        return Bar(what, rival_s / own_s, at_least=minimum, unit="x")

    if study == "full_accuracy":
        return [
            Bar("final top-1 of lasgd", entries["lasgd"].top1, at_least=FULL_ACCURACY, unit=" %"),
            gap("lasgd", synchronous.label, -0.5),
            speedup(["sync_sgd"], 1, is_balanced=True),
            speedup(["powersgd"], 1, is_balanced=True),
        ]
    return [
        Bar(f"final top-1 of {synchronous.label}", synchronous.top1, at_least=80, unit=" %"),
        gap("lasgd", synchronous.label, -0.5),
        *(gap("lasgd", name, 0) for name in GOSSIP),
        speedup(SYNCHRONOUS, 2),
        speedup(SYNCHRONOUS, 2, is_balanced=True),
        speedup(GOSSIP, 1.5),
    ]


@contextlib.contextmanager
def stored_runs(path: Path) -> Iterator[list[Run]]:
    """Yields the runs in the result file, and keeps other commands from changing it within the
    block.
    """
    with open(Path(tempfile.gettempdir()) / f"lasgd-{path.name}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield (
            json.loads(path.read_text(encoding="utf-8"))["figures"]["runs"] if path.exists() else []
        )


def main() -> int:
    parser = make_parser("converged_STUDY", __doc__)
    parser.add_argument("study", choices=STUDIES)
    parser.add_argument("--data", required=True)
    parser.add_argument("--entries", help="separated by commas; default: all of the study")
    parser.add_argument("--epochs", type=float)
    parser.add_argument("--lr", type=float, help="use this learning rate instead of tuning it")
    parser.add_argument("--only-tune", action="store_true", help="run only the shorter runs")
    arguments = parser.parse_args()
    study, name = arguments.study, f"converged_{arguments.study}"
    shared = STUDIES[study] | ({"epochs": arguments.epochs} if arguments.epochs else {})
    shared |= {"epochs": 0.5, "batch_size": 4} if arguments.quick else {}
    link = LINKS["pretrained" if arguments.quick else study]
    report = Report(name, run_card(shared | {"link_mbit": link[0], "quick": arguments.quick}, []))
    scratch = tempfile.TemporaryDirectory()
    path = result_path(name, arguments) or Path(scratch.name) / f"{name}.json"

    def measure(entry: str, lr: float, is_trial: bool) -> Run:
        key = {
            "entry": entry,
            "is_trial": is_trial,
            "lr": lr,
            "seed": 0 if is_trial else arguments.seed,
        }
        with stored_runs(path) as runs:
            if any(not shared.items() <= run["shared"].items() for run in runs):
                parser.error(f"{path} has runs with other settings. Delete it, or give --out")
            if earlier := [run for run in runs if key.items() <= run.items()]:
                return earlier[0]
        budget = {
            "epochs": shared["epochs"] * (TUNING_FRACTIONS[study] if is_trial else 1),
            "evaluations": 0 if is_trial else EVALUATIONS[study],
        }
        values = (
            shared | budget | {"data": arguments.data, "lr": lr, "seed": key["seed"], "workers": 0}
        )
        values["channels_last"] = True
        run = (
            key
            | {"shared": shared, "commit": report.card["commit"]}
            | simulate(link, entry, values)
        )
        with stored_runs(path) as runs:
            report.figures["runs"] = [*runs, run]
            report.store(path)
        return run

    for entry in arguments.entries.split(",") if arguments.entries else ENTRIES[study]:
        tuned, scale = entry, 1.0
        if study == "pretrained" or (study, entry) == ("full_accuracy", "lasgd"):
            tuned = "sync_sgd"
            scale = int(entry_options(entry).get("ranks", shared["ranks"])) / shared["ranks"]
        first_lr = FIRST_LRS.get(tuned, FIRST_LRS[study])
        lr = float(entry_options(entry).get("lr", arguments.lr or 0))
        lr = lr or scale * tune(lambda lr, tuned=tuned: measure(tuned, lr, True)["loss"], first_lr)
        if not arguments.only_tune:
            measure(entry, lr, False)
    with scratch, stored_runs(path) as runs:
        report.figures["runs"], report.card["seeds"] = runs, sorted({run["seed"] for run in runs})
        for bar in bars(study, runs):
            report.add(bar)
        return report.finish(path)


if __name__ == "__main__":
    sys.exit(main())
