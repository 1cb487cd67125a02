"""What do late averages cost with up to 64 ranks, and what do they gain? A very small network on CIFAR-10.

Ranks take equally many local steps, however many they are, on links over which the whole model travels for 1, 10 or 30
local steps in fp32. `lasgd` runs as `lasgd.attach` sets it up. From five steps on it would choose int8, which is run
here as links four times as fast: what int8 rounds off is not lost. Each run has the best of neighbouring learning
rates; those of 64 ranks are the ones of 16, because they take so long. All happens in virtual time.

How much a sample is worth follows from synchronous SGD with all of the samples and with half of them: it is the share
of the samples with which that would have the same loss. `lasgd simulate --advise` foretells accuracy with this. On the
link that takes ten steps, `lasgd` also runs with twice the samples, and beside it local SGD, whose ranks average after
every ten steps, and gossip (OSGP).

    python benchmarks/accuracy/many_ranks.py --data cifar10.tar.xz                  half an hour
    python benchmarks/accuracy/many_ranks.py --data cifar10.tar.xz --slowest 4      16 ranks, one of them slow: 15 minutes
"""

from __future__ import annotations

import copy
import json
import sys
import tempfile
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import asdict, dataclass, replace
from functools import partial
from itertools import repeat
from multiprocessing import get_context
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from lasgd.algorithms import registry
from lasgd.core.autotune import LATE
from lasgd.core.momentum import default_outer_settings
from lasgd.lab.cluster.compute_models import ConstantStepTime, StepTimesWithStragglers
from lasgd.lab.cluster.network_model import NetworkModel
from lasgd.lab.simulator.simulation import SimulationConfig, simulate
from lasgd.lab.simulator.timing_replica import VectorSize
from lasgd.processes.cores import usable_cores
from lasgd.recipe.data.dataset import open_data
from shared.reporting import RESULTS, Bar, Report, arguments_for, run_card, where_to_store
from shared.virtual_training import Loop, mean_of_run

TUNED, LARGEST = (16, 4), 64
"""Numbers of ranks."""
DELAYS = (1.0, 10.0, 30.0)
OURS, SYNCHRONOUS, LOCAL, GOSSIP = "lasgd", "sync_sgd", "local_sgd", "osgp"
SIZE, BATCH, STEPS, STEP_S = 16, 16, 469, 0.1
"""Pixels a side; and of each rank: samples in a local step, local steps, seconds of one."""
FIRST_RATE = 0.1
TEN = 10.0
"""The delay at which all algorithms are compared."""
DIVERGED = 99.0
"""Stands for the loss of a run that has diverged."""
Photographs = tuple[Tensor, Tensor]
"""(N, 3, SIZE, SIZE) uint8, (N,)."""


def small_network() -> nn.Sequential:
    """Four convolutions with 61,338 parameters."""
    layers: list[nn.Module] = []
    for before, width, stride in ((3, 16, 2), (16, 32, 2), (32, 64, 2), (64, 64, 1)):
        conv = nn.Conv2d(before, width, 3, stride=stride, padding=1, bias=False)
        layers += [conv, nn.GroupNorm(4, width), nn.ReLU(inplace=True)]
    return nn.Sequential(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(64, 10))


def read(data: Path, into: Path, size: int = SIZE) -> None:
    """Decodes all photographs once, and writes them where every process finds them."""
    opened = open_data(str(data), image_size=size)
    for name, split in (("train", opened.train), ("val", opened.val)):
        pairs = [split[index] for index in range(len(split))]
        np.save(into / f"{name}.npy", np.stack([pixels for pixels, _ in pairs]).transpose(0, 3, 1, 2))
        np.save(into / f"{name}_labels.npy", np.array([int(label) for _, label in pairs]))


def photographs(split: str, folder: Path) -> Photographs:
    pixels, labels = (torch.from_numpy(np.load(folder / f"{split}{rest}.npy")) for rest in ("", "_labels"))
    return pixels, labels


def normalised(pixels: Tensor) -> Tensor:
    return pixels.float().div_(255).sub_(0.47).div_(0.25)


def next_batch(train: Photographs, draw: torch.Generator, count: int = BATCH) -> tuple[Tensor, Tensor]:
    """Photographs drawn at random, shifted by up to an eighth and flipped: (count, 3, side, side), and their labels."""
    chosen = torch.randint(len(train[0]), (count,), generator=draw)
    size = train[0].shape[-1]
    most = size // 8
    padded = functional.pad(train[0][chosen], (most,) * 4)
    moved, flipped = torch.randint(2 * most + 1, (2, count, 1), generator=draw), torch.rand(count, 1, generator=draw)
    places = torch.arange(size).expand(count, -1)
    rows, columns = moved[0] + places, moved[1] + torch.where(flipped < 0.5, places.flip(1), places)
    pixels = padded[torch.arange(count)[:, None, None], :, rows[:, :, None], columns[:, None, :]].permute(0, 3, 1, 2)
    return normalised(pixels), train[1][chosen]


def loss_of_next(train: Photographs, draw: torch.Generator, model: nn.Module, count: int = BATCH) -> Tensor:
    """The loss on the next batch."""
    pixels, labels = next_batch(train, draw, count)
    return functional.cross_entropy(model(pixels), labels)


@dataclass(frozen=True)
class Run:
    """What is to be trained, but for the learning rate."""

    ranks: int
    algorithm: str
    delay: float
    """Local steps that the whole model travels in fp32."""
    steps: int = STEPS
    seed: int = 0
    slowest: float = 1.0
    """How many times as long as the others the first rank takes for a step."""

    @property
    def name(self) -> str:
        slow = f", one {self.slowest:g} times slower" if self.slowest > 1 else ""
        return f"{self.ranks} ranks{slow}, {self.steps} steps, {self.algorithm}, {self.delay:g} steps late"

    def simulation(self, like: Loop) -> SimulationConfig:
        """All ranks have a model and an optimizer `like` these."""
        own: dict[str, Any] = {}
        delay = self.delay
        if self.algorithm == OURS:
            own = default_outer_settings(like.optimizer.param_groups, self.ranks, "auto")
            delay /= 1 if delay < LATE else 4
        vector = VectorSize(sum(parameter.numel() for parameter in like.model.parameters()))
        all_reduced_bytes = 2 * (self.ranks - 1) / self.ranks * vector.nbytes
        return SimulationConfig(
            registry.find(self.algorithm, own),
            self.ranks,
            StepTimesWithStragglers(ConstantStepTime(STEP_S), {0: self.slowest}),
            NetworkModel(self.ranks, all_reduced_bytes / (delay * STEP_S)),
            vector,
            self.ranks * self.steps * BATCH,
            BATCH,
            steps_per_round=10 if self.algorithm == LOCAL else 1,
        )


def trained(run: Run, lr: float, folder: Path) -> dict[str, float] | None:
    """Loss and top-1 accuracy, in percent, of the final mean, and virtual seconds; None where the run has diverged."""
    train = photographs("train", folder)
    torch.manual_seed(run.seed)
    models = [small_network()]
    models += [copy.deepcopy(models[0]) for _ in range(1, run.ranks)]
    loops = []
    for rank, model in enumerate(models):
        draw = torch.Generator().manual_seed(1000 * run.seed + rank)
        optimizer = torch.optim.SGD(model.parameters(), lr=lr, momentum=0.9, weight_decay=5e-4)
        loops.append(Loop(model, optimizer, partial(loss_of_next, train, draw)))
    simulation = run.simulation(loops[0])
    mean = mean_of_run(simulation, loops, adapt_steps=run.algorithm == OURS)
    if mean is None:
        return None
    return judged(mean.eval(), photographs("val", folder)) | {"seconds": simulate(simulation).virtual_s}


@torch.no_grad()
def judged(model: nn.Module, val: Photographs) -> dict[str, float]:
    outputs = torch.cat([model(normalised(part)) for part in val[0].split(500)])
    right = (outputs.argmax(1) == val[1]).float().mean().item()
    return {"loss": functional.cross_entropy(outputs, val[1]).item(), "top1": 100 * right}


def tuned(run: Run, folder: Path) -> dict[str, Any]:
    """The outcome with the best of the learning rates that are tried: up or down from the first, while it helps."""
    known: dict[float, dict[str, Any]] = {}

    def loss(lr: float) -> float:
        known[lr] = known.get(lr) or measured(run, lr, folder)
        return known[lr]["loss"]

    lr, factor = (2 * FIRST_RATE, 2.0) if loss(2 * FIRST_RATE) < loss(FIRST_RATE) else (FIRST_RATE, 0.5)
    while loss(lr * factor) < loss(lr) or loss(lr) == DIVERGED:
        lr *= factor
    return known[lr]


def measured(run: Run, lr: float, folder: Path) -> dict[str, Any]:
    """The run and its outcome, as it is stored."""
    torch.set_num_threads(1)
    found = trained(run, lr, folder) or {"loss": DIVERGED, "top1": 0.0, "seconds": 0.0}
    print(f"    {run.name}, lr {lr:g}: loss {found['loss']:.4f}, top-1 {found['top1']:.1f} %", flush=True)
    return {**{name: value for name, value in asdict(run).items() if name != "seed"}, "lr": lr, **found}


def worth(loss: float, with_all: float, with_half: float) -> float:
    """The share of its samples with which synchronous SGD has this loss, which falls by as much at each doubling."""
    return 2 ** ((with_all - loss) / (with_half - with_all))


def table_of_worth(records: Sequence[dict[str, Any]]) -> dict[str, dict[str, float]]:
    """By ranks and delay, to hundredths."""
    steps = max(found["steps"] for found in records if found["algorithm"] == SYNCHRONOUS)
    marks = {(found["ranks"], found["steps"]): found["loss"] for found in records if found["algorithm"] == SYNCHRONOUS}
    table: dict[str, dict[str, float]] = {}
    for found in records:
        if (found["algorithm"], found["steps"]) == (OURS, steps):
            share = worth(found["loss"], marks[found["ranks"], steps], marks[found["ranks"], steps // 2])
            table.setdefault(str(found["ranks"]), {})[f"{found['delay']:g}"] = round(share, 2)
    return table


def bars(records: Sequence[dict[str, Any]]) -> list[Bar]:
    """What `lasgd` is held to on a link that takes ten steps, after equally many samples and after twice as many."""
    runs = {(found["ranks"], found["algorithm"], found["steps"]): found for found in records if found["delay"] == TEN}
    made = []
    for ranks, at_most in ((16, 1.0), (LARGEST, 2.0)):
        if (ranks, SYNCHRONOUS, STEPS) in runs:
            ours, theirs = runs[ranks, OURS, STEPS], runs[ranks, SYNCHRONOUS, STEPS]
            lost = theirs["top1"] - ours["top1"]
            made.append(Bar(f"{ranks} ranks, ten steps late: top-1 lost", lost, at_most=at_most, unit=" points"))
    if (16, OURS, 2 * STEPS) in runs:
        both, theirs = (runs[16, OURS, times * STEPS] for times in (1, 2)), runs[16, SYNCHRONOUS, STEPS]
        sooner = max(theirs["seconds"] / ours["seconds"] if ours["top1"] >= theirs["top1"] else 0.0 for ours in both)
        made.append(
            Bar("16 ranks: how much sooner it has synchronous SGD's accuracy", sooner, at_least=5, unit=" times")
        )
    return made


def runs_of(ranks: int, steps: int, seed: int) -> list[Run]:
    """Those with a learning rate of their own."""
    kinds = [*((OURS, delay, steps) for delay in DELAYS), (SYNCHRONOUS, TEN, steps), (SYNCHRONOUS, TEN, steps // 2)]
    kinds += [(LOCAL, TEN, steps), (GOSSIP, TEN, steps)]
    return [Run(ranks, *kind, seed) for kind in kinds]


def runs_with_a_straggler(steps: int, seed: int, slowest: float) -> list[Run]:
    """Sixteen ranks, on the link that takes ten steps."""
    runs = [Run(TUNED[0], OURS, TEN, 2 * steps, seed), *runs_of(TUNED[0], steps, seed)]
    return [replace(run, slowest=slowest) for run in runs if run.delay == TEN]


def rates_for(runs: Sequence[Run], known: Sequence[dict[str, Any]]) -> list[float]:
    """The learning rates with which as many ranks learnt best, or 16 where so many have not been tried."""
    best = {(found["ranks"], found["algorithm"], found["delay"], found["steps"]): found["lr"] for found in known}
    steps = max(found["steps"] for found in known)
    return [best[min(run.ranks, TUNED[0]), run.algorithm, run.delay, min(run.steps, steps)] for run in runs]


def of_the_others(stored: Path) -> tuple[list[dict[str, Any]], list[str]]:
    """The stored runs of all algorithms but `lasgd`, and a note that says where they come from."""
    result = json.loads(stored.read_text(encoding="utf-8"))
    note = f"Only `lasgd` was run. The other runs are those stored with commit {result['card']['commit']}."
    return [found for found in result["figures"]["records"] if found["algorithm"] != OURS], [note]


def main() -> int:
    parser = arguments_for("many_ranks", __doc__)
    parser.add_argument("--data", type=Path, required=True, help="CIFAR-10, folder or archive")
    parser.add_argument("--slowest", type=float, metavar="TIMES", help="16 ranks, of which one is so many times slower")
    parser.add_argument(
        "--only-ours", action="store_true", help="run lasgd anew, and keep what is stored of the others"
    )
    arguments = parser.parse_args()
    slowest, steps = arguments.slowest, 20 if arguments.quick else STEPS
    if slowest is None:
        counts = (4,) if arguments.quick else TUNED
        name, runs = "many_ranks", [run for ranks in counts for run in runs_of(ranks, steps, arguments.seed)]
    else:
        name, runs = "straggler", runs_with_a_straggler(steps, arguments.seed, slowest)
    records, notes = of_the_others(RESULTS / f"{name}.json") if arguments.only_ours else ([], [])
    kept = {found["algorithm"] for found in records}
    with tempfile.TemporaryDirectory() as folder:
        read(arguments.data, Path(folder))
        with ProcessPoolExecutor(usable_cores(), get_context("spawn")) as pool:
            records += pool.map(tuned, [run for run in runs if run.algorithm not in kept], repeat(Path(folder)))
            if slowest is None and not arguments.quick:
                longest = [Run(ranks, OURS, TEN, 2 * steps, arguments.seed) for ranks in (LARGEST, *TUNED)]
                more = [
                    run for run in (*longest, *runs_of(LARGEST, steps, arguments.seed)) if run.algorithm not in kept
                ]
                records += pool.map(measured, more, rates_for(more, records), repeat(Path(folder)))
    records.sort(key=lambda found: (found["ranks"], found["algorithm"] != OURS, found["steps"] > steps))
    settings = {"batch_size": BATCH, "steps of a rank": steps, "pixels": SIZE, "momentum": 0.9, "weight_decay": 5e-4}
    if slowest is not None:
        settings["how many times slower one rank is"] = slowest
    report = Report(name, run_card(settings, [arguments.seed]))
    report.figures = {"worth": table_of_worth(records), "records": records}
    report.notes = notes
    for bar in bars(records):
        report.add(bar)
    return report.finish(where_to_store(name, arguments))


if __name__ == "__main__":
    sys.exit(main())
