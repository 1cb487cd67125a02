"""Do the hyperparameters with which ranks step suit every optimizer, delay and number of ranks?

    python benchmarks/adapted_steps.py                     the whole grid; goes on where it was cut off
    python benchmarks/adapted_steps.py --quick             does it work?
    python benchmarks/adapted_steps.py --ranks 8 --models digits --late 25 --again

A user gives `lasgd.attach` the hyperparameters that suit DistributedDataParallel, and each rank steps with others that
are worked out from them (src/lasgd/core/momentum.py). With `adapt_steps=False` it steps with the user's. Both are
compared with synchronous SGD, at equal samples, with 2, 4 and 8 ranks, SGD and AdamW, and two models: a small
transformer that foretells letters, and a small convolutional network that reads digits through noise. Nothing is tuned
but the learning rate, and that for synchronous SGD alone: for each model, optimizer and number of ranks.

The ranks train in virtual time, so a busy machine changes nothing. "Ten steps late" says that an average of the whole
model in fp32 would be ten local steps on its way; as in real runs, `wire="auto"` then takes int8.
"""

from __future__ import annotations

import copy
import json
import math
import statistics
import sys
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import asdict, dataclass
from functools import cache, partial
from itertools import product
from multiprocessing import get_context
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from characters import Language, Reader, encoded, next_windows
from lasgd.algorithms import registry
from lasgd.core.momentum import settings_of_mean
from lasgd.lab.simulator.compute_models import Constant
from lasgd.lab.simulator.network_models import Network
from lasgd.lab.simulator.simulation import Simulation
from lasgd.lab.simulator.timing_replica import Vector
from lasgd.processes.cores import usable_cores
from lasgd.recipe.data.batches import open_data
from shared.reporting import Bar, Report, arguments_for, run_card, where_to_store
from shared.virtual_training import Loop, mean_of_run

STEPS = 500
"""Local steps of each rank."""
STEP_S = 0.1
AT_MOST = {1: 1.005, 10: 1.02, 25: 1.03}
"""The loss over that of synchronous SGD, by how many local steps late averages are. As in own_loop.py."""
REFERENCE, DEFAULT, AS_GIVEN = "synchronous SGD", "lasgd", "lasgd, adapt_steps=False"

Batch = tuple[Tensor, Tensor]
"""What the model sees, and what it should say."""


# What is learnt


@dataclass(frozen=True)
class Task:
    """A model, and batches for it."""

    model: Callable[[], nn.Module]
    next_batch: Callable[[int, torch.Generator], Batch]
    """Of a seed's data."""
    held_out: Callable[[int], Batch]
    """All that is held out with a seed."""
    lr: dict[str, float]
    """By optimizer: the learning rate that is tried first."""


LANGUAGE = Language.of_seed(0, words=8)
"""So few words that they are soon learnt: where the loss still falls steeply, a short delay looks like a great loss."""


@cache
def _text(seed: int, words: int) -> Tensor:
    return encoded(LANGUAGE.text(seed, words), LANGUAGE.alphabet)


def _next_letters(seed: int, draw: torch.Generator) -> Batch:
    windows = next_windows(_text(2 * seed, 60_000), draw, count=4)
    return windows[:, :-1], windows[:, 1:]


def _held_out_letters(seed: int) -> Batch:
    windows = next_windows(_text(2 * seed + 1, 10_000), torch.Generator().manual_seed(seed), count=1000)
    return windows[:, :-1], windows[:, 1:]


@cache
def _digits(part: str) -> Batch:
    images: Any = getattr(open_data("digits"), part)
    pixels = torch.tensor(images.pixels, dtype=torch.float32).permute(0, 3, 1, 2)
    return pixels / 8 - 1, torch.tensor(images.labels)


def _noisy(part: str, draw: torch.Generator, count: int) -> Batch:
    """Digits, drawn at random, each with noise of its own: as good as new, so that nothing is learnt by heart."""
    pixels, labels = _digits(part)
    chosen = torch.randint(len(labels), (count,), generator=draw)
    return pixels[chosen] + torch.randn(count, 1, 8, 8, generator=draw), labels[chosen]


def _convolutional() -> nn.Module:
    return nn.Sequential(
        nn.Conv2d(1, 16, 3, padding=1),
        nn.ReLU(),
        nn.Conv2d(16, 32, 3, stride=2, padding=1),
        nn.ReLU(),
        nn.Flatten(),
        nn.Linear(512, 10),
    )


TASKS = {
    "letters": Task(
        partial(Reader, len(LANGUAGE.alphabet), width=32, layers=1, heads=2),
        _next_letters,
        _held_out_letters,
        {"sgd": 0.4, "adamw": 1.6e-2},
    ),
    "digits": Task(
        _convolutional,
        lambda seed, draw: _noisy("train", draw, count=8),
        lambda seed: _noisy("val", torch.Generator().manual_seed(seed), count=4000),
        {"sgd": 0.05, "adamw": 8e-3},
    ),
}
OPTIMIZERS: dict[str, Callable[[nn.Module, float], torch.optim.Optimizer]] = {
    "sgd": lambda model, lr: torch.optim.SGD(model.parameters(), lr=lr, momentum=0.9),
    "adamw": lambda model, lr: torch.optim.AdamW(model.parameters(), lr=lr, weight_decay=0.01, fused=True),
}


def loss_of(model: nn.Module, batch: Batch) -> Tensor:
    """Mean cross-entropy."""
    seen, meant = batch
    return functional.cross_entropy(model(seen).flatten(0, -2), meant.flatten())


# How it is learnt


@dataclass(frozen=True)
class Run:
    """One to be done."""

    model: str
    optimizer: str
    ranks: int
    seed: int
    steps: int
    lr: float
    way: str = REFERENCE
    late: int = 0
    """Local steps in which the whole model travels in fp32. Who waits learns the same however long it takes."""


def trained(run: Run) -> float | None:
    """The held-out loss; None where the run has diverged."""
    task = TASKS[run.model]
    torch.manual_seed(run.seed)
    first = task.model()
    draws = [torch.Generator().manual_seed(1000 * run.seed + rank) for rank in range(run.ranks)]
    if run.way == REFERENCE:
        mean = _together(run, first, lambda: _joined([task.next_batch(run.seed, draw) for draw in draws]))
    else:
        loops = [
            Loop(model, OPTIMIZERS[run.optimizer](model, run.lr), partial(_next_loss, task, run.seed, draw))
            for model, draw in zip([first, *(copy.deepcopy(first) for _ in draws[1:])], draws, strict=True)
        ]
        mean = mean_of_run(simulation_of(run, loops), loops, adapt_steps=run.way == DEFAULT)
    if mean is None:
        return None
    with torch.no_grad():
        loss = loss_of(mean.eval(), task.held_out(run.seed)).item()
    return loss if math.isfinite(loss) else None


def _next_loss(task: Task, seed: int, draw: torch.Generator, model: nn.Module) -> Tensor:
    return loss_of(model, task.next_batch(seed, draw))


def _together(run: Run, model: nn.Module, next_batch: Callable[[], Batch]) -> nn.Module:
    """Synchronous SGD without its ranks: the mean of their gradients is the gradient of their batches together."""
    loop = Loop(model, OPTIMIZERS[run.optimizer](model, run.lr), lambda model: loss_of(model, next_batch()))
    for step in range(run.steps):
        loop.gradient()
        loop.update(step / run.steps)
    return model


def _joined(batches: Sequence[Batch]) -> Batch:
    seen, meant = zip(*batches, strict=True)
    return torch.cat(seen), torch.cat(meant)


def simulation_of(run: Run, loops: Sequence[Loop]) -> Simulation:
    """The cluster on which `lasgd` trains, with what `lasgd.attach` chooses."""
    adapts = run.way == DEFAULT
    of_mean = settings_of_mean(loops[0].optimizer.param_groups, run.ranks, "auto") if adapts else {}
    return Simulation(
        registry.find("lasgd", of_mean),
        run.ranks,
        Constant(STEP_S),
        Network(run.ranks, math.inf, round_s=run.late * STEP_S),
        Vector(sum(parameter.numel() for parameter in loops[0].model.parameters())),
        samples=run.ranks * run.steps,
        batch_size=1,
        wire="auto",
    )


# The grid


@dataclass(frozen=True)
class Cell:
    """What has a learning rate of its own."""

    model: str
    optimizer: str
    ranks: int


SEEDS = (0, 1, 2)
TUNED_WITH = 0
"""The seed with which synchronous SGD chooses its learning rate."""
CELLS = tuple(Cell(*each) for each in product(TASKS, OPTIMIZERS, (2, 4, 8)))


class Study:
    """What is known, and what comes of it."""

    def __init__(self, losses: dict[Run, float | None], steps: int, seeds: Sequence[int]):
        self.losses, self.steps, self.seeds = losses, steps, seeds

    def run(self, cell: Cell, lr: float, seed: int, way: str = REFERENCE, late: int = 0) -> Run:
        """One of the study's."""
        return Run(**asdict(cell), seed=seed, steps=self.steps, lr=lr, way=way, late=late)

    def lr(self, cell: Cell, learn: Callable[[Sequence[Run]], None] = lambda runs: None) -> float | None:
        """The learning rate with which synchronous SGD learns best: half of it and twice as much are worse.

        `learn` is asked for runs that are not known yet. None if it leaves them so.
        """
        best = TASKS[cell.model].lr[cell.optimizer]
        while True:
            tries = {lr: self.run(cell, lr, TUNED_WITH) for lr in (best, best / 2, best * 2)}
            learn(list(tries.values()))
            if not self.losses.keys() >= {*tries.values()}:
                return None
            better = min(tries, key=lambda lr: _or_inf(self.losses[tries[lr]]))
            if better == best:
                return best
            best = better

    def ratio(self, cell: Cell, way: str, late: int) -> float | None:
        """The loss over that of synchronous SGD, mean over the seeds with which that does not diverge.

        None where it is not known.
        """
        lr = self.lr(cell)
        if lr is None:
            return None
        pairs = [(self.run(cell, lr, seed, way, late), self.run(cell, lr, seed)) for seed in self.seeds]
        if not self.losses.keys() >= {run for pair in pairs for run in pair}:
            return None
        losses = [(self.losses[ours], self.losses[theirs]) for ours, theirs in pairs]
        ratios = [_or_inf(ours) / theirs for ours, theirs in losses if theirs is not None]
        return statistics.fmean(ratios) if ratios else None


def _or_inf(loss: float | None) -> float:
    return math.inf if loss is None else loss


def bars(study: Study) -> list[Bar]:
    """What the default is held to, each time for the number of ranks with which it does worst."""
    made = []
    for model, optimizer, late in product(TASKS, OPTIMIZERS, AT_MOST):
        cells = [cell for cell in CELLS if (cell.model, cell.optimizer) == (model, optimizer)]
        found = [study.ratio(cell, DEFAULT, late) for cell in cells]
        worst = None if None in found else max(ratio for ratio in found if ratio is not None)
        what = f"{model}, {optimizer}, {late} late: loss over that of {REFERENCE}"
        made.append(Bar(what, worst, at_most=AT_MOST[late]))
    return made


def table(study: Study) -> str:
    """Losses above that of synchronous SGD, in Markdown."""
    ways = list(product((DEFAULT, AS_GIVEN), AT_MOST))
    names = {DEFAULT: "default", AS_GIVEN: "`adapt_steps=False`"}
    columns = ["model", "optimizer", "ranks", "lr", REFERENCE, *(f"{names[way]}, {late} late" for way, late in ways)]
    lines = [f"| {' | '.join(columns)} |", "|---" * len(columns) + "|"]
    for cell in CELLS:
        lr = study.lr(cell)
        if lr is not None:
            theirs = [study.losses.get(study.run(cell, lr, seed)) for seed in study.seeds]
            loss = statistics.fmean([loss for loss in theirs if loss is not None] or [math.inf])
            shown = [_above(study.ratio(cell, way, late)) for way, late in ways]
            row = [cell.model, cell.optimizer, str(cell.ranks), f"{lr:g}", f"{loss:.4f}", *shown]
            lines.append(f"| {' | '.join(row)} |")
    return "\n".join(lines)


def _above(ratio: float | None) -> str:
    if ratio is None:
        return ""
    return f"{100 * (ratio - 1):+.1f} %" if math.isfinite(ratio) else "diverged"


def figures(study: Study) -> dict[str, Any]:
    """What is stored, and read again by `stored`."""
    return {"runs": [asdict(run) | {"loss": loss} for run, loss in study.losses.items()]}


def stored(where: Path | None) -> dict[Run, float | None]:
    """The losses that are known from before."""
    if where is None or not where.exists():
        return {}
    rows = json.loads(where.read_text(encoding="utf-8"))["figures"]["runs"]
    return {Run(**{name: value for name, value in row.items() if name != "loss"}): row["loss"] for row in rows}


def main(argv: Sequence[str] | None = None) -> int:
    """Trains what is not known yet, and stores each loss at once."""
    parser = arguments_for("adapted_steps", __doc__)
    parser.add_argument("--models", nargs="+", choices=TASKS, default=list(TASKS), help="default: all")
    parser.add_argument("--optimizers", nargs="+", choices=OPTIMIZERS, default=list(OPTIMIZERS), help="default: all")
    parser.add_argument("--ranks", nargs="+", type=int, choices=(2, 4, 8), default=[2, 4, 8], help="default: all")
    parser.add_argument("--late", nargs="+", type=int, choices=AT_MOST, default=list(AT_MOST), help="default: all")
    parser.add_argument("--seeds", nargs="+", type=int, default=list(SEEDS), help="default: 0 1 2")
    parser.add_argument("--processes", type=int, default=usable_cores(), help="default: one for each core")
    parser.add_argument("--again", action="store_true", help="train with lasgd anew where that is stored")
    given = parser.parse_args(argv)
    where = where_to_store("adapted_steps", given)
    study = Study(stored(where), 20 if given.quick else STEPS, given.seeds[: 1 if given.quick else None])
    cells = [Cell(*each) for each in product(given.models, given.optimizers, given.ranks)]
    report = Report("adapted_steps", run_card({"quick": given.quick, "steps": study.steps}, study.seeds))

    with ProcessPoolExecutor(given.processes, get_context("spawn"), torch.set_num_threads, (1,)) as pool:

        def learn(runs: Iterable[Run]) -> None:
            missing = [run for run in dict.fromkeys(runs) if run not in study.losses]
            for run, loss in zip(missing, pool.map(trained, missing), strict=True):
                print(f"    {run}: {'diverged' if loss is None else f'{loss:.4f}'}", flush=True)
                study.losses[run] = loss
                report.figures, report.bars, report.notes = figures(study), bars(study), [table(study)]
                if where is not None:
                    report.store(where)

        chosen = {cell: lr for cell in cells if (lr := study.lr(cell, learn)) is not None}
        ways = list(product((DEFAULT, AS_GIVEN), given.late))
        for seed in study.seeds:  # one after the other, so that a part of the grid says something of all cells
            ours = [study.run(cell, lr, seed, way, late) for way, late in ways for cell, lr in chosen.items()]
            if given.again:
                study.losses = {run: loss for run, loss in study.losses.items() if run not in ours}
            learn([*(study.run(cell, lr, seed) for cell, lr in chosen.items()), *ours])
    report.figures, report.bars, report.notes = figures(study), [], [table(study)]
    for bar in bars(study):
        report.add(bar)
    return report.finish(where)


if __name__ == "__main__":
    sys.exit(main())
