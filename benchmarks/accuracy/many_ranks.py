"""Measures accuracy and training time with up to 64 simulated ranks, for a very small network on
CIFAR-10.

The number of local steps per rank is the same for every world size. An fp32 all-reduce of the model
takes 1, 10 or 30 local steps (the delay). `lasgd` uses the defaults of `lasgd.attach`. From a delay
of five it would select int8, which is modeled as a four times faster link, since error feedback
preserves the quantization error. Learning rates are tuned by factors of two; 64 ranks reuse those
of 16 to save time. The baselines get neither the boost nor compression.

Sample efficiency is the fraction of the samples with which synchronous SGD would reach the same
loss, estimated from its runs with all and with half of the samples. At a delay of ten, the
benchmark also runs `lasgd` with twice the samples, local SGD with a period of ten, and gossip
(OSGP).

    python benchmarks/accuracy/many_ranks.py --data cifar10.tar.xz
        30 minutes
    python benchmarks/accuracy/many_ranks.py --data cifar10.tar.xz --slowest 4
        16 ranks with a straggler, 15 minutes
"""

from __future__ import annotations

import copy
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

import torch
from torch import nn
from torch.nn import functional

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from lasgd.algorithms import registry
from lasgd.core.collectives.controller import QUANTIZE_STEPS
from lasgd.core.update_rule.outer_momentum import default_outer_settings, groups_with_rules
from lasgd.emulation.cluster.compute_models import StepTimes
from lasgd.emulation.cluster.network_model import NetworkModel
from lasgd.lab.simulator.simulation import ModelSize, SimulationConfig
from lasgd.system.host import usable_cores
from shared.reporting import Bar, Report, make_parser, result_path, run_card
from shared.small_images import (
    BATCH,
    SIZE,
    LabeledImages,
    cache_images,
    load_images,
    next_batch_loss,
    normalize,
    small_network,
)
from shared.virtual_training import TrainingLoop, train_timed

TUNED_RANKS, MAX_RANKS = (16, 4), 64
"""The world sizes whose learning rates are tuned, and the largest world size."""
DELAYS = (1.0, 10.0, 30.0)
LASGD, SYNCHRONOUS, LOCAL, GOSSIP = "lasgd", "sync_sgd", "local_sgd", "osgp"
STEPS, STEP_S = 469, 0.1
"""The number of local steps and the step duration of each rank."""
INITIAL_LR = 0.1
REFERENCE_DELAY = 10.0
"""The delay at which all algorithms are compared."""
DIVERGED = 99.0
"""The loss recorded for a diverged run."""


@dataclass(frozen=True)
class Run:
    """The configuration of one simulated training run, except for the learning rate."""

    ranks: int
    algorithm: str
    delay: float
    """The duration of an fp32 all-reduce of the whole model, in local steps."""
    steps: int = STEPS
    seed: int = 0
    slowest: float = 1.0
    """The slowdown factor of rank 0."""

    @property
    def name(self) -> str:
        slow = f", one {self.slowest:g} times slower" if self.slowest > 1 else ""
        return (
            f"{self.ranks} ranks{slow}, {self.steps} steps, {self.algorithm}, {self.delay:g} steps "
            "late"
        )

    def simulation(self, template: TrainingLoop) -> SimulationConfig:
        """Returns the simulation for ranks whose model and optimizer match `template`."""
        options: dict[str, Any] = {}
        delay = self.delay
        if self.algorithm == LASGD:
            groups = groups_with_rules(template.optimizers)
            options = default_outer_settings(groups, self.ranks, "auto")
            delay /= 1 if delay < QUANTIZE_STEPS else 4
        vector = ModelSize(sum(parameter.numel() for parameter in template.model.parameters()))
        all_reduced_bytes = 2 * (self.ranks - 1) / self.ranks * vector.nbytes
        return SimulationConfig(
            registry.find(self.algorithm, options),
            self.ranks,
            StepTimes(STEP_S, {0: self.slowest}),
            NetworkModel(self.ranks, all_reduced_bytes / (delay * STEP_S)),
            vector,
            self.ranks * self.steps * BATCH,
            BATCH,
            steps_per_round=10 if self.algorithm == LOCAL else 1,
            adapts_steps=self.algorithm == LASGD,
        )


def train_and_evaluate(run: Run, lr: float, folder: Path) -> dict[str, float] | None:
    """Returns the final average's loss and top-1 in percent and the simulated time, or None if
    training diverged.
    """
    train = load_images("train", folder)
    torch.manual_seed(run.seed)
    models = [small_network()]
    models += [copy.deepcopy(models[0]) for _ in range(1, run.ranks)]
    loops = []
    for rank, model in enumerate(models):
        generator = torch.Generator().manual_seed(1000 * run.seed + rank)
        optimizer = torch.optim.SGD(model.parameters(), lr=lr, momentum=0.9, weight_decay=5e-4)
        loops.append(TrainingLoop(model, [optimizer], partial(next_batch_loss, train, generator)))
    simulation = run.simulation(loops[0])
    mean, seconds = train_timed(simulation, loops)
    if mean is None:
        return None
    return evaluate(mean.eval(), load_images("val", folder)) | {"seconds": seconds}


@torch.no_grad()
def evaluate(model: nn.Module, val: LabeledImages) -> dict[str, float]:
    outputs = torch.cat([model(normalize(batch)) for batch in val[0].split(500)])
    accuracy = (outputs.argmax(1) == val[1]).float().mean().item()
    return {"loss": functional.cross_entropy(outputs, val[1]).item(), "top1": 100 * accuracy}


def tune_lr(run: Run, folder: Path) -> dict[str, Any]:
    """Doubles or halves the learning rate while the loss improves, and returns the record of the
    best run.
    """
    records: dict[float, dict[str, Any]] = {}

    def loss(lr: float) -> float:
        records[lr] = records.get(lr) or measure(run, lr, folder)
        return records[lr]["loss"]

    lr, factor = (
        (2 * INITIAL_LR, 2.0) if loss(2 * INITIAL_LR) < loss(INITIAL_LR) else (INITIAL_LR, 0.5)
    )
    while loss(lr * factor) < loss(lr) or loss(lr) == DIVERGED:
        lr *= factor
    return records[lr]


def measure(run: Run, lr: float, folder: Path) -> dict[str, Any]:
    """Trains with one learning rate and returns the record to store."""
    torch.set_num_threads(1)
    record = train_and_evaluate(run, lr, folder) or {"loss": DIVERGED, "top1": 0.0, "seconds": 0.0}
    print(
        f"    {run.name}, lr {lr:g}: loss {record['loss']:.4f}, top-1 {record['top1']:.1f} %",
        flush=True,
    )
    return {
        **{name: value for name, value in asdict(run).items() if name != "seed"},
        "lr": lr,
        **record,
    }


def sample_efficiency(loss: float, with_all: float, with_half: float) -> float:
    """Returns the fraction of its samples that synchronous SGD needs for `loss`, assuming a
    log-linear loss curve.
    """
    return 2 ** ((with_all - loss) / (with_half - with_all))


def sample_efficiency_table(records: Sequence[dict[str, Any]]) -> dict[str, dict[str, float]]:
    """Returns the sample efficiency of `lasgd` by world size and delay, rounded to two decimals."""
    steps = max(record["steps"] for record in records if record["algorithm"] == SYNCHRONOUS)
    baseline_losses = {
        (record["ranks"], record["steps"]): record["loss"]
        for record in records
        if record["algorithm"] == SYNCHRONOUS
    }
    table: dict[str, dict[str, float]] = {}
    for record in records:
        if (record["algorithm"], record["steps"]) == (LASGD, steps):
            fraction = sample_efficiency(
                record["loss"],
                baseline_losses[record["ranks"], steps],
                baseline_losses[record["ranks"], steps // 2],
            )
            table.setdefault(str(record["ranks"]), {})[f"{record['delay']:g}"] = round(fraction, 2)
    return table


def bars(records: Sequence[dict[str, Any]]) -> list[Bar]:
    """Returns the bars on accuracy and speedup over synchronous SGD at a delay of ten steps."""
    runs = {
        (record["ranks"], record["algorithm"], record["steps"]): record
        for record in records
        if record["delay"] == REFERENCE_DELAY
    }
    results = []
    for ranks, at_most in ((16, 1.0), (MAX_RANKS, 2.0)):
        if (ranks, SYNCHRONOUS, STEPS) in runs:
            lasgd_run, baseline = runs[ranks, LASGD, STEPS], runs[ranks, SYNCHRONOUS, STEPS]
            lost = baseline["top1"] - lasgd_run["top1"]
            results.append(
                Bar(
                    f"{ranks} ranks, ten steps late: top-1 lost",
                    lost,
                    at_most=at_most,
                    unit=" points",
                )
            )
    if (16, LASGD, 2 * STEPS) in runs:
        lasgd_runs = (runs[16, LASGD, times * STEPS] for times in (1, 2))
        baseline = runs[16, SYNCHRONOUS, STEPS]
        speedup = max(
            baseline["seconds"] / lasgd_run["seconds"]
            if lasgd_run["top1"] >= baseline["top1"]
            else 0.0
            for lasgd_run in lasgd_runs
        )
        results.append(
            Bar(
                "16 ranks: speedup to the accuracy of plain synchronous SGD",
                speedup,
                at_least=5,
                unit=" times",
            )
        )
    return results


def plan_runs(ranks: int, steps: int, seed: int) -> list[Run]:
    """Returns the runs of one world size that each need their own learning rate."""
    kinds = [
        *((LASGD, delay, steps) for delay in DELAYS),
        (SYNCHRONOUS, REFERENCE_DELAY, steps),
        (SYNCHRONOUS, REFERENCE_DELAY, steps // 2),
    ]
    kinds += [(LOCAL, REFERENCE_DELAY, steps), (GOSSIP, REFERENCE_DELAY, steps)]
    return [Run(ranks, *kind, seed) for kind in kinds]


def runs_with_a_straggler(steps: int, seed: int, slowest: float) -> list[Run]:
    """Returns the runs with sixteen ranks, one straggler and a delay of ten steps."""
    runs = [
        Run(TUNED_RANKS[0], LASGD, REFERENCE_DELAY, 2 * steps, seed),
        *plan_runs(TUNED_RANKS[0], steps, seed),
    ]
    return [replace(run, slowest=slowest) for run in runs if run.delay == REFERENCE_DELAY]


def rates_for(runs: Sequence[Run], records: Sequence[dict[str, Any]]) -> list[float]:
    """Returns the tuned learning rate for each run. Runs with more than 16 ranks use that of 16."""
    best = {
        (record["ranks"], record["algorithm"], record["delay"], record["steps"]): record["lr"]
        for record in records
    }
    steps = max(record["steps"] for record in records)
    return [
        best[min(run.ranks, TUNED_RANKS[0]), run.algorithm, run.delay, min(run.steps, steps)]
        for run in runs
    ]


def untuned_runs(steps: int, seed: int) -> list[Run]:
    """Returns the runs that reuse the learning rate of a smaller one."""
    longest = [
        Run(ranks, LASGD, REFERENCE_DELAY, 2 * steps, seed) for ranks in (MAX_RANKS, *TUNED_RANKS)
    ]
    return [*longest, *plan_runs(MAX_RANKS, steps, seed)]


def main() -> int:
    parser = make_parser("many_ranks", __doc__)
    parser.add_argument("--data", type=Path, required=True, help="CIFAR-10, folder or archive")
    parser.add_argument(
        "--slowest",
        type=float,
        metavar="TIMES",
        help="run 16 ranks, one of them slower by this factor",
    )
    arguments = parser.parse_args()
    slowest, steps = arguments.slowest, 20 if arguments.quick else STEPS
    if slowest is None:
        counts = (4,) if arguments.quick else TUNED_RANKS
        name = "many_ranks"
        runs = [run for ranks in counts for run in plan_runs(ranks, steps, arguments.seed)]
    else:
        name, runs = "straggler", runs_with_a_straggler(steps, arguments.seed, slowest)
    with (
        tempfile.TemporaryDirectory() as temporary,
        ProcessPoolExecutor(usable_cores(), get_context("spawn")) as pool,
    ):
        folder = Path(temporary)
        cache_images(arguments.data, folder)
        records = list(pool.map(tune_lr, runs, repeat(folder)))
        if slowest is None and not arguments.quick:
            runs = untuned_runs(steps, arguments.seed)
            records += pool.map(measure, runs, rates_for(runs, records), repeat(folder))
    records.sort(
        key=lambda record: (record["ranks"], record["algorithm"] != LASGD, record["steps"] > steps)
    )
    settings = {
        "batch_size": BATCH,
        "steps of a rank": steps,
        "pixels": SIZE,
        "momentum": 0.9,
        "weight_decay": 5e-4,
    }
    if slowest is not None:
        settings["how many times slower one rank is"] = slowest
    report = Report(name, run_card(settings, [arguments.seed]))
    report.figures = {"worth": sample_efficiency_table(records), "records": records}
    for bar in bars(records):
        report.add(bar)
    return report.finish(result_path(name, arguments))


if __name__ == "__main__":
    sys.exit(main())
