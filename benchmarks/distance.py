"""What does the distance between many ranks cost, and what does the boost of their mean win back?

Sixteen ranks and more train a very small network on CIFAR-10 as in many_ranks.py, but twice as long and in step, on
links over which the whole model travels for ten local steps. Between two averages each rank goes its own way, and takes
its gradients where it stands. In virtual time it can do what no real rank can: take them at the mean of all replicas at
that moment, or half-way there. What it then learns more is what the distance costs. Synchronous SGD has no distance; it
also runs with gradients that come a step late, which shows what a rule without distance would cost.

Ranks that are near each other can be a node, and average their gradients in every step: the distance is then that of
larger batches.

Learning rates are compared with the first seed, and the better one runs with the others. What is stored is not run
again, unless --again asks for it.

    python benchmarks/distance.py --data cifar10.tar.xz                      three hours and a half
    python benchmarks/distance.py --data cifar10.tar.xz --parts boosted      ten minutes
"""

from __future__ import annotations

import copy
import json
import statistics
import sys
import tempfile
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, replace
from functools import cache, partial
from multiprocessing import get_context
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

import many_ranks
from lasgd.algorithms import registry
from lasgd.processes.cores import usable_cores
from lasgd.recipe.models import build_model
from many_ranks import OURS, SYNCHRONOUS, TEN, Photographs, judged, next_batch, photographs, read, small_network
from shared.learning_rates import at_best_rate
from shared.reporting import Bar, Report, arguments_for, run_card, where_to_store
from shared.virtual_training import WARMUP, Loop, mean_of_run, usual

STEPS, BATCH = 938, 16
"""Of each rank: local steps, and samples in each. With larger batches there are fewer steps."""
SMALL, LARGE = "small", "cnn4"
PIXELS = {SMALL: many_ranks.SIZE, LARGE: 32}
"""The networks, and the side of the photographs that they see."""
MOST_BEHIND = {(SMALL, 16): 1.0, (SMALL, 64): 2.0, (LARGE, 64): 2.0}
"""By network and ranks: how many points of top-1 `lasgd` may end below synchronous SGD."""


@dataclass(frozen=True)
class Run:
    """One run. With `nearer`, ranks take their gradients nearer to the mean of all replicas than they are."""

    ranks: int
    algorithm: str
    lr: float = 0.0
    batch: int = BATCH
    steps: int = STEPS
    of_mean: float | None = None
    """Without a boost: the momentum of the mean, out of 0.9; None: as much as `lasgd.attach` gives it."""
    nearer: float = 0.0
    """The share of the way: 1 is at the mean."""
    when: tuple[float, float] = (0.0, 1.0)
    """From which share of the run to which."""
    late: int = 0
    """How many steps late the gradients come."""
    ahead: bool = False
    """Late gradients are taken where the latest step leads if it is repeated until they come."""
    longer: bool = False
    """The learning rate stays high for longer: see `longer`."""
    group: int = 1
    """So many ranks average their gradients in every step, and are one to `lasgd`: a node."""
    is_boosted: bool = True
    """The mean has the boost that `lasgd.attach` gives it, which is none with up to four replicas."""
    delay: float = TEN
    """Local steps that the whole model travels in fp32."""
    network: str = SMALL
    seed: int = 0

    @property
    def name(self) -> str:
        """Says what differs from the usual."""
        said = {OURS: "`lasgd`", SYNCHRONOUS: "synchronous SGD"}[self.algorithm]
        if not self.is_boosted:
            said += " without boost"
        if self.delay != TEN:
            said += f", delay {self.delay:g}"
        if self.group > 1:
            said += f", nodes of {self.group} ranks"
        if self.of_mean is not None:
            said += ", all momentum in the mean"
        if self.nearer:
            said += ", gradients " + ("at the mean" if self.nearer == 1 else "half-way to the mean")
            said += {(0.0, 1.0): "", (0.0, 0.5): " in the first half", (0.5, 1.0): " in the second half"}[self.when]
        if self.late:
            said += f", gradients {self.late} step late" + (" and taken ahead" if self.ahead else "")
        return said + (", high rate for longer" if self.longer else "")


def longer(progress: float) -> float:
    """A schedule: the learning rate rises as usual, stays, and falls in a straight line in the last 60 % of the run."""
    return usual(progress) if progress < WARMUP else min(1.0, (1.0 - progress) / 0.6)


# All gradients at once


@cache
def _convolutions() -> list[nn.Conv2d]:
    return [layer for layer in small_network() if isinstance(layer, nn.Conv2d)]


def outputs_of_all(layers: Sequence[Tensor], pixels: Tensor) -> Tensor:
    """What `small_network` says of each rank's batch, with that rank's parameters: (ranks, batch, 10).

    `layers`: every parameter of all ranks, (ranks, ...). `pixels`: (ranks, batch, 3, side, side).
    """
    ranks, batch = pixels.shape[:2]
    found = pixels.transpose(0, 1).flatten(1, 2).contiguous(memory_format=torch.channels_last)
    *convolutional, weight, bias = layers
    for conv, kernel, gain, shift in zip(
        _convolutions(), *(convolutional[first::3] for first in range(3)), strict=True
    ):
        found = functional.conv2d(found, kernel.flatten(0, 1), stride=conv.stride, padding=conv.padding, groups=ranks)
        found = functional.group_norm(found, 4 * ranks, gain.flatten(), shift.flatten()).relu()
    features = found.mean((2, 3)).view(batch, ranks, -1).transpose(0, 1)
    return torch.baddbmm(bias.unsqueeze(1), features, weight.transpose(1, 2))


class Together:
    """Takes the gradients of all ranks at once, in a third of the time. All have to step at the same moments."""

    def __init__(self, models: Sequence[nn.Module], next_batch: Callable[[], tuple[Tensor, Tensor]], run: Run):
        """`next_batch`: returns the pixels and labels of all ranks, one after the other."""
        self._parameters = [list(model.parameters()) for model in models]
        self._next_batch, self._run, self._step = next_batch, run, 0
        self._before: list[Tensor] = []
        self._on_their_way: deque[tuple[Tensor, ...]] = deque()

    def take(self, step: int) -> None:
        """Gives every model the gradient of its next batch, if none has asked for that of this `step` yet."""
        if step == self._step:
            return
        self._step = step
        layers = self._points(step)
        pixels, labels = self._next_batch()
        outputs = outputs_of_all(layers, pixels.unflatten(0, (self._run.ranks, -1)))
        losses = functional.cross_entropy(outputs.flatten(0, 1), labels, reduction="sum") / self._run.batch
        self._on_their_way.append(torch.autograd.grad(losses, layers))
        has_come = len(self._on_their_way) > self._run.late
        come = self._on_their_way.popleft() if has_come else [torch.zeros_like(layer) for layer in layers]
        for parameters, own in zip(self._parameters, zip(*map(torch.unbind, come), strict=True), strict=True):
            for parameter, gradient in zip(parameters, own, strict=True):
                parameter.grad = gradient

    def _points(self, step: int) -> list[Tensor]:
        """Where the gradients of this `step` are taken: every parameter of all ranks, (ranks, ...)."""
        layers = [torch.stack(ranks).detach() for ranks in zip(*self._parameters, strict=True)]
        begin, end = self._run.when
        if self._run.nearer and begin * self._run.steps < step <= end * self._run.steps:
            layers = [layer.lerp(layer.mean(0, keepdim=True), self._run.nearer) for layer in layers]
        if self._run.ahead:
            before, self._before = self._before or layers, layers
            layers = [layer.lerp(old, -float(self._run.late)) for layer, old in zip(layers, before, strict=True)]
        return [layer.requires_grad_() for layer in layers]


class Member(Loop):
    """One rank's work, beside others whose gradients are taken with its own."""

    def __init__(
        self,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        together: Together,
        schedule: Callable[[float], float],
    ):
        super().__init__(model, optimizer, lambda _: torch.empty(()), schedule)
        self._together, self._step = together, 0

    def gradient(self) -> None:
        """See Loop."""
        self._step += 1
        self._together.take(self._step)


# Runs


def trained(run: Run, folder: Path) -> dict[str, float] | None:
    """Loss and top-1 accuracy, in percent, of the final mean; None where the run has diverged."""
    train: Photographs = photographs("train", folder)
    # Synchronous SGD computes the same however its batch is shared out, and large parts take less time.
    group = run.ranks // 8 if (run.network, run.algorithm) == (LARGE, SYNCHRONOUS) else run.group
    run = replace(run, ranks=run.ranks // group, batch=run.batch * group)
    torch.manual_seed(run.seed)
    models = [small_network() if run.network == SMALL else build_model(run.network, num_classes=10, channels=3)]
    models += [copy.deepcopy(models[0]) for _ in range(1, run.ranks)]
    draw = torch.Generator().manual_seed(run.seed)
    sgd = partial(torch.optim.SGD, lr=run.lr, momentum=0.9, weight_decay=5e-4)
    schedule = longer if run.longer else usual
    if run.network == SMALL:
        together = Together(models, partial(next_batch, train, draw, run.ranks * run.batch), run)
        loops = [Member(model, sgd(model.parameters()), together, schedule) for model in models]
    else:
        next_loss = partial(many_ranks.loss_of_next, train, draw, count=run.batch)
        loops = [Loop(model, sgd(model.parameters()), next_loss, schedule) for model in models]
    simulation = many_ranks.Run(run.ranks, run.algorithm, run.delay, run.steps, run.seed).simulation(loops[0])
    simulation = replace(simulation, samples=run.ranks * run.steps * run.batch, batch_size=run.batch)
    if not run.is_boosted:
        of_mean = run.of_mean or simulation.algorithm.momentum_of_mean
        simulation = replace(simulation, algorithm=registry.find(OURS, {"outer_momentum": of_mean}))
    mean = mean_of_run(simulation, loops, adapt_steps=run.algorithm == OURS)
    return None if mean is None else judged(mean.eval(), photographs("val", folder))


def measured(run: Run, folder: Path) -> dict[str, Any]:
    """The run and its outcome, as it is stored."""
    torch.set_num_threads(1)
    found = trained(run, folder) or {"loss": many_ranks.DIVERGED, "top1": 0.0}
    record = {**described(run), **found}
    print(
        "    {network}, {ranks} ranks, batches of {batch}, {what}, lr {lr:g}, seed {seed}: {top1:.1f} %".format(
            **record
        ),
        flush=True,
    )
    return record


def described(run: Run) -> dict[str, Any]:
    """What tells a stored run from all others."""
    return {
        "network": run.network,
        "ranks": run.ranks,
        "batch": run.batch,
        "what": run.name,
        "lr": run.lr,
        "seed": run.seed,
    }


class Study:
    """The runs that are known, as they are stored, and those that are still to be made."""

    def __init__(self, records: Sequence[dict[str, Any]]):
        self.records = list(records)

    def of(self, run: Run) -> list[dict[str, Any]]:
        """The runs that train like this one, at the learning rate that is best with the first seed."""
        wanted = {name: value for name, value in described(run).items() if name not in ("lr", "seed")}
        return at_best_rate([found for found in self.records if wanted.items() <= found.items()])

    def missing(self, runs: Iterable[Run]) -> list[Run]:
        """Those that are not known."""
        return [run for run in runs if not any(described(run).items() <= found.items() for found in self.records)]

    def bars(self) -> list[Bar]:
        """How far `lasgd` ends below synchronous SGD, each at its best rate, with the seeds that both were run with."""
        made = []
        for (network, ranks), most in MOST_BEHIND.items():
            theirs, ours = (
                {found["seed"]: found["top1"] for found in self.of(Run(ranks, algorithm, network=network))}
                for algorithm in (SYNCHRONOUS, OURS)
            )
            lost = [theirs[seed] - ours[seed] for seed in theirs.keys() & ours.keys()]
            value, among = (statistics.fmean(lost), (min(lost), max(lost))) if lost else (None, None)
            what = f"{network} network, {ranks} ranks, {ranks * STEPS * BATCH:,} samples: top-1 lost"
            made.append(Bar(what, value, at_most=most, unit=" points", among=among))
        return made


Ways = Iterator[tuple[Run, Sequence[float]]]
"""Ways to train, each with the learning rates to try."""


def causes() -> Ways:
    """What is lost without a boost, and why."""
    ours, theirs = partial(Run, 16, OURS, is_boosted=False), partial(Run, 16, SYNCHRONOUS)
    yield theirs(), (0.1, 0.2, 0.4)
    yield ours(), (0.05, 0.1)
    yield ours(group=4), (0.1, 0.2)
    yield theirs(late=1, ahead=True), (0.025, 0.05)
    yield theirs(late=1), (0.025, 0.05)
    yield theirs(longer=True), (0.1, 0.2)
    yield ours(longer=True), (0.05, 0.1)
    yield ours(of_mean=0.9), (0.1,)
    yield ours(nearer=0.5), (0.1,)
    for when in ((0.0, 1.0), (0.0, 0.5), (0.5, 1.0)):
        yield ours(nearer=1.0, when=when), (0.1,)
    yield theirs(batch=4 * BATCH, steps=STEPS // 4), (0.05, 0.1, 0.2, 0.4)
    yield ours(batch=4 * BATCH, steps=STEPS // 4), (0.1, 0.2)
    yield Run(64, SYNCHRONOUS), (0.1, 0.2, 0.4)
    yield Run(64, OURS, is_boosted=False), (0.05, 0.1)
    yield Run(64, OURS, is_boosted=False, group=4), (0.1, 0.2)
    yield Run(32, SYNCHRONOUS), (0.1, 0.2, 0.4)
    yield Run(32, OURS, is_boosted=False), (0.05, 0.1)


def boosted() -> Ways:
    """The default, at the rate that is best for synchronous SGD."""
    for ranks in (64, 32, 16):
        yield Run(ranks, OURS), (0.2,)


def grid() -> Ways:
    """The same with other delays, and with larger batches."""
    for ranks in (16, 32, 64):
        larger = partial(Run, ranks, batch=4 * BATCH, steps=STEPS // 4)
        yield larger(SYNCHRONOUS), (0.05, 0.1, 0.2, 0.4)
        for delay in many_ranks.DELAYS:
            yield larger(OURS, delay=delay), (0.2,)
    for delay in many_ranks.DELAYS:  # many_ranks.py has these with 16 and 64 ranks
        yield Run(32, OURS, delay=delay), (0.2,)


def large() -> Ways:
    """The network of learning.py, on whole photographs."""
    yield Run(64, OURS, network=LARGE), (0.2,)
    yield Run(64, SYNCHRONOUS, network=LARGE), (0.1, 0.2, 0.4)


def long() -> Ways:
    """Does the boost do harm where it is least needed? Eight ranks take five times as many steps, for 24 epochs."""
    run = partial(Run, 8, batch=2 * BATCH, steps=5 * STEPS, network=LARGE)
    yield run(OURS), (0.1,)
    yield run(OURS, is_boosted=False), (0.1,)
    yield run(SYNCHRONOUS), (0.1, 0.2)


PARTS = {"causes": (causes, 3), "boosted": (boosted, 3), "grid": (grid, 1), "large": (large, 1), "long": (long, 1)}
"""Each with its number of seeds."""


def main() -> int:
    parser = arguments_for("distance", __doc__)
    parser.add_argument("--data", type=Path, required=True, help="CIFAR-10, folder or archive")
    parser.add_argument("--again", action="store_true", help="run what is stored anew")
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=list(PARTS), help="default: all")
    arguments = parser.parse_args()
    seeds = [arguments.seed + more for more in range(1 if arguments.quick else 3)]
    ways = [
        (replace(run, steps=4) if arguments.quick else run, rates, seeds[1:count])
        for part, count in map(PARTS.__getitem__, arguments.parts)
        for run, rates in part()
    ]
    where = where_to_store("distance", arguments)
    is_known = where is not None and where.exists() and not (arguments.again or arguments.quick)
    study = Study(json.loads(where.read_text(encoding="utf-8"))["figures"]["records"] if is_known else [])
    settings = {"batch_size": BATCH, "steps of a rank": STEPS, "steps late": TEN, "momentum": 0.9, "weight_decay": 5e-4}
    report = Report("distance", run_card(settings, seeds), {"records": study.records})
    earlier = Counter(found["commit"] for found in study.records if found["commit"] != report.card["commit"])
    report.notes = [f"{count} runs were made earlier, at commit {commit}." for commit, count in earlier.items()]

    with tempfile.TemporaryDirectory() as folder:
        for network in {run.network for run, *_ in ways}:
            Path(folder, network).mkdir()
            read(arguments.data, Path(folder, network), PIXELS[network])
        with ProcessPoolExecutor(usable_cores(), get_context("spawn")) as pool:

            def run_missing(runs: Iterable[Run]) -> None:
                missing = study.missing(dict.fromkeys(runs))
                for found in pool.map(measured, missing, [Path(folder, run.network) for run in missing]):
                    study.records.append({**found, "commit": report.card["commit"]})
                    if where is not None:  # so that nothing is lost where the study is cut off
                        report.bars = study.bars()
                        report.store(where)

            run_missing(replace(run, lr=lr, seed=seeds[0]) for run, rates, _ in ways for lr in rates)
            best = [(run, study.of(run)[0]["lr"], more) for run, _, more in ways]
            run_missing(replace(run, lr=lr, seed=seed) for run, lr, more in best for seed in more)
    report.bars = []
    for bar in study.bars():
        report.add(bar)
    return report.finish(where)


if __name__ == "__main__":
    sys.exit(main())
