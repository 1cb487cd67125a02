"""What does a run learn while ranks are away, and what is worth keeping of what they have learnt alone?

    turns       one of four ranks at a time is away for 30 s, in turn: it is dead and another one joins, it stands
                still, or it is cut off and trains on alone. Against three ranks that stay, at equal samples
    absences    one of four ranks is cut off for 100 to 3,000 of its own steps. What it has learnt alone is kept when it
                is back, or dropped

The ranks train a small convolutional network in virtual time, so a busy machine changes nothing. A local step takes
100 ms, and an average of the whole model as long (`--late` says how many steps).

    python benchmarks/away.py                              digits with noise, 3 seeds
    python benchmarks/away.py --quick                      does it work?
    python benchmarks/away.py --data cifar10.tar.xz --model cnn4 --parts turns
"""

from __future__ import annotations

import copy
import math
import statistics
import sys
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import asdict, dataclass, replace
from functools import cache, partial
from multiprocessing import get_context
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

import lasgd.lab.simulator.elastic
from lasgd.algorithms import registry
from lasgd.core.momentum import momentum_of_mean
from lasgd.lab.emulation.faults import Faults, parse
from lasgd.lab.simulator.compute_models import Constant
from lasgd.lab.simulator.network_models import Network
from lasgd.lab.simulator.simulation import Simulation
from lasgd.lab.simulator.timing_replica import Vector
from lasgd.processes.cores import usable_cores
from lasgd.recipe.data.augment import stacked
from lasgd.recipe.data.batches import open_data
from lasgd.recipe.models import build_model
from lasgd.runtime.membership.reconfiguration import MAX_STEPS_ALONE
from shared.reporting import Bar, Report, arguments_for, run_card, where_to_store
from shared.virtual_training import Loop, mean_of_run

RANKS, BATCH, STEP_S, LR = 4, 16, 0.1, 0.05
OUT_S = 30
LOOK_STEPS, LOOKS = 20, 5
"""How often rank 0's model is judged after a return, and how many times."""
NOISE = 1.0
"""Of the digits, in units of their own spread: without it, they are soon learnt by heart."""

Batch = tuple[Tensor, Tensor]
"""Images (B, C, H, W) and labels (B,)."""


@dataclass(frozen=True)
class Run:
    """One to be done."""

    data: str
    model: str
    late: int
    seed: int = 0
    ranks: int = RANKS
    steps: int = 0
    """Local steps of all ranks together."""
    faults: str = "none"
    back_at: int = 0
    """The local step at which somebody returns; 0: nobody does."""
    is_dropped: bool = False
    """What a rank has learnt alone."""


@dataclass(frozen=True)
class Learnt:
    """What came of it. Accuracies are in percent."""

    top1: float
    loss: float
    after_return: tuple[float, ...] = ()


@cache
def images_of(data: str, part: str) -> Batch:
    """All of them, normalised."""
    opened = open_data(data)
    images: Any = getattr(opened, part)
    pixels, labels = zip(*(images[index] for index in range(len(images))), strict=True)
    return opened.scale(stacked(pixels)), torch.tensor(labels)


def drawn(data: str, part: str, draw: torch.Generator, count: int) -> Batch:
    """A batch at random: digits with new noise each time, photographs often turned round."""
    images, labels = images_of(data, part)
    chosen = torch.randint(len(labels), (count,), generator=draw)
    batch = images[chosen]
    if data == "digits":
        batch = batch + NOISE * torch.randn(batch.shape, generator=draw)
    elif part == "train" and torch.rand((), generator=draw) < 0.5:
        batch = batch.flip(3)
    return batch, labels[chosen]


def make_model(run: Run) -> nn.Module:
    """`small` has two convolutions. The others are those of `lasgd train`."""
    torch.manual_seed(run.seed)
    images, labels = images_of(run.data, "val")
    channels, side, classes = images.shape[1], images.shape[2], int(labels.max()) + 1
    if run.model != "small":
        return build_model(run.model, num_classes=classes, channels=channels)
    return nn.Sequential(
        nn.Conv2d(channels, 16, 3, stride=side // 8, padding=1), nn.ReLU(),
        nn.Conv2d(16, 32, 3, stride=2, padding=1), nn.ReLU(),
        nn.Flatten(), nn.Linear(512, classes),
    )  # fmt: skip


@torch.no_grad()
def judged(model: nn.Module, held_out: Batch) -> tuple[float, float]:
    """Accuracy in percent, and loss."""
    images, labels = held_out
    logits = torch.cat([model(part) for part in images.split(1000)])
    return 100 * (logits.argmax(1) == labels).float().mean().item(), functional.cross_entropy(logits, labels).item()


class Watched(Loop):
    """Rank 0, whose model is judged after somebody has returned."""

    def __init__(self, *arguments: Any, looks: Sequence[int], look: Callable[[nn.Module], float]):
        super().__init__(*arguments)
        self._looks, self._look, self._steps = looks, look, 0
        self.seen: list[float] = []

    def update(self, progress: float) -> None:
        """The optimizer's step, and a look at what came of it."""
        super().update(progress)
        self._steps += 1
        if self._steps in self._looks:
            self.seen.append(self._look(self.model))


def learnt(run: Run) -> Learnt | None:
    """None where the run has diverged."""
    lasgd.lab.simulator.elastic.MAX_STEPS_ALONE = -1 if run.is_dropped else math.inf  # type: ignore[assignment]
    faults = parse(run.faults)
    first, places = make_model(run), run.ranks + sum(fault.kind == "join" for fault in faults.planned)
    held_out = images_of(run.data, "val")
    if run.data == "digits":
        held_out = drawn(run.data, "val", torch.Generator().manual_seed(run.seed), 4000)
    looks = [run.back_at + LOOK_STEPS * look for look in range(1, LOOKS + 1)] if run.back_at else []
    loops: list[Loop] = []
    for rank in range(places):
        model, draw = copy.deepcopy(first), torch.Generator().manual_seed(1000 * run.seed + rank)
        optimizer = torch.optim.SGD(model.parameters(), lr=LR, momentum=0.9)
        kind = Loop if rank else partial(Watched, looks=looks, look=lambda model: judged(model, held_out)[0])
        loops.append(kind(model, optimizer, partial(_next_loss, run.data, draw)))
    mean = mean_of_run(simulation_of(run, faults, loops), loops, adapt_steps=True)
    if mean is None:
        return None
    assert isinstance(loops[0], Watched)
    return Learnt(*judged(mean, held_out), tuple(loops[0].seen))


def _next_loss(data: str, draw: torch.Generator, model: nn.Module) -> Tensor:
    images, labels = drawn(data, "train", draw, BATCH)
    return functional.cross_entropy(model(images), labels)


def simulation_of(run: Run, faults: Faults, loops: Sequence[Loop]) -> Simulation:
    """The cluster, with what `lasgd.attach` chooses."""
    of_mean = momentum_of_mean(loops[0].optimizer.param_groups, run.ranks, "auto")
    return Simulation(
        registry.find("lasgd", {"outer_momentum": of_mean}),
        run.ranks,
        Constant(STEP_S),
        Network(len(loops), math.inf, round_s=run.late * STEP_S),
        Vector(sum(parameter.numel() for parameter in loops[0].model.parameters())),
        samples=BATCH * run.steps,
        batch_size=BATCH,
        wire="auto",
        faults=faults,
    )


# What befalls them


def in_turn(kind: str, turns: int) -> str:
    """The faults by which one rank at a time is away, for `OUT_S` seconds each."""
    parts = []
    for turn in range(turns):
        at_s, rank = 1 + turn * OUT_S, turn % RANKS
        others = ",".join(str(other) for other in range(RANKS) if other != rank)
        parts += {
            "dead": [f"kill={turn}@{at_s}s", f"join=@{at_s + OUT_S}s"],  # who joins gets the next number
            "standing still": [f"hang={rank}@{at_s}s:{OUT_S}s"],
            "cut off": [f"cut={others}|{rank}@{at_s}s:{OUT_S}s"],
        }[kind]
    return "+".join(parts)


STAY = "nobody, of three ranks"


def runs_of_turns(calm: Run, turns: int) -> dict[str, Run]:
    """By who is away. All have as many samples as three ranks take during the turns, and two seconds before and after.

    Ranks that are cut off train on, so four ranks are done after three quarters of the turns.
    """
    calm = replace(calm, ranks=RANKS - 1, steps=round((turns * OUT_S + 4) / STEP_S) * (RANKS - 1))
    four = replace(calm, ranks=RANKS)
    return {
        STAY: calm,
        "nobody, of four ranks": four,
        "one at a time, dead": replace(four, faults=in_turn("dead", turns)),
        "one at a time, standing still": replace(four, faults=in_turn("standing still", turns)),
        "one at a time, cut off": replace(four, faults=in_turn("cut off", turns * (RANKS - 1) // RANKS)),
    }


PRESENT = "nobody is away"


def runs_of_absences(calm: Run, absences: Sequence[int]) -> dict[str, Run]:
    """By name. The rank is back when five sixths of the run are over."""
    back_at = max(absences) + 100
    calm = replace(calm, ranks=RANKS, steps=back_at * RANKS * 6 // 5, back_at=back_at)
    runs = {PRESENT: calm}
    for steps in absences:
        away = replace(calm, faults=f"cut=0,1,2|3@{(back_at - steps) * STEP_S:g}s:{steps * STEP_S:g}s")
        runs |= {f"{steps:,} steps, kept": away, f"{steps:,} steps, dropped": replace(away, is_dropped=True)}
    return runs


PARTS = {"turns": (runs_of_turns, STAY), "absences": (runs_of_absences, PRESENT)}
"""The runs of each part, and the name of those with which the others are compared."""


def table(found: dict[str, list[Learnt | None]]) -> str:
    """Means over the seeds, in Markdown."""
    looks = [f"{LOOK_STEPS * look} steps after the return" for look in range(1, LOOKS + 1)]
    has_looks = any(one is not None and one.after_return for each in found.values() for one in each)
    columns = ["who is away", "top-1", "loss", *(looks if has_looks else ())]
    lines = [f"| {' | '.join(columns)} |", "|---" * len(columns) + "|"]
    for name, each in found.items():
        ended = [one for one in each if one is not None]
        if len(ended) < len(each):
            lines.append(f"| {name} | {len(each) - len(ended)} of {len(each)} diverged |" + " |" * (len(columns) - 2))
            continue
        top1 = [one.top1 for one in ended]
        after = [f"{statistics.fmean(seen):.1f} %" for seen in zip(*(one.after_return for one in ended), strict=True)]
        row = [name, f"{statistics.fmean(top1):.1f} ({min(top1):.1f} to {max(top1):.1f}) %"]
        lines.append(f"| {' | '.join([*row, f'{statistics.fmean(one.loss for one in ended):.4f}', *after])} |")
    return "\n".join(lines)


def bars(found: dict[str, list[Learnt | None]], reference: str) -> list[Bar]:
    """Points of top-1 that are lost, mean and range over the seeds. Of absences, only as `lasgd` treats them."""
    made = []
    for name, each in found.items():
        steps, _, rest = name.replace(",", "").partition(" steps ")
        others = "dropped" if steps.isdigit() and int(steps) <= MAX_STEPS_ALONE else "kept"
        if name.startswith("nobody") or rest == others:
            continue
        lost = [
            theirs.top1 - ours.top1 if ours and theirs else math.inf
            for ours, theirs in zip(each, found[reference], strict=True)
        ]
        among = (min(lost), max(lost))
        made.append(Bar(f"{name}: top-1 lost", statistics.fmean(lost), at_most=1.0, unit=" points", among=among))
    return made


def main(argv: Sequence[str] | None = None) -> int:
    """Trains and stores; returns the exit code."""
    parser = arguments_for("away", __doc__)
    parser.add_argument("--data", default="digits", help="or a folder or archive of images; default %(default)s")
    parser.add_argument("--model", default="small", help="or one of `lasgd train`, such as cnn4; default %(default)s")
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=list(PARTS), help="default: all")
    parser.add_argument("--turns", type=int, default=8, help="of 30 s each; default %(default)s")
    parser.add_argument("--absences", type=int, nargs="+", default=[100, 300, 1000, 3000], help="in local steps")
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1, 2], help="default: 0 1 2")
    parser.add_argument("--late", type=int, default=1, help="local steps in which the whole model travels; default 1")
    parser.add_argument("--processes", type=int, default=usable_cores(), help="default: one for each core")
    given = parser.parse_args(argv)
    if given.quick:
        given.turns, given.absences, given.seeds = 2, [30], given.seeds[:1]
    settings = {name: getattr(given, name) for name in ("quick", "data", "model", "turns", "absences", "late")}
    settings |= {"data": Path(given.data).name, "batch_size": BATCH, "lr": LR}
    report = Report("away", run_card(settings, given.seeds))
    with ProcessPoolExecutor(given.processes, get_context("spawn"), torch.set_num_threads, (1,)) as pool:
        for part in given.parts:
            runs_of, reference = PARTS[part]
            runs = runs_of(Run(given.data, given.model, late=given.late), getattr(given, part))
            asked = [replace(run, seed=seed) for seed in given.seeds for run in runs.values()]
            outcomes = []
            for run, outcome in zip(asked, pool.map(learnt, asked), strict=True):
                print(f"    {run}: {outcome}", flush=True)
                outcomes.append(outcome)
            found = {name: outcomes[at :: len(runs)] for at, name in enumerate(runs)}
            report.figures[part] = {name: [one and asdict(one) for one in each] for name, each in found.items()}
            report.notes.append(table(found))
            print(report.notes[-1], flush=True)
            for bar in bars(found, reference):
                report.add(bar)
    return report.finish(where_to_store("away", given, {*given.parts} == {*PARTS}))


if __name__ == "__main__":
    sys.exit(main())
